//! Isolation of each node's root file system.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::host::Host;
use nix::mount::{MsFlags, mount, umount};
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] = &[
    ("a_node_shares_only_its_extra_mounts", a_node_shares_only_its_extra_mounts),
    (
        "a_cluster_of_the_first_release_keeps_its_host_paths",
        a_cluster_of_the_first_release_keeps_its_host_paths,
    ),
];

/// Runs a script in a pod on `node`, with the node's `path` mounted at `/node`.
fn on_node(host: &Host, node: &str, path: &Path, script: &str) -> Result<String> {
    let pod =
        json!({ "nodeName": node, "volumes": [{ "name": "node", "hostPath": { "path": path } }] });
    host.run_pod(
        script,
        &pod,
        &json!({ "volumeMounts": [{ "name": "node", "mountPath": "/node" }] }),
    )
}

fn a_node_shares_only_its_extra_mounts(host: &Host) -> Result<()> {
    let name = &host.name;
    let root = Path::new("/");
    let private = host.write("private", "")?;
    let shared = host.write("shared/note", "from the host")?.with_file_name("");
    let later = host.write("shared/later/.keep", "")?.with_file_name("");
    let none = None::<&str>;
    mount(Some(&shared), &shared, none, MsFlags::MS_BIND, none)?;
    mount(none, &shared, none, MsFlags::MS_SHARED, none)?;
    // /var/run is an absolute symlink, which must resolve inside the node.
    let mounts = json!([
        { "hostPath": shared, "containerPath": "/data" },
        { "hostPath": shared, "containerPath": "/receiving", "propagation": "HostToContainer" },
        {
            "hostPath": shared.join("note"),
            "containerPath": format!("/var/run/{name}/note"),
            "readOnly": true,
        },
    ]);
    let nodes = json!([{ "role": "control-plane" }, { "role": "worker", "extraMounts": mounts }]);
    host.write(
        "kind.yaml",
        json!({ "kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": nodes })
            .to_string(),
    )?;
    host.kontiki(&["up", "--config", "kind.yaml"])?;
    host.import_tiny()?;
    mount(Some("tmpfs"), &later, Some("tmpfs"), MsFlags::empty(), none)?;
    fs::write(later.join("mounted"), "")?;

    let directories = "etc usr/local/bin opt var/lib tmp dev/shm etc/ssl/certs";
    let script = format!(
        "cd /node; for directory in {directories}; do echo kept > $directory/{name}; done; echo from the pod > data/reply
        test ! -e .{}; test ! -e etc/shadow; test -e receiving/later/mounted; test ! -e data/later/mounted
        if (echo > run/{name}/note) 2> /dev/null; then exit 1; fi; cat run/{name}/note",
        private.display()
    );
    let output = on_node(host, "agent-1", root, &script);
    umount(&later)?;
    let output = output?;
    ensure!(output == "from the host", "{output}");
    ensure!(fs::read_to_string(shared.join("reply"))? == "from the pod\n");
    for directory in directories.split(' ').chain(["run"]) {
        ensure!(
            !root.join(directory).join(name).exists(),
            "the pod wrote to the host's /{directory}"
        );
    }
    on_node(
        host,
        "server-1",
        root,
        &format!("cd /node; test ! -e etc/{name}; test ! -e usr/local/bin/{name}; test ! -e data"),
    )
    .context("another node sees the files")?;

    host.kontiki(&["down", "--keep-data"])?;
    host.kontiki(&["up", "--config", "kind.yaml"])?;
    let contents =
        on_node(host, "agent-1", root, &format!("cd /node; cat etc/{name} usr/local/bin/{name}"))?;
    ensure!(contents == "kept\nkept\n", "{contents}");
    host.kontiki(&["down"])?;
    ensure!(!host.state().exists() && shared.join("reply").exists());
    Ok(umount(&shared)?)
}

fn a_cluster_of_the_first_release_keeps_its_host_paths(host: &Host) -> Result<()> {
    let spec: Value =
        json!({ "name": host.name, "servers": 1, "agents": 1, "port": 6443, "ip_family": "ipv4" });
    host.write(&format!("state/{}/cluster.json", host.name), spec.to_string())?;
    let data = host.write("volume/data", "stored by a pod")?.with_file_name("");
    host.up(&[])?;
    let read = on_node(host, "agent-1", &data, "cat /node/data; touch /node/more")?;
    ensure!(read == "stored by a pod" && data.join("more").exists(), "{read}");
    Ok(())
}

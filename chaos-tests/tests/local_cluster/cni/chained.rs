//! Plugins that are appended to the built-in network's configuration, as a service mesh's installer
//! does.

use std::fs;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{ClusterHandle, ClusterSize, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
};
use serde_json::{Value, json};

use super::{Cluster, FAULTY, install, plugins};

const NODE: &str = "server-1";

pub fn run(host: &Host) -> Result<()> {
    host.kontiki(&["up", "--servers", "1", "--agents", "0"])?;
    host.import_tiny()?;
    let handle = ClusterHandle {
        name: host.name.clone(),
        root: host.state(),
        size: ClusterSize { servers: 1, agents: 0 },
    };
    let cluster = Cluster { host, kubectl: host.kubectl()?, handle };
    let path = |path: &str| cluster.path(NODE, path);
    let ready = |object: &str| {
        cluster.kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", object])
    };

    fs::write(
        path("etc/cni/net.d/00-a.conf")?,
        r#"{"cniVersion": "1.0.0", "name": "leftover", "type": "gone"}"#,
    )?;
    let mount =
        json!({ "name": "netns", "mountPath": "/netns", "mountPropagation": "HostToContainer" });
    let installer = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "installer" },
        "spec": {
            "volumes": [{ "name": "netns", "hostPath": { "path": "/var/run/netns" } }],
            "containers": [{
                "name": "main",
                "image": TINY_IMAGE,
                "command": ["sleep", "3600"],
                "volumeMounts": [mount],
            }],
        },
    });
    cluster.kubectl.run_with(&["create", "--validate=false", "-f", "-"], &installer.to_string())?;
    ready("pod/installer")?;
    let namespaces = || {
        cluster
            .exec("installer", "cat /proc/mounts")
            .map(|mounts| mounts.matches(" /netns/cni-").count())
    };
    ensure!(namespaces()? == 0, "a namespace is pinned without a plugin");

    let file = path("etc/cni/net.d/00-kontiki.conflist")?;
    let mut network: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let appended = [
        json!({ "type": "faulty" }),
        json!({ "type": "bandwidth", "capabilities": { "bandwidth": true } }),
    ];
    network["plugins"].as_array_mut().context("no plugins")?.extend(appended);
    fs::write(&file, network.to_string())?;
    cluster.wait_for_node(NODE, "failed to find plugin")?;
    fs::write(path("tmp/fault")?, "fail")?;
    fs::create_dir_all(path("opt/cni/bin")?)?;
    install(&path("opt/cni/bin/faulty")?, FAULTY.as_bytes())?;
    for name in ["portmap", "bandwidth"] {
        install(&path("opt/cni/bin")?.join(name), &fs::read(plugins()?.join(name))?)?;
    }
    cluster.create_pod("web", NODE)?;
    cluster.wait_for_event("web", r#"plugin type="faulty" failed (add): injected fault"#)?;

    // The appended plugins and the pending DEL survive a crash.
    cluster.restart_agent(NODE)?;
    fs::remove_file(path("tmp/fault")?)?;
    ready("pod/web")?;
    cluster.wait_for_reply("installer", &cluster.address("web")?, "web")?;
    cluster.wait_for_reply("installer", "10.89.0.11:8080", "web")?;
    let queues = cluster.run(NODE, &["tc", "qdisc", "show"])?;
    ensure!(queues.contains("rate 10Mbit"), "{queues}");
    ensure!(namespaces()? == 1, "the installer does not see exactly the pod's namespace");

    // DEL uses the configuration of ADD.
    fs::remove_file(&file)?;
    eventually(WAIT_TIMEOUT, "the configuration is published again", || {
        Ok(file.exists().then_some(()))
    })?;
    fs::remove_file(path("tmp/calls")?)?;
    cluster.kubectl.run(&["delete", "pod", "web"])?;
    eventually(WAIT_TIMEOUT, "DEL runs and the namespace is freed", || {
        Ok((fs::read_to_string(path("tmp/calls")?)?.starts_with("DEL ") && namespaces()? == 0)
            .then_some(()))
    })
}

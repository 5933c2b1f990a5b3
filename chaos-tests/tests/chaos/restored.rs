//! A cluster that loses its store and is restored from a snapshot.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result};
use kontiki_chaos_tests::{
    cluster::{Cluster, ClusterSize, binary, checked_stdout, eventually},
    kubectl::{Kubectl, program},
};
use serde_json::json;

/// A server that loses its store, and an agent that keeps running.
pub const SIZE: ClusterSize = ClusterSize { servers: 1, agents: 1 };
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const MEMBER: &str = "10.89.0.11";
/// Number of objects created after the snapshot. They put the agent's last observed revision ahead
/// of the restored store.
const OBJECTS_AFTER_SNAPSHOT: usize = 100;

/// Creates a pod on the agent and waits until the kubelet reports its status.
fn create_pod_and_await_status(kubectl: &Kubectl, name: &str) -> Result<()> {
    let container = json!({"name": "c", "image": "nothing:1", "imagePullPolicy": "Never"});
    let spec = json!({
        "nodeName": "agent-1",
        "terminationGracePeriodSeconds": 0,
        "containers": [container],
    });
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    kubectl.run_with(&["create", "-f", "-"], &pod.to_string())?;
    eventually(WAIT_TIMEOUT, &format!("the node looks after {name}"), || {
        Ok(kubectl.get(&["pod", name])?["status"]["containerStatuses"].is_array().then_some(()))
    })
}

/// A running node resyncs with a store restored by `kontiki snapshot restore`, even though the node
/// has already observed revisions newer than the snapshot.
pub fn node_resyncs_after_store_restore(cluster: &Cluster) -> Result<()> {
    let kubectl = Kubectl::new(&program()?, &cluster.kubeconfig);
    eventually(WAIT_TIMEOUT, "a service account", || {
        kubectl.run(&["get", "serviceaccount", "default"]).map(Some)
    })?;
    let pki = cluster.state().join(&cluster.name).join("pki");
    let snapshot = cluster.directory().join("snapshot");
    let mut save = Command::new("ip");
    save.args(["netns", "exec", &format!("kontiki-{}", cluster.name)])
        .arg(binary().context("no binary")?);
    save.args(["snapshot", "save", "--endpoint", &format!("https://{MEMBER}:2379")]).arg(&snapshot);
    for (flag, file) in [
        ("--cacert", "store-ca.crt"),
        ("--cert", "store-client.crt"),
        ("--key", "store-client.key"),
    ] {
        save.arg(flag).arg(pki.join(file));
    }
    checked_stdout(&save.output()?).context("save a snapshot")?;

    let map = |number| {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": format!("forgotten-{number}")},
        })
    };
    let maps = json!({
        "apiVersion": "v1",
        "kind": "List",
        "items": (0..OBJECTS_AFTER_SNAPSHOT).map(map).collect::<Vec<_>>(),
    });
    kubectl.run_with(&["create", "-f", "-"], &maps.to_string())?;
    create_pod_and_await_status(&kubectl, "before")?;

    cluster.node_command("stop", "server-1")?;
    let store = cluster.node_directory("server-1").join("store");
    std::fs::remove_dir_all(&store).context("lose the store")?;
    let [file, directory] = [&snapshot, &store].map(|path| path.display().to_string());
    let members = format!("server-1=https://{MEMBER}:2380");
    cluster.run(&[
        "snapshot",
        "restore",
        &file,
        "--data-dir",
        &directory,
        "--name",
        "server-1",
        "--initial-cluster",
        &members,
    ])?;
    cluster.up()?;
    create_pod_and_await_status(&kubectl, "after")
}

//! `kontiki node add|remove|resync`, and clusters with fixed membership.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{binary, checked_stdout, eventually},
    host::{Host, TINY_IMAGE},
};
use serde_json::json;

use super::faults::expect_failure;

pub const TESTS: &[(&str, crate::Test)] = &[
    ("every_node_is_replaced_and_the_data_stays", every_node_is_replaced_and_the_data_stays),
    (
        "a_cluster_is_restored_from_its_keys_and_a_snapshot",
        a_cluster_is_restored_from_its_keys_and_a_snapshot,
    ),
    ("a_diverged_local_server_is_resynced", a_diverged_local_server_is_resynced),
];

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn nodes(host: &Host) -> Result<String> {
    host.kubectl()?.run(&["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"])
}

fn create_secret(host: &Host) -> Result<()> {
    host.kubectl()?
        .run(&["create", "secret", "generic", "kept", "--from-literal=key=value"])
        .map(drop)
}

fn check_secret(host: &Host) -> Result<()> {
    let secret = host.kubectl()?.get(&["secret", "kept"])?;
    ensure!(secret["data"]["key"] == "dmFsdWU=", "{secret}");
    Ok(())
}

fn every_node_is_replaced_and_the_data_stays(host: &Host) -> Result<()> {
    expect_failure(host, &["node", "add"], "there is no cluster")?;
    host.up(&[])?;
    let kubectl = host.kubectl()?;
    create_secret(host)?;
    kubectl.run(&[
        "create",
        "deployment",
        "app",
        "--image",
        TINY_IMAGE,
        "--",
        "sleep",
        "100000",
    ])?;
    let runs_on = |node: &str| {
        eventually(WAIT_TIMEOUT, &format!("the Deployment runs on {node}"), || {
            let pods = kubectl.run(&[
                "get",
                "pods",
                "-l",
                "app=app",
                "-o",
                "jsonpath={.items[*]['spec.nodeName','status.phase']}",
            ])?;
            ensure!(pods == format!("{node} Running"), "{pods}");
            Ok(Some(()))
        })
    };
    runs_on("agent-1")?;
    expect_failure(host, &["node", "remove", "server-1"], "the only server")?;
    expect_failure(
        host,
        &["node", "remove", "agent-7"],
        "has no node agent-7; it has server-1, agent-1",
    )?;

    // There is no registry, so the new agent must receive the imported image.
    ensure!(host.kontiki(&["node", "add"])? == "agent-2 is Ready\n");
    ensure!(
        host.kontiki(&["node", "remove", "agent-1", "--stop-timeout=1s"])?
            == "agent-1 was removed\n"
    );
    ensure!(!host.state().join("nodes/agent-1").exists());
    runs_on("agent-2")?;

    ensure!(host.kontiki(&["node", "add", "--role", "server"])? == "server-2 is Ready\n");
    host.kontiki(&["node", "remove", "server-1", "--stop-timeout=1s"])?;
    let listed =
        eventually(WAIT_TIMEOUT, "the API port leads to the new server", || nodes(host).map(Some))?;
    ensure!(listed == "agent-2 server-2", "{listed}");
    let node = kubectl.get(&["node", "server-2"])?;
    ensure!(node["metadata"]["labels"]["node-role.kubernetes.io/control-plane"] == "", "{node}");
    ensure!(
        host.kontiki(&["member", "list"])?
            .lines()
            .skip(1)
            .map(|line| line.contains("server-2"))
            .eq([true])
    );
    ensure!(host.run_pod("echo joined", &json!({}), &json!({}))? == "joined\n");

    // A removed node's name is reusable immediately, and the original command line still starts the
    // cluster.
    ensure!(host.kontiki(&["node", "add"])? == "agent-1 is Ready\n");
    host.kontiki(&["down", "--keep-data", "--stop-timeout=1s"])?;
    expect_failure(host, &["node", "add"], "is not running")?;
    host.kontiki(&["up", "--servers", "1", "--agents", "1"])?;
    ensure!(nodes(host)? == "agent-1 agent-2 server-2", "{}", nodes(host)?);
    ensure!(host.kontiki(&["list"])?.split_whitespace().skip(6).eq(["running", "1", "2", "6443"]));
    check_secret(host)
}

/// Two of three servers are reverted to stores that lack a write which the third has applied.
fn a_diverged_local_server_is_resynced(host: &Host) -> Result<()> {
    const REVERTED: [&str; 2] = ["server-1", "server-2"];
    host.kontiki(&["up", "--servers", "3", "--agents", "0"])?;
    let node_command = |action: &str, nodes: &[&str]| {
        nodes.iter().try_for_each(|node| host.kontiki(&["node", action, node]).map(drop))
    };
    let store = |node: &str| host.state().join("nodes").join(node).join("store");
    let label = |value: &str| {
        let arguments = [
            "label",
            "--overwrite",
            "--request-timeout=5s",
            "namespace",
            "default",
            &format!("history={value}"),
        ];
        eventually(WAIT_TIMEOUT, "a write succeeds", || host.kubectl()?.run(&arguments).map(Some))
    };
    node_command("stop", &REVERTED)?;
    for node in REVERTED {
        checked_stdout(
            &Command::new("cp")
                .arg("-a")
                .arg(store(node))
                .arg(host.directory().join(node))
                .output()?,
        )?;
    }
    node_command("start", &REVERTED)?;
    host.kontiki(&["up"])?;
    label("lost")?;
    label("lost-too")?;
    node_command("stop", &["server-3"])?;
    node_command("stop", &REVERTED)?;
    for node in REVERTED {
        std::fs::remove_dir_all(store(node))?;
        checked_stdout(
            &Command::new("mv").arg(host.directory().join(node)).arg(store(node)).output()?,
        )?;
    }
    node_command("start", &REVERTED)?;
    label("new")?;

    node_command("start", &["server-3"])?;
    let remedy = format!("`kontiki node resync server-3 --name {}`", host.name);
    eventually(WAIT_TIMEOUT, "status names the server", || {
        let status = String::from_utf8(host.command(&["status"]).output()?.stdout)?;
        ensure!(status.contains(&format!("has stopped serving: {remedy}")), "{status}");
        Ok(Some(()))
    })?;
    expect_failure(host, &["up"], &remedy)?;
    eventually(WAIT_TIMEOUT, "the server copies the state", || {
        node_command("resync", &["server-3"]).map(Some)
    })?;
    eventually(WAIT_TIMEOUT, "the cluster is healthy", || host.kontiki(&["status"]).map(Some))
        .map(drop)
}

/// Follows the procedure in docs/backup-restore.md to restore a cluster whose state directory was
/// lost.
fn a_cluster_is_restored_from_its_keys_and_a_snapshot(host: &Host) -> Result<()> {
    host.up(&[])?;
    create_secret(host)?;
    let pki = host.state().join("pki");
    let saved_pki = host.directory().join("pki");
    let mut save = Command::new("ip");
    save.args(["netns", "exec", &format!("kontiki-{}", host.name)])
        .arg(binary().context("no binary")?)
        .current_dir(&pki);
    save.args(["snapshot", "save", "--endpoint", "https://10.89.0.11:2379"])
        .arg(host.directory().join("backup.db"));
    checked_stdout(
        &save
            .args([
                "--cacert",
                "store-ca.crt",
                "--cert",
                "store-client.crt",
                "--key",
                "store-client.key",
            ])
            .output()?,
    )?;
    std::fs::rename(&pki, &saved_pki)?;
    host.kontiki(&["down"])?;

    std::fs::create_dir_all(host.state())?;
    std::fs::rename(&saved_pki, &pki)?;
    let store = host.state().join("nodes/server-1/store").display().to_string();
    let members = "server-1=https://10.89.0.11:2380";
    host.kontiki(&[
        "snapshot",
        "restore",
        "backup.db",
        "--name",
        "server-1",
        "--initial-cluster",
        members,
        "--data-dir",
        &store,
    ])?;
    host.up(&[])?;
    check_secret(host)?;
    ensure!(host.run_pod("echo restored", &json!({}), &json!({}))? == "restored\n");
    expect_failure(host, &["node", "add"], "are fixed")
}

//! Tests of changes on the host: the API port is already in use, or the binary of a running cluster
//! is replaced with the same or a different version.

use std::{fs::OpenOptions, io::Write, net::TcpListener, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, ClusterAddress, ClusterSize, eventually},
    kubectl::{self, Kubectl},
    node::init,
    registry,
};

const SIZE: ClusterSize = ClusterSize { servers: 1, agents: 1 };
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Printed by `kontiki up` when it upgrades nodes.
const REPLACED: &str = "nodes ran another version";

/// A port conflict is reported immediately, and a retry can use another port. Nodes keep running
/// and can restart after the binary is replaced. The next `up` rolls out a new version, simulated
/// by appending a byte, and keeps the data.
pub fn cluster_survives_replacement_of_its_binary(
    binary: &Path,
    cluster_address: &ClusterAddress,
) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let program = directory.path().join("kontiki");
    let newer = directory.path().join("newer");
    for copy in [&program, &newer] {
        std::fs::copy(binary, copy)
            .with_context(|| format!("copy the program to {}", copy.display()))?;
    }
    let cluster = Cluster::prepare(&program, cluster_address, SIZE, &registry::mirrors())?;
    let occupied_port = TcpListener::bind(("127.0.0.1", cluster_address.port))?;
    let refused = cluster.up().err().context("started on a port that is taken")?.to_string();
    ensure!(refused.contains("--port"), "{refused}");
    let other = (cluster_address.port + 1).to_string();
    let up = || {
        cluster.run(&[
            "up",
            "--name",
            &cluster.name,
            "--port",
            &other,
            "--servers",
            "1",
            "--agents",
            "1",
        ])
    };
    up()?;
    drop(occupied_port);

    std::fs::rename(&newer, &program)?;
    let before = init(&cluster.handle(), "agent-1")?;
    cluster.node_command("crash", "agent-1")?;
    let runs = || Ok((!cluster.processes("agent-1", "agent")?.is_empty()).then_some(()));
    eventually(WAIT_TIMEOUT, "the agent runs again", runs)?;
    ensure!(
        init(&cluster.handle(), "agent-1")? == before,
        "the agent crash restarted the whole node, including its containers"
    );
    cluster.node_command("kill", "agent-1")?;
    eventually(WAIT_TIMEOUT, "the node is started again", || {
        Ok(init(&cluster.handle(), "agent-1").ok().filter(|now| *now != before))
    })?;
    eventually(WAIT_TIMEOUT, "the agent runs on it", runs)?;
    ensure!(!up()?.contains(REPLACED), "an identical copy of the binary triggered an upgrade");

    let kubectl = Kubectl::new(&kubectl::program()?, &cluster.kubeconfig);
    kubectl.run(&["create", "namespace", "kept"])?;
    std::fs::copy(binary, &newer)?;
    OpenOptions::new().append(true).open(&newer)?.write_all(&[0])?;
    std::fs::rename(&newer, &program)?;
    let init_pids = || ["server-1", "agent-1"].map(|node| init(&cluster.handle(), node).ok());
    let before = init_pids();
    let output = up()?;
    ensure!(output.contains(&format!("2 {REPLACED}")), "{output}");
    ensure!(
        before.iter().zip(init_pids()).all(|(before, now)| now.is_some() && *before != now),
        "a node runs the old version"
    );
    kubectl.run(&["get", "namespace", "kept"]).map(drop)
}

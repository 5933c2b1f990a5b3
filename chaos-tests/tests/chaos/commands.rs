//! Interactive commands: `up` with a kind configuration, `status`, `logs` and shell completion.

use std::{net::TcpStream, time::Duration};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, ClusterSize, StatusOutput, eventually},
    kubectl::{Kubectl, program},
    node::init,
};

/// Must match the kind configuration in the test.
pub const SIZE: ClusterSize = ClusterSize { servers: 1, agents: 1 };
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a cluster from a kind configuration, then checks its labels, mounts, port mappings and
/// `kontiki status`.
pub fn kind_config_is_applied_and_status_is_reported(cluster: &Cluster) -> Result<()> {
    let host_path = cluster.directory().join("shown");
    std::fs::create_dir(&host_path)?;
    std::fs::write(host_path.join("note"), "seen")?;
    let container_path = format!("/srv/{}-test/shown", cluster.name);
    let port = cluster.port() + 1;
    let file = cluster.directory().join("kind.yaml");
    std::fs::write(
        &file,
        format!(
            "kind: Cluster\n\
             apiVersion: kind.x-k8s.io/v1alpha4\n\
             nodes:\n\
             - role: control-plane\n\
             - role: worker\n  labels: {{tier: front}}\n  extraPortMappings: [{{containerPort: \
             10250, hostPort: {port}, listenAddress: 127.0.0.1}}]\n  extraMounts: [{{hostPath: {}, \
             containerPath: {container_path}, readOnly: true}}]\n",
            host_path.display()
        ),
    )?;
    cluster.up_with_config(&file)?;
    let kubectl = Kubectl::new(&program()?, &cluster.kubeconfig);
    let labelled = kubectl.run(&["get", "nodes", "-l", "tier=front", "-o", "name"])?;
    ensure!(labelled.trim() == "node/agent-1", "{labelled}");
    let path_in_node =
        format!("/proc/{}/root{container_path}", init(&cluster.handle(), "agent-1")?);
    ensure!(
        std::fs::read_to_string(format!("{path_in_node}/note"))? == "seen",
        "the extra mount is not visible on the node"
    );
    ensure!(
        std::fs::write(format!("{path_in_node}/other"), "").is_err(),
        "the read-only mount is writable"
    );
    eventually(WAIT_TIMEOUT, "the port leads to the kubelet", || {
        Ok(TcpStream::connect(("127.0.0.1", port)).ok())
    })?;

    let StatusOutput { succeeded, stdout: output } = cluster.status()?;
    ensure!(
        succeeded && output.contains(": healthy") && output.contains("nodes    2 of 2 Ready"),
        "{output}"
    );
    run_chaos_scenario(cluster, &kubectl)?;
    cluster.node_command("pause", "agent-1")?;
    let output = cluster.status()?.stdout;
    ensure!(
        output.contains("nodes    2 of 2") && output.contains("kontiki node resume agent-1"),
        "{output}"
    );
    cluster.node_command("resume", "agent-1")?;
    cluster.node_command("stop", "agent-1")?;
    let refused = cluster.run(&["chaos", "run", "crashes", "--name", &cluster.name]);
    ensure!(
        refused.as_ref().is_err_and(|error| error.to_string().contains("is not healthy")),
        "{refused:?}"
    );
    let StatusOutput { succeeded, stdout: output } = cluster.status()?;
    ensure!(
        !succeeded && output.contains("agent-1 was stopped: `kontiki node start agent-1"),
        "{output}"
    );
    ensure!(
        cluster.run(&["logs", "server-1", "--name", &cluster.name])?.contains("==> server <=="),
        "the server's log is missing"
    );
    ensure!(
        cluster.run(&["completion", "bash"])?.contains("complete -F"),
        "no bash completion script was printed"
    );
    cluster.down()?;
    ensure!(!std::path::Path::new(&container_path).exists(), "{container_path} was not removed");
    Ok(())
}

/// `kontiki chaos run` injects a fault on each node, reports the results and cleans up.
fn run_chaos_scenario(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    ensure!(cluster.run(&["chaos", "list"])?.contains("blackout"), "a scenario is not listed");
    // Nothing listens on the probe port, so every probe request counts as failed.
    let run = [
        "chaos",
        "run",
        "crashes",
        "--seed",
        "3",
        "--probe",
        "http://127.0.0.1:1/",
        "--name",
        &cluster.name,
    ];
    let output = cluster.run(&run)?;
    for part in [
        "  server-1: Kontiki's processes are killed",
        "  agent-1: Kontiki's processes are killed",
        "  recovered ",
        "writes acknowledged",
        "requests failed, from",
    ] {
        ensure!(output.contains(part), "{part:?} is not in\n{output}");
    }
    let leftovers = kubectl.run(&["get", "namespace", "kontiki-chaos", "--ignore-not-found"])?;
    ensure!(leftovers.trim().is_empty(), "{leftovers}");
    Ok(())
}

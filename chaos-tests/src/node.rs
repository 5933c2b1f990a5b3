//! Access to one node of a cluster: its processes, found through the cluster's state directory, and
//! its network namespace.
//!
//! Each process runs several components, so killing it kills all of them, as a crash would. The
//! server process runs the store, API server, scheduler and controllers; the agent runs the
//! kubelet, proxy and DNS; the supervisor runs the port forwarder and is the parent of all nodes.

use std::{
    fs::File,
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};
use nix::{
    sched::{CloneFlags, setns},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::{ClusterHandle, checked_stdout};

/// Returns the PID of a node's init, from its PID file.
pub fn init(cluster: &ClusterHandle, node: &str) -> Result<i32> {
    let path = cluster.node_directory(node).join("init.pid");
    let contents =
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let pid = contents.trim().parse().context("parse init.pid")?;
    // PIDs are reused, so check that the process is in the node's cgroup.
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    if !cgroups.contains(&format!("/kontiki/{}/{node}/", cluster.name)) {
        bail!("{node} does not run");
    }
    Ok(pid)
}

/// Sends a signal to a process.
pub fn signal(pid: i32, signal: Signal) -> Result<()> {
    kill(Pid::from_raw(pid), signal).with_context(|| format!("send {signal} to {pid}"))
}

/// Returns the path of a node's network namespace.
pub fn network(cluster: &ClusterHandle, node: &str) -> Result<PathBuf> {
    Ok(PathBuf::from(format!("/proc/{}/ns/net", init(cluster, node)?)))
}

/// Moves the calling thread into a node's network namespace. The previous namespace is not
/// restored.
pub fn enter_network(cluster: &ClusterHandle, node: &str) -> Result<()> {
    let file = File::open(network(cluster, node)?).context("open a network namespace")?;
    setns(file, CloneFlags::CLONE_NEWNET).context("enter a network namespace")
}

/// Runs a program in a node's network namespace.
pub fn in_network(
    cluster: &ClusterHandle,
    node: &str,
    arguments: &[&str],
    input: &str,
) -> Result<String> {
    let mut child = Command::new("nsenter")
        .arg(format!("--net={}", network(cluster, node)?.display()))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("run nsenter")?;
    child.stdin.take().context("nsenter's input")?.write_all(input.as_bytes())?;
    checked_stdout(&child.wait_with_output()?)
        .with_context(|| format!("{arguments:?} in the network of {node}"))
}

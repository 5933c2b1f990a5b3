//! Injects faults and reverts them.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use super::{
    faults::{Component, Direction, Fault, PARTITION_DURATION, PAUSE_DURATION, PartitionFrom},
    schedule::Step,
};
use crate::{
    cluster::{Cluster, ClusterHandle, checked_stdout, eventually},
    disk::Disk,
    node::{in_network, init, signal},
};

/// Timeout for killed processes to exit.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a flapping link is in each state.
const FLAP_INTERVAL: Duration = Duration::from_millis(500);

/// Injects a step's fault and returns when it ends. The cluster may still be recovering.
pub fn inject(cluster: &Cluster, disks: &[(String, Disk)], step: &Step) -> Result<()> {
    let handle = cluster.handle();
    match step.fault {
        Fault::Kill(component) => signal_component(&handle, component, &step.node, Signal::SIGKILL),
        Fault::KillAll(component) => kill_all(&handle, component),
        Fault::Pause(component) => {
            signal_component(&handle, component, &step.node, Signal::SIGSTOP)?;
            std::thread::sleep(PAUSE_DURATION);
            signal_component(&handle, component, &step.node, Signal::SIGCONT)
        }
        Fault::Partition(from, Direction::Flapping) => flap(&handle, &step.node, from),
        Fault::Partition(from, direction) => {
            partition(&handle, &step.node, from, direction)?;
            std::thread::sleep(PARTITION_DURATION);
            heal(&handle, &step.node)
        }
        Fault::Replace => replace(cluster, &step.node),
        Fault::Reboot => reboot(&handle),
        Fault::PowerCut => power_cut(&handle, disks, step.seed),
        Fault::StalledDisk => {
            disk(disks, &step.node)?.stall(PAUSE_DURATION);
            std::thread::sleep(PAUSE_DURATION);
            Ok(())
        }
        Fault::FullDisk => {
            let disk = disk(disks, &step.node)?;
            disk.fill();
            std::thread::sleep(PARTITION_DURATION);
            disk.remove_capacity_limit();
            Ok(())
        }
    }
}

fn disk<'a>(disks: &'a [(String, Disk)], node: &str) -> Result<&'a Disk> {
    disks
        .iter()
        .find(|(name, _)| name == node)
        .map(|(_, disk)| disk)
        .with_context(|| format!("{node} has no disk that can fail"))
}

fn pids(handle: &ClusterHandle, component: Component, node: &str) -> Result<Vec<i32>> {
    match component {
        Component::Server => handle.processes(node, "server"),
        Component::Agent => handle.processes(node, "agent"),
        Component::Node => Ok(vec![init(handle, node)?]),
        Component::Supervisor => Ok(vec![handle.supervisor()?]),
    }
}

fn signal_component(
    handle: &ClusterHandle,
    component: Component,
    node: &str,
    signal_kind: Signal,
) -> Result<()> {
    let matching = eventually(PROCESS_TIMEOUT, &format!("{component} of {node} runs"), || {
        let matching = pids(handle, component, node)?;
        Ok((matching.len() == 1).then_some(matching))
    })?;
    signal(matching[0], signal_kind)
}

fn kill_all(handle: &ClusterHandle, component: Component) -> Result<()> {
    let mut all_pids = Vec::new();
    for node in handle.nodes() {
        all_pids.extend(pids(handle, component, &node)?);
    }
    ensure!(!all_pids.is_empty(), "no process of {component} is running");
    all_pids.into_iter().try_for_each(|pid| signal(pid, Signal::SIGKILL))
}

/// Returns a node's IP address. Servers start at .11, agents at .101.
fn address(node: &str) -> Option<String> {
    let (role, ordinal) = node.rsplit_once('-')?;
    let base_octet = if role == "agent" { 100 } else { 10 };
    Some(format!("10.89.0.{}", base_octet + ordinal.parse::<u8>().ok()?))
}

/// Returns nftables drop rules, in a dedicated table for the node's network namespace.
fn rules(handle: &ClusterHandle, node: &str, from: PartitionFrom, direction: Direction) -> String {
    let addresses = |nodes: &[String]| -> Vec<String> {
        nodes.iter().filter(|other| *other != node).filter_map(|other| address(other)).collect()
    };
    let others = match from {
        PartitionFrom::All => Vec::new(),
        PartitionFrom::Servers => addresses(&handle.servers()),
        PartitionFrom::Peers => {
            [addresses(&handle.agents()), vec!["10.244.0.0/16".to_owned()]].concat()
        }
    };
    let address_match = |field: &str| {
        if others.is_empty() {
            String::new()
        } else {
            format!("ip {field} {{ {} }}", others.join(", "))
        }
    };
    let inbound = format!(
        "chain inbound {{ type filter hook prerouting priority -400; iifname \"eth0\" {} drop; }}",
        address_match("saddr")
    );
    let outbound = format!(
        "chain outbound {{ type filter hook postrouting priority 400; oifname \"eth0\" {} drop; }}",
        address_match("daddr")
    );
    let chains = match direction {
        Direction::Inbound => inbound,
        Direction::Outbound => outbound,
        Direction::Both | Direction::Flapping => format!("{inbound}\n{outbound}"),
    };
    format!("table inet chaos {{\n{chains}\n}}\n")
}

fn partition(
    handle: &ClusterHandle,
    node: &str,
    from: PartitionFrom,
    direction: Direction,
) -> Result<()> {
    in_network(handle, node, &["nft", "-f", "-"], &rules(handle, node, from, direction)).map(drop)
}

fn heal(handle: &ClusterHandle, node: &str) -> Result<()> {
    in_network(handle, node, &["nft", "delete", "table", "inet", "chaos"], "").map(drop)
}

fn flap(handle: &ClusterHandle, node: &str, from: PartitionFrom) -> Result<()> {
    let mut remaining = PARTITION_DURATION;
    while remaining > Duration::ZERO {
        partition(handle, node, from, Direction::Both)?;
        std::thread::sleep(FLAP_INTERVAL);
        heal(handle, node)?;
        std::thread::sleep(FLAP_INTERVAL);
        remaining = remaining.saturating_sub(FLAP_INTERVAL * 2);
    }
    Ok(())
}

fn replace(cluster: &Cluster, server: &str) -> Result<()> {
    let add = || {
        let output = cluster.run(&["node", "add", "--role", "server", "--name", &cluster.name])?;
        Ok::<_, anyhow::Error>(
            output.split_whitespace().next().context("`node add` printed no name")?.to_owned(),
        )
    };
    let spare = add()?;
    cluster.node_command("remove", server)?;
    ensure!(add()? == server, "the new server did not reuse the freed name {server}");
    cluster.node_command("remove", &spare).map(drop)
}

/// Kills the supervisor and all node processes at once, then removes the kernel state that a reboot
/// would clear.
fn reboot(handle: &ClusterHandle) -> Result<()> {
    signal(handle.supervisor()?, Signal::SIGKILL)?;
    let inits: Vec<i32> =
        handle.nodes().iter().filter_map(|node| init(handle, node).ok()).collect();
    ensure!(!inits.is_empty(), "no node is running");
    inits.into_iter().try_for_each(|pid| signal(pid, Signal::SIGKILL))?;
    wait_until_empty(handle, &handle.nodes())?;
    let bridge_namespace = format!("kontiki-{}", handle.name);
    checked_stdout(&Command::new("ip").args(["netns", "delete", &bridge_namespace]).output()?)
        .context("delete the link")?;
    Ok(())
}

fn wait_until_empty(handle: &ClusterHandle, nodes: &[String]) -> Result<()> {
    eventually(PROCESS_TIMEOUT, "the processes of the nodes are gone", || {
        let remaining: usize = nodes.iter().map(|node| count_processes(&handle.cgroup(node))).sum();
        Ok((remaining == 0).then_some(()))
    })
}

fn count_processes(cgroup: &std::path::Path) -> usize {
    let direct =
        std::fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default().lines().count();
    let children = std::fs::read_dir(cgroup)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.is_dir());
    direct + children.map(|path| count_processes(&path)).sum::<usize>()
}

/// Ensures that nothing is written after the power fails, and that no server restarts before its
/// disk has lost its unsynced data.
fn power_cut(handle: &ClusterHandle, disks: &[(String, Disk)], seed: u64) -> Result<()> {
    if disks.is_empty() {
        bail!("no server has a disk that can fail");
    }
    let supervisor = handle.supervisor()?;
    signal(supervisor, Signal::SIGSTOP)?;
    let cut_power = || -> Result<()> {
        disks.iter().for_each(|(_, disk)| disk.power_off());
        let nodes: Vec<String> = disks.iter().map(|(node, _)| node.clone()).collect();
        for node in &nodes {
            signal(init(handle, node)?, Signal::SIGKILL)?;
        }
        // The intermediate process between the supervisor and a node's init exits with the init.
        wait_until_empty(handle, &nodes)
    };
    let result = cut_power();
    for (index, (_, disk)) in disks.iter().enumerate() {
        disk.power_on(seed.wrapping_add(index as u64));
    }
    signal(supervisor, Signal::SIGCONT)?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterSize;

    #[test]
    fn partition_rules_match_the_selected_peers_and_direction() {
        let handle = ClusterHandle {
            name: "x".into(),
            root: "/x".into(),
            size: ClusterSize { servers: 3, agents: 2 },
        };
        let check = |node: &str, from, direction, expected: &[&str], unexpected: &[&str]| {
            let rules = rules(&handle, node, from, direction);
            assert!(
                expected.iter().all(|fragment| rules.contains(fragment))
                    && !unexpected.iter().any(|fragment| rules.contains(fragment)),
                "{rules}"
            );
        };
        check(
            "agent-1",
            PartitionFrom::Servers,
            Direction::Both,
            &["{ 10.89.0.11, 10.89.0.12, 10.89.0.13 }", "saddr", "daddr"],
            &["10.244"],
        );
        check(
            "agent-1",
            PartitionFrom::Peers,
            Direction::Both,
            &["{ 10.89.0.102, 10.244.0.0/16 }"],
            &["10.89.0.101", "10.89.0.11"],
        );
        check(
            "server-1",
            PartitionFrom::All,
            Direction::Inbound,
            &["iifname \"eth0\"  drop"],
            &["oifname", "saddr"],
        );
        check(
            "server-1",
            PartitionFrom::All,
            Direction::Outbound,
            &["oifname \"eth0\"  drop"],
            &["iifname", "daddr"],
        );
    }
}

//! Counts the resources of a cluster's nodes that can leak.

use std::{collections::BTreeSet, path::Path};

use anyhow::Result;
use serde_json::Value;

use crate::{
    check::leaks::Footprint,
    cluster::ClusterHandle,
    node::{in_network, init},
};

/// Footprint key for the elements of nftables sets and maps.
pub const NFT_ELEMENTS: &str = "elements of rules";

/// Counts the resources on every node.
pub fn footprint(cluster: &ClusterHandle) -> Result<Footprint> {
    let mut counts = Footprint::new();
    let host_mountinfo = std::fs::read_to_string("/proc/thread-self/mountinfo")?;
    for node in cluster.nodes() {
        let pid = init(cluster, &node)?;
        let read =
            |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let interfaces = read("net/dev").lines().filter(|line| line.contains(':')).count();
        let rules = rules(cluster, &node)?;
        let PodCounts { cgroups, processes } = count_pods(&cluster.cgroup(&node).join("kubepods"));
        for (kind, count) in [
            // Exclude the mounts that a node inherits from the host.
            ("mounts", mounts(&read("mountinfo")).difference(&mounts(&host_mountinfo)).count()),
            ("interfaces", interfaces),
            ("routes", read("net/route").lines().count()),
            (NFT_ELEMENTS, elements(&serde_json::from_str(&rules)?)),
            ("control groups of pods", cgroups),
            ("processes of pods", processes),
        ] {
            counts.insert((node.clone(), kind), count);
        }
    }
    Ok(counts)
}

/// Returns a node's nftables ruleset as JSON.
pub fn rules(cluster: &ClusterHandle, node: &str) -> Result<String> {
    in_network(cluster, node, &["nft", "--json", "list", "ruleset"], "")
}

/// Whether a pod has a cgroup on a node. The cgroup is removed after the pod's last process exits.
#[must_use]
pub fn has_pod_cgroup(cluster: &ClusterHandle, node: &str, uid: &str) -> bool {
    fn has_descendant(directory: &Path, name: &str) -> bool {
        let directories = std::fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.is_dir());
        directories.into_iter().any(|path| path.ends_with(name) || has_descendant(&path, name))
    }
    has_descendant(&cluster.cgroup(node).join("kubepods"), &format!("pod{uid}"))
}

/// Returns the mount points in a `mountinfo` table.
fn mounts(table: &str) -> BTreeSet<&str> {
    table.lines().filter_map(|line| line.split(' ').nth(4)).collect()
}

/// Counts the elements of all nftables sets and maps; each element belongs to a Service or pod.
/// Chains are not counted, because they are shared by Services with the same number of endpoints
/// and outlive those Services.
fn elements(ruleset: &Value) -> usize {
    let parts = ruleset["nftables"].as_array().into_iter().flatten();
    let tables = parts.flat_map(|part| ["set", "map"].map(|kind| &part[kind]["elem"]));
    tables.filter_map(|elements| elements.as_array().map(Vec::len)).sum()
}

struct PodCounts {
    cgroups: usize,
    processes: usize,
}

/// Counts the pod cgroups and processes under a cgroup.
fn count_pods(directory: &Path) -> PodCounts {
    let processes =
        std::fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default().lines().count();
    let children = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.is_dir());
    children.fold(PodCounts { cgroups: 0, processes }, |total, path| {
        let child = count_pods(&path);
        // QoS class cgroups are permanent, so they are not counted.
        let is_pod = path.file_name().is_some_and(|name| name.to_string_lossy().contains("pod"));
        PodCounts {
            cgroups: total.cgroups + usize::from(is_pod) + child.cgroups,
            processes: total.processes + child.processes,
        }
    })
}

//! Counts the resources of a cluster's nodes that can leak.

use std::{collections::BTreeSet, path::Path};

use anyhow::Result;
use serde_json::Value;

use crate::{
    check::leaks::Footprint,
    cluster::Records,
    node::{in_network, init},
};

/// Footprint key for the elements of nftables sets and maps.
pub const ELEMENTS: &str = "elements of rules";

/// Counts the resources on every node.
pub fn footprint(cluster: &Records) -> Result<Footprint> {
    let mut found = Footprint::new();
    let machine = std::fs::read_to_string("/proc/thread-self/mountinfo")?;
    for node in cluster.nodes() {
        let pid = init(cluster, &node)?;
        let read =
            |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let interfaces = read("net/dev").lines().filter(|line| line.contains(':')).count();
        let rules = rules(cluster, &node)?;
        let (groups, processes) = groups(&cluster.group(&node).join("kubepods"));
        for (kind, count) in [
            // Exclude the mounts that a node inherits from the host.
            ("mounts", mounts(&read("mountinfo")).difference(&mounts(&machine)).count()),
            ("interfaces", interfaces),
            ("routes", read("net/route").lines().count()),
            (ELEMENTS, elements(&serde_json::from_str(&rules)?)),
            ("control groups of pods", groups),
            ("processes of pods", processes),
        ] {
            found.insert((node.clone(), kind), count);
        }
    }
    Ok(found)
}

/// Returns a node's nftables ruleset as JSON.
pub fn rules(cluster: &Records, node: &str) -> Result<String> {
    in_network(cluster, node, &["nft", "--json", "list", "ruleset"], "")
}

/// Whether a pod has a cgroup on a node. The cgroup is removed after the pod's last process exits.
#[must_use]
pub fn has_pod(cluster: &Records, node: &str, uid: &str) -> bool {
    fn below(directory: &Path, name: &str) -> bool {
        let directories = std::fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.is_dir());
        directories.into_iter().any(|path| path.ends_with(name) || below(&path, name))
    }
    below(&cluster.group(node).join("kubepods"), &format!("pod{uid}"))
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

/// Counts the pod cgroups and processes under a cgroup.
fn groups(directory: &Path) -> (usize, usize) {
    let own =
        std::fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default().lines().count();
    let below = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.is_dir());
    below.fold((0, own), |(count, processes), path| {
        let (more, inside) = groups(&path);
        // QoS class cgroups are permanent, so they are not counted.
        let is_pods = path.file_name().is_some_and(|name| name.to_string_lossy().contains("pod"));
        (count + usize::from(is_pods) + more, processes + inside)
    })
}

//! Reads the machine's NUMA nodes from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use kontiki_api::quantity::Quantity;

use crate::cpu_manager::topology;

/// The sysfs directory of NUMA nodes.
pub const DIRECTORY: &str = "/sys/devices/system/node";

/// Bytes by resource name: `memory` or `hugepages-<size>`.
pub type Amounts = BTreeMap<String, u64>;

/// A NUMA node: CPUs and their local memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub id: u32,
    pub cpus: BTreeSet<u32>,
    /// Distance to each NUMA node, including itself.
    pub distances: BTreeMap<u32, u64>,
    /// Capacity. `memory` excludes the huge pages.
    pub amounts: Amounts,
}

/// Reads the online NUMA nodes; empty if the kernel reports none.
pub fn read(directory: &Path) -> Vec<Node> {
    let node_ids =
        topology::parse(&fs::read_to_string(directory.join("online")).unwrap_or_default());
    node_ids
        .iter()
        .map(|id| read_node(&directory.join(format!("node{id}")), *id, &node_ids))
        .collect()
}

fn read_node(directory: &Path, id: u32, all_ids: &BTreeSet<u32>) -> Node {
    let read = |file: &str| fs::read_to_string(directory.join(file)).unwrap_or_default();
    let distances = read("distance");
    let distances = all_ids
        .iter()
        .copied()
        .zip(distances.split_whitespace().filter_map(|distance| distance.parse().ok()));
    let mut amounts = huge_pages(directory);
    let huge_page_bytes: u64 = amounts.values().sum();
    // `Node 0 MemTotal:       24681188 kB`
    let meminfo = read("meminfo");
    let total = meminfo.lines().find_map(|line| {
        line.split_once("MemTotal:")?.1.split_whitespace().next()?.parse::<u64>().ok()
    });
    amounts.insert("memory".to_owned(), (total.unwrap_or(0) << 10).saturating_sub(huge_page_bytes));
    Node { id, cpus: topology::parse(&read("cpulist")), distances: distances.collect(), amounts }
}

fn huge_pages(directory: &Path) -> Amounts {
    let sizes = fs::read_dir(directory.join("hugepages")).into_iter().flatten().flatten();
    let amount = |size: fs::DirEntry| {
        let name = size.file_name();
        let bytes =
            name.to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse::<u64>().ok()?
                << 10;
        let pages = fs::read_to_string(size.path().join("nr_hugepages"))
            .ok()?
            .trim()
            .parse::<u64>()
            .ok()?;
        let resource =
            format!("hugepages-{}", Quantity::from_integer(i64::try_from(bytes).ok()?).to_binary());
        Some((resource, bytes.saturating_mul(pages)))
    };
    sizes.filter_map(amount).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cpus_memory_and_distances_are_read_from_sysfs() {
        let directory = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = directory.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("online", "0,2\n");
        write("node2/cpulist", "4-5,8\n");
        write("node2/distance", "21 10\n");
        write("node2/meminfo", "Node 2 MemTotal:       10240 kB\nNode 2 MemFree:        1 kB\n");
        write("node2/hugepages/hugepages-2048kB/nr_hugepages", "3\n");
        let found = read(directory.path());
        assert_eq!(found.iter().map(|node| node.id).collect::<Vec<_>>(), [0, 2]);
        let amounts =
            [("hugepages-2Mi".to_owned(), 6 << 20), ("memory".to_owned(), 4 << 20)].into();
        let distances = [(0, 21), (2, 10)].into();
        assert_eq!(found[1], Node { id: 2, cpus: [4, 5, 8].into(), distances, amounts });
        assert!(read(Path::new("/none")).is_empty());
    }
}

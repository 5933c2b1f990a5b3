//! CPU topology, and the topology-aware choice of CPUs. Pure except for [`read`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use crate::topology_manager::numa::Node;

/// A set of CPU IDs.
pub type CpuSet = BTreeSet<u32>;

/// A physical core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Core {
    pub socket: u32,
    /// Unique within the socket.
    pub id: u32,
}

/// A logical CPU and its position in the topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpu {
    pub id: u32,
    /// Shared by sibling hardware threads.
    pub core: Core,
    /// The NUMA node ID.
    pub node: u32,
}

/// Reads the CPUs that this process may run on. A CPU without topology information counts as a
/// separate core.
pub fn read(machine: &[Node]) -> Vec<Cpu> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let allowed =
        status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    let read_id = |id: u32, file: &str| {
        let text =
            fs::read_to_string(format!("/sys/devices/system/cpu/cpu{id}/topology/{file}")).ok()?;
        text.trim().parse().ok()
    };
    let cpu = |id| Cpu {
        id,
        core: Core {
            socket: read_id(id, "physical_package_id").unwrap_or(0),
            id: read_id(id, "core_id").unwrap_or(id),
        },
        node: machine.iter().find(|node| node.cpus.contains(&id)).map_or(0, |node| node.id),
    };
    parse(allowed).into_iter().map(cpu).collect()
}

/// Parses a CPU list such as `0,2-3`.
pub fn parse(list: &str) -> CpuSet {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse::<u32>().ok()?..=last.trim().parse::<u32>().ok()?)
    };
    list.split(',').filter_map(range).flatten().collect()
}

/// Formats a CPU list such as `0,2-3`.
pub fn format_list(set: &CpuSet) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for id in set {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *id => *last = *id,
            _ => ranges.push((*id, *id)),
        }
    }
    let text = |(first, last): (u32, u32)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    ranges.into_iter().map(text).collect::<Vec<_>>().join(",")
}

/// The number of hardware threads per core.
pub fn threads_per_core(cpus: &[Cpu]) -> usize {
    let cores: BTreeSet<_> = cpus.iter().map(|cpu| cpu.core).collect();
    cpus.len().checked_div(cores.len()).unwrap_or(1).max(1)
}

/// The free CPUs whose sibling threads are all free too.
pub fn free_full_cores(cpus: &[Cpu], free: &CpuSet) -> CpuSet {
    let is_core_free =
        |core| cpus.iter().filter(|cpu| cpu.core == core).all(|cpu| free.contains(&cpu.id));
    cpus.iter().filter(|cpu| is_core_free(cpu.core)).map(|cpu| cpu.id).collect()
}

/// Chooses `count` free CPUs: whole sockets, then whole NUMA nodes, then whole cores, then threads
/// of partly used cores, to minimize interference between containers. Returns `None` if too few are
/// free.
pub fn choose(cpus: &[Cpu], free: &CpuSet, count: usize) -> Option<CpuSet> {
    if free.len() < count {
        return None;
    }
    let mut chosen = CpuSet::new();
    type Group = (u32, Option<u32>);
    let groups: [fn(&Cpu) -> Group; 3] = [
        |cpu| (cpu.core.socket, None),
        |cpu| (cpu.node, None),
        |cpu| (cpu.core.socket, Some(cpu.core.id)),
    ];
    for group in groups {
        let mut members: BTreeMap<_, CpuSet> = BTreeMap::new();
        for cpu in cpus {
            members.entry(group(cpu)).or_default().insert(cpu.id);
        }
        for unit in
            members.into_values().filter(|members| members.iter().all(|id| free.contains(id)))
        {
            if unit.len() <= count - chosen.len() && unit.is_disjoint(&chosen) {
                chosen.extend(unit);
            }
        }
    }
    let free_threads = |core| {
        cpus.iter()
            .filter(|cpu| cpu.core == core && free.contains(&cpu.id) && !chosen.contains(&cpu.id))
            .count()
    };
    let mut single: Vec<_> = cpus
        .iter()
        .filter(|cpu| free.contains(&cpu.id) && !chosen.contains(&cpu.id))
        .map(|cpu| (free_threads(cpu.core), cpu.id))
        .collect();
    single.sort_unstable();
    let missing = count - chosen.len();
    chosen.extend(single.into_iter().take(missing).map(|(_, id)| id));
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_lists_round_trip_in_kernel_format() {
        assert_eq!(format_list(&parse("0,2-4, 7\n")), "0,2-4,7");
        assert_eq!(format_list(&parse("")), "");
    }

    #[test]
    fn allocation_prefers_whole_sockets_and_cores() {
        // Two sockets, each with two cores of two threads. CPUs 0 and 4 are sibling threads.
        let cpus: Vec<Cpu> = (0..8)
            .map(|id| Cpu { id, core: Core { socket: id % 4 / 2, id: id % 2 }, node: id % 4 / 2 })
            .collect();
        let choose =
            |free: &str, count| choose(&cpus, &parse(free), count).map(|set| format_list(&set));
        assert_eq!(choose("0-7", 4).as_deref(), Some("0-1,4-5"), "takes a whole socket");
        assert_eq!(
            choose("1-7", 2).as_deref(),
            Some("1,5"),
            "prefers a whole core to a partly used core"
        );
        assert_eq!(
            choose("1-7", 1).as_deref(),
            Some("4"),
            "takes the free thread of a partly used core"
        );
        assert_eq!(
            choose("1-7", 5).as_deref(),
            Some("2-4,6-7"),
            "takes a whole socket plus the free thread of a partly used core"
        );
        assert_eq!(choose("1-3", 4), None);
        assert_eq!(
            (threads_per_core(&cpus), format_list(&free_full_cores(&cpus, &parse("1-6")))),
            (2, "1-2,5-6".to_owned())
        );
    }
}

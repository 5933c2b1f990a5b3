//! The node's effective capacity, which may be less than the machine's.
//!
//! It is derived from the CPU affinity, the cgroup limits from the node's cgroup up to the root,
//! /proc/meminfo and the file system.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::{
    sched::{CpuSet, sched_getaffinity},
    sys::statvfs::statvfs,
    unistd::Pid,
};

use super::Hierarchies;

/// The node's capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// CPU in millicores.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// Maximum number of pods.
    pub pods: u64,
    /// Bytes of the file system that holds images and containers.
    pub ephemeral_storage_bytes: u64,
}

/// The limits of one cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Limits {
    cpu_millis: Option<u64>,
    memory_bytes: Option<u64>,
}

/// Reads this node's capacity. `storage` is its data directory, and `pods` its pod limit.
pub fn capacity(hierarchies: &Hierarchies, storage: &Path, pods: u64) -> Capacity {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let limits = enclosing_cgroups(hierarchies)
        .iter()
        .map(|cgroup| read_limits(cgroup))
        .fold(Limits::default(), min_limits);
    let online = allowed_cpu_count() * 1000;
    // Preallocated huge pages are not available for memory requests.
    let huge_page_bytes = memory_field(&meminfo, "Hugetlb:").unwrap_or(0);
    let memory = memory_field(&meminfo, "MemTotal:").unwrap_or(0).saturating_sub(huge_page_bytes);
    Capacity {
        cpu_millis: limits.cpu_millis.map_or(online, |limit| limit.min(online)).max(1),
        memory_bytes: limits.memory_bytes.unwrap_or(u64::MAX).min(memory),
        pods,
        ephemeral_storage_bytes: statvfs(storage)
            .map_or(0, |stat| stat.blocks() * stat.fragment_size()),
    }
}

/// Bytes of memory available to this node: the minimum of `MemAvailable` and the headroom of each
/// enclosing cgroup.
pub fn available_memory(hierarchies: &Hierarchies) -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let headroom =
        enclosing_cgroups(hierarchies).into_iter().filter_map(|cgroup| memory_headroom(&cgroup));
    headroom.chain(memory_field(&meminfo, "MemAvailable:")).min()
}

/// Headroom below a cgroup's memory limit, counting inactive file cache as free; `None` without a
/// limit.
fn memory_headroom(cgroup: &Path) -> Option<u64> {
    let read = |file: &str| fs::read_to_string(cgroup.join(file)).ok();
    let number = |file: &str| read(file)?.trim().parse::<u64>().ok();
    let limit = read_limits(cgroup).memory_bytes?;
    let used = number("memory.usage_in_bytes").or_else(|| number("memory.current"))?;
    let stat = read("memory.stat").unwrap_or_default();
    let field = |name: &str| {
        stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    let inactive_file =
        field("total_inactive_file ").or_else(|| field("inactive_file ")).unwrap_or(0);
    Some(limit.saturating_sub(used.saturating_sub(inactive_file)))
}

/// The cgroups of the node and of this process, with their ancestors.
fn enclosing_cgroups(hierarchies: &Hierarchies) -> Vec<PathBuf> {
    let node_cgroups = ["cpu", "cpuset", "memory"]
        .into_iter()
        .filter_map(|controller| hierarchies.directory(controller, ""));
    let directories = node_cgroups.chain(process_cgroups(hierarchies)).collect::<Vec<_>>();
    let with_ancestors = |directory: &PathBuf| {
        let cgroups = directory.ancestors().take_while(|cgroup| *cgroup != Path::new("/sys/fs"));
        cgroups.map(Path::to_owned).collect::<Vec<_>>()
    };
    directories.iter().flat_map(with_ancestors).collect()
}

/// This process's cgroups, which may be outside the node's root cgroup.
fn process_cgroups(hierarchies: &Hierarchies) -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut cgroups = Vec::new();
    for line in text.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let first = controllers.split(',').next().unwrap_or_default();
        cgroups.extend(
            hierarchies.mount_point(first).map(|mount| mount.join(path.trim_start_matches('/'))),
        );
    }
    cgroups
}

fn allowed_cpu_count() -> u64 {
    let Ok(set) = sched_getaffinity(Pid::from_raw(0)) else { return 1 };
    (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu).unwrap_or(false)).count() as u64
}

/// Bytes of the machine's swap space.
pub fn swap_space() -> u64 {
    memory_field(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "SwapTotal:")
        .unwrap_or(0)
}

/// A field of /proc/meminfo in bytes.
fn memory_field(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim().trim_end_matches(" kB").trim().parse::<u64>().ok().map(|kibibytes| kibibytes * 1024)
}

fn read_limits(cgroup: &Path) -> Limits {
    let read = |file: &str| fs::read_to_string(cgroup.join(file)).unwrap_or_default();
    let quota_v1 = parse_quota_millis(&format!(
        "{} {}",
        read("cpu.cfs_quota_us").trim(),
        read("cpu.cfs_period_us").trim()
    ));
    let cpus = ["cpuset.cpus.effective", "cpuset.effective_cpus"]
        .map(|file| parse_cpu_list_millis(&read(file)));
    let memory =
        ["memory.limit_in_bytes", "memory.max"].map(|file| read(file).trim().parse::<u64>().ok());
    Limits {
        cpu_millis: [quota_v1, parse_quota_millis(&read("cpu.max"))]
            .into_iter()
            .chain(cpus)
            .flatten()
            .min(),
        memory_bytes: memory.into_iter().flatten().min(),
    }
}

/// Converts `quota period`, both in microseconds, to millicores.
fn parse_quota_millis(text: &str) -> Option<u64> {
    let (quota, period) = text.trim().split_once(' ')?;
    let quota: u64 = quota.parse().ok()?;
    let period: u64 = period.parse().ok()?;
    (quota > 0).then(|| quota * 1000 / period.max(1))
}

/// Converts a CPU list such as `0-3,8` to millicores; `None` if it is empty.
fn parse_cpu_list_millis(text: &str) -> Option<u64> {
    let mut count = 0;
    for range in text.trim().split(',').filter(|range| !range.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first: u64 = first.parse().ok()?;
        let last: u64 = last.parse().ok()?;
        count += last.checked_sub(first)? + 1;
    }
    (count > 0).then_some(count * 1000)
}

fn min_limits(left: Limits, right: Limits) -> Limits {
    let min = |left: Option<u64>, right: Option<u64>| left.into_iter().chain(right).min();
    Limits {
        cpu_millis: min(left.cpu_millis, right.cpu_millis),
        memory_bytes: min(left.memory_bytes, right.memory_bytes),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cpu_quotas_cpu_lists_and_meminfo_are_parsed() {
        assert_eq!(parse_quota_millis("150000 100000\n"), Some(1500));
        assert_eq!(parse_quota_millis("max 100000"), None);
        assert_eq!(parse_quota_millis("-1 100000"), None);
        assert_eq!(parse_cpu_list_millis("0-3,8\n"), Some(5000));
        assert_eq!(parse_cpu_list_millis(""), None);
        assert_eq!(
            memory_field("MemTotal:  2048 kB\nMemFree: 1 kB\n", "MemTotal:"),
            Some(2_097_152)
        );
    }

    #[test]
    fn limits_and_headroom_are_read_from_cgroup_v1_and_v2() {
        let directory = tempfile::tempdir().unwrap();
        let write =
            |file: &str, value: &str| fs::write(directory.path().join(file), value).unwrap();
        assert_eq!(read_limits(directory.path()), Limits::default());
        write("memory.max", "max\n");
        write("cpu.max", "50000 100000\n");
        assert_eq!(
            read_limits(directory.path()),
            Limits { cpu_millis: Some(500), memory_bytes: None }
        );
        write("memory.limit_in_bytes", "1073741824\n");
        write("cpuset.effective_cpus", "1\n");
        assert_eq!(read_limits(directory.path()).memory_bytes, Some(1_073_741_824));
        assert_eq!(memory_headroom(directory.path()), None);
        write("memory.usage_in_bytes", "1073741824\n");
        write("memory.stat", "inactive_file 1\ntotal_inactive_file 1000\n");
        assert_eq!(
            memory_headroom(directory.path()),
            Some(1000),
            "inactive file cache counts as free memory"
        );
    }
}

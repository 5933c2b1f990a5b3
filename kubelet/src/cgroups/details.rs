//! Detailed cgroup stats beyond the totals: the open files of its processes, and I/O per block
//! device.

use std::{collections::BTreeMap, fs, path::Path};

use super::{hierarchy::Hierarchies, table::Version};
use crate::{
    disk::device_name,
    runtime::{CgroupDetails, DiskIo, IoCounters},
};

/// Maximum number of processes to inspect, so that a large container does not delay the caller.
const PROCESSES_MAX: usize = 1000;

impl Hierarchies {
    /// Collects a cgroup's limits and its process, file descriptor and disk I/O stats.
    pub fn details(&self, path: &str) -> CgroupDetails {
        let read = |controller: &str, file: &str| self.read(controller, path, file);
        let cpu = |file: &str, column: usize| {
            read("cpu", file)
                .split_whitespace()
                .nth(column)
                .and_then(|column| column.parse::<u64>().ok())
        };
        let (cpu_quota, cpu_period, cpu_shares) = match self.version() {
            Version::V1 => {
                (cpu("cpu.cfs_quota_us", 0), cpu("cpu.cfs_period_us", 0), cpu("cpu.shares", 0))
            }
            Version::V2 => {
                (cpu("cpu.max", 0), cpu("cpu.max", 1), cpu("cpu.weight", 0).map(weight_to_shares))
            }
        };
        let processes = self.read("cpu", path, "cgroup.procs");
        let directory = |process: &str| Path::new("/proc").join(process);
        let first = processes.lines().next().map(|process| directory(process).join("limits"));
        let limits = first.and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
        let mut open_files = 0;
        let mut sockets = 0;
        for process in processes.lines().take(PROCESSES_MAX) {
            // The process may have exited already.
            for file in fs::read_dir(directory(process).join("fd")).into_iter().flatten().flatten()
            {
                open_files += 1;
                let target = fs::read_link(file.path()).unwrap_or_default();
                sockets += u64::from(target.to_string_lossy().starts_with("socket:"));
            }
        }
        CgroupDetails {
            path: path.to_owned(),
            usage: self.usage(path),
            started_at: self.created_at(path),
            cpu_quota,
            cpu_period,
            cpu_shares,
            processes: u64::try_from(processes.lines().count()).unwrap_or(u64::MAX),
            open_files,
            sockets,
            open_files_max: open_files_max(&limits),
            disks: disk_usage(self.version(), read),
        }
    }
}

/// Parses the soft open file limit from `/proc/PID/limits`.
fn open_files_max(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Converts a cgroup v2 CPU weight (1 to 10000) to v1 shares (2 to 262144).
fn weight_to_shares(weight: u64) -> u64 {
    2 + weight.saturating_sub(1) * 262_142 / 9999
}

fn disk_usage(version: Version, read: impl Fn(&str, &str) -> String) -> Vec<DiskIo> {
    let [bytes, operations] = match version {
        Version::V1 => ["io_service_bytes", "io_serviced"].map(|name| {
            sum_counters(
                &read("blkio", &format!("blkio.throttle.{name}_recursive")),
                ["Read ", "Write "],
            )
        }),
        Version::V2 => {
            let text = read("io", "io.stat");
            [["rbytes=", "wbytes="], ["rios=", "wios="]].map(|keys| sum_counters(&text, keys))
        }
    };
    let usage = |(device_number, bytes): ((u32, u32), [u64; 2])| {
        let operations = operations.get(&device_number).copied().unwrap_or_default();
        let transfer =
            |index: usize| IoCounters { bytes: bytes[index], operations: operations[index] };
        DiskIo {
            device: device_name(device_number),
            device_number,
            read: transfer(0),
            written: transfer(1),
        }
    };
    bytes.into_iter().map(usage).collect()
}

/// Sums the read and write counters, whose keys are `keys`, per device. A line is `8:0 Read 12` or
/// `8:0 rbytes=12 wbytes=3`.
fn sum_counters(text: &str, keys: [&str; 2]) -> BTreeMap<(u32, u32), [u64; 2]> {
    let mut disks = BTreeMap::<(u32, u32), [u64; 2]>::new();
    for line in text.lines() {
        let Some((device, rest)) = line.split_once(' ') else { continue };
        let Some((Ok(major), Ok(minor))) =
            device.split_once(':').map(|(major, minor)| (major.parse(), minor.parse()))
        else {
            continue;
        };
        for (sum, key) in disks.entry((major, minor)).or_default().iter_mut().zip(keys) {
            let bytes = rest
                .split_once(key)
                .and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
            *sum += bytes.unwrap_or(0);
        }
    }
    disks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_stats_match_between_cgroup_v1_and_v2() {
        let read = |_: &str, file: &str| {
            String::from(match file {
                "io.stat" => {
                    "4095:1 rbytes=10 wbytes=20 rios=2 wios=3\n\
                     4095:7 rbytes=1 wbytes=0 rios=1 wios=0\n"
                }
                "blkio.throttle.io_serviced_recursive" => {
                    "4095:1 Read 2\n4095:1 Write 3\n4095:7 Read 1\nTotal 6\n"
                }
                _ => "4095:1 Read 10\n4095:1 Write 20\n4095:1 Total 30\n4095:7 Read 1\nTotal 31\n",
            })
        };
        let found = disk_usage(Version::V1, read);
        assert_eq!(found, disk_usage(Version::V2, read));
        assert_eq!(
            (found[0].written, found[1].device.as_str()),
            (IoCounters { bytes: 20, operations: 3 }, "4095:7")
        );
    }

    #[test]
    fn open_files_max_is_the_soft_limit() {
        let line = |soft: &str| {
            format!(
                "Limit  Soft Limit  Hard Limit  Units\n\
                 Max open files            {soft}  4096  files\n"
            )
        };
        assert_eq!(
            (open_files_max(&line("1024")), open_files_max(&line("unlimited"))),
            (Some(1024), None)
        );
    }
}

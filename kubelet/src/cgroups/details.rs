//! Detailed cgroup stats beyond the totals: the open files of its processes, and I/O per block device.

use std::{collections::BTreeMap, fs, path::Path};

use super::{hierarchy::Hierarchies, table::Version};
use crate::runtime::{ContainerDetails, DiskUsage};

/// Maximum number of processes to inspect, so that a large container does not delay the caller.
const PROCESSES_MAX: usize = 1000;

impl Hierarchies {
    /// Collects a cgroup's process, file descriptor and disk I/O stats.
    pub fn details(&self, path: &str) -> ContainerDetails {
        let disks = match self.version() {
            Version::V1 => disks(&self.read("blkio", path, "blkio.throttle.io_service_bytes_recursive"), ["Read ", "Write "]),
            Version::V2 => disks(&self.read("io", path, "io.stat"), ["rbytes=", "wbytes="]),
        };
        let processes = self.read("cpu", path, "cgroup.procs");
        let directory = |process: &str| Path::new("/proc").join(process);
        let first = processes.lines().next().map(|process| directory(process).join("limits"));
        let limits = first.and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
        let (mut open_files, mut sockets) = (0, 0);
        for process in processes.lines().take(PROCESSES_MAX) {
            // The process may have exited already.
            for file in fs::read_dir(directory(process).join("fd")).into_iter().flatten().flatten() {
                open_files += 1;
                let to = fs::read_link(file.path()).unwrap_or_default();
                sockets += u64::from(to.to_string_lossy().starts_with("socket:"));
            }
        }
        ContainerDetails {
            processes: u64::try_from(processes.lines().count()).unwrap_or(u64::MAX),
            open_files,
            sockets,
            open_files_max: open_files_max(&limits),
            disks,
        }
    }
}

/// Parses the soft open file limit from `/proc/PID/limits`.
fn open_files_max(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Sums the read and write counters, whose keys are `words`, per device. A line is `8:0 Read 12` or `8:0 rbytes=12 wbytes=3`.
fn disks(text: &str, words: [&str; 2]) -> Vec<DiskUsage> {
    let mut disks = BTreeMap::<(u32, u32), [u64; 2]>::new();
    for line in text.lines() {
        let Some((device, rest)) = line.split_once(' ') else { continue };
        let Some((Ok(major), Ok(minor))) = device.split_once(':').map(|(major, minor)| (major.parse(), minor.parse())) else {
            continue;
        };
        for (sum, word) in disks.entry((major, minor)).or_default().iter_mut().zip(words) {
            let bytes = rest.split_once(word).and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
            *sum += bytes.unwrap_or(0);
        }
    }
    disks.into_iter().map(|(number, [read, written])| DiskUsage { device: device(number), number, read, written }).collect()
}

fn device((major, minor): (u32, u32)) -> String {
    let link = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).unwrap_or_default();
    link.file_name().map(|name| format!("/dev/{}", name.to_string_lossy())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_stats_match_between_cgroup_v1_and_v2() {
        let stats = |text: &str, words| -> Vec<_> {
            disks(text, words).into_iter().map(|disk| (disk.number, disk.read, disk.written)).collect()
        };
        let first = "4095:1 Read 10\n4095:1 Write 20\n4095:1 Total 30\n4095:7 Read 1\nTotal 31\n";
        let second = "4095:1 rbytes=10 wbytes=20 rios=2 wios=3\n4095:7 rbytes=1 wbytes=0 rios=1 wios=0\n";
        let expected = [((4095, 1), 10, 20), ((4095, 7), 1, 0)];
        assert_eq!(stats(first, ["Read ", "Write "]), expected);
        assert_eq!(stats(second, ["rbytes=", "wbytes="]), expected);
    }

    #[test]
    fn open_files_max_is_the_soft_limit() {
        let line = |soft: &str| format!("Limit  Soft Limit  Hard Limit  Units\nMax open files            {soft}  4096  files\n");
        assert_eq!((open_files_max(&line("1024")), open_files_max(&line("unlimited"))), (Some(1024), None));
    }
}

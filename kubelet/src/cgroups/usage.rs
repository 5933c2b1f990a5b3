//! Reads a cgroup's resource usage under cgroup v1 and v2. Values that cannot be read are zero or
//! absent.

use std::fs;

use super::{hierarchy::Hierarchies, pressure, table::Version};
use crate::runtime::{Pressures, Throttling, Usage};

impl Hierarchies {
    /// A cgroup's resource usage. Unreadable counters are zero.
    pub fn usage(&self, path: &str) -> Usage {
        let read = |controller: &str, file: &str| self.read(controller, path, file);
        match self.version() {
            Version::V1 => usage_v1(read),
            Version::V2 => usage_v2(read),
        }
    }

    /// Reads a cgroup interface file; empty if it cannot be read.
    pub(super) fn read(&self, controller: &str, path: &str, file: &str) -> String {
        self.directory(controller, path)
            .and_then(|directory| fs::read_to_string(directory.join(file)).ok())
            .unwrap_or_default()
    }
}

fn usage_v1(read: impl Fn(&str, &str) -> String) -> Usage {
    let memory = read("memory", "memory.stat");
    let cpu = read("cpu", "cpu.stat");
    let memory_usage = parse_counter(&read("memory", "memory.usage_in_bytes"));
    let times = read("cpuacct", "cpuacct.stat");
    Usage {
        cpu_nanoseconds: parse_counter(&read("cpuacct", "cpuacct.usage")),
        // `cpuacct.stat` counts in hundredths of a second.
        cpu_user_nanoseconds: field(&times, "user") * 10_000_000,
        cpu_system_nanoseconds: field(&times, "system") * 10_000_000,
        cpu_nanocores: None,
        memory_working_set: memory_usage.saturating_sub(field(&memory, "total_inactive_file")),
        memory_usage,
        memory_peak: parse_limit(&read("memory", "memory.max_usage_in_bytes")),
        memory_limit: parse_limit(&read("memory", "memory.limit_in_bytes")),
        swap_limit: parse_limit(&read("memory", "memory.memsw.limit_in_bytes")),
        memory_limit_hits: parse_counter(&read("memory", "memory.failcnt")),
        memory_rss: field(&memory, "total_rss"),
        memory_cache: field(&memory, "total_cache"),
        memory_mapped: field(&memory, "total_mapped_file"),
        memory_swap: field(&memory, "total_swap"),
        oom_kills: field(&read("memory", "memory.oom_control"), "oom_kill"),
        throttling: Throttling {
            periods: field(&cpu, "nr_periods"),
            throttled: field(&cpu, "nr_throttled"),
            nanoseconds: field(&cpu, "throttled_time"),
        },
        page_faults: field(&memory, "total_pgfault"),
        major_page_faults: field(&memory, "total_pgmajfault"),
        processes: parse_counter(&read("pids", "pids.current")),
        processes_max: parse_limit(&read("pids", "pids.max")),
        pressures: Pressures::default(),
    }
}

fn usage_v2(read: impl Fn(&str, &str) -> String) -> Usage {
    let memory = read("memory", "memory.stat");
    let cpu = read("cpu", "cpu.stat");
    // The root cgroup has no `memory.current`, so fall back to `anon + file`, as cAdvisor does.
    let memory_usage = parse_limit(&read("memory", "memory.current"))
        .unwrap_or_else(|| field(&memory, "anon") + field(&memory, "file"));
    let pressure = |controller, file| pressure::parse(&read(controller, file));
    Usage {
        cpu_nanoseconds: field(&cpu, "usage_usec") * 1000,
        cpu_user_nanoseconds: field(&cpu, "user_usec") * 1000,
        cpu_system_nanoseconds: field(&cpu, "system_usec") * 1000,
        cpu_nanocores: None,
        memory_working_set: memory_usage.saturating_sub(field(&memory, "inactive_file")),
        memory_usage,
        memory_peak: parse_limit(&read("memory", "memory.peak")),
        memory_limit: parse_limit(&read("memory", "memory.max")),
        swap_limit: parse_limit(&read("memory", "memory.swap.max")),
        memory_limit_hits: field(&read("memory", "memory.events"), "max"),
        memory_rss: field(&memory, "anon"),
        memory_cache: field(&memory, "file"),
        memory_mapped: field(&memory, "file_mapped"),
        memory_swap: parse_counter(&read("memory", "memory.swap.current")),
        oom_kills: field(&read("memory", "memory.events"), "oom_kill"),
        throttling: Throttling {
            periods: field(&cpu, "nr_periods"),
            throttled: field(&cpu, "nr_throttled"),
            nanoseconds: field(&cpu, "throttled_usec") * 1000,
        },
        page_faults: field(&memory, "pgfault"),
        major_page_faults: field(&memory, "pgmajfault"),
        processes: parse_counter(&read("pids", "pids.current")),
        processes_max: parse_limit(&read("pids", "pids.max")),
        pressures: Pressures {
            cpu: pressure("cpu", "cpu.pressure"),
            memory: pressure("memory", "memory.pressure"),
            io: pressure("io", "io.pressure"),
        },
    }
}

fn parse_counter(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// Parses a value; `None` if it is absent or means unlimited.
fn parse_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok().filter(|bytes| *bytes < 1 << 62)
}

fn field(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
        .map_or(0, parse_counter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_root_cgroup_memory_usage_is_derived_from_memory_stat() {
        let usage = usage_v2(|_, file| {
            if file == "memory.stat" { "anon 5\nfile 7\ninactive_file 2\n" } else { "" }.to_owned()
        });
        assert_eq!((usage.memory_usage, usage.memory_working_set), (12, 10));
    }

    #[test]
    fn usage_matches_between_cgroup_v1_and_v2() {
        let usage = usage_v1(|_, file| {
            let text = match file {
                "memory.stat" => "cache 1\ntotal_cache 7\ntotal_rss 5\ntotal_inactive_file 2\n",
                "memory.usage_in_bytes" => "12\n",
                "memory.limit_in_bytes" => "40960\n",
                "memory.failcnt" => "4\n",
                "memory.max_usage_in_bytes" => "15\n",
                "cpuacct.stat" => "user 2\nsystem 1\n",
                "memory.oom_control" => "oom_kill_disable 0\nunder_oom 0\noom_kill 6\n",
                "cpuacct.usage" => "3000\n",
                "cpu.stat" => "nr_periods 4\nnr_throttled 2\nthrottled_time 9000\n",
                _ => "",
            };
            text.to_owned()
        });
        let same = usage_v2(|_, file| {
            let text = match file {
                "memory.stat" => "anon 5\nfile 7\ninactive_file 2\n",
                "memory.current" => "12\n",
                "memory.max" => "40960\n",
                "memory.peak" => "15\n",
                "memory.events" => "low 0\nhigh 0\nmax 4\noom 9\noom_kill 6\noom_group_kill 0\n",
                "cpu.stat" => {
                    "usage_usec 3\n\
                     user_usec 20000\n\
                     system_usec 10000\n\
                     nr_periods 4\n\
                     nr_throttled 2\n\
                     throttled_usec 9\n"
                }
                _ => "",
            };
            text.to_owned()
        });
        assert_eq!(usage, same);
        assert_eq!(usage.memory_working_set, 10);
        assert_eq!(
            (usage.oom_kills, usage.memory_limit, usage.memory_limit_hits),
            (6, Some(40960), 4)
        );
        assert_eq!(
            (parse_limit("max\n"), parse_limit("9223372036854771712\n")),
            (None, None),
            "unlimited values parse as None"
        );
    }
}

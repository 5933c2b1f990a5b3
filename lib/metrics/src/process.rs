//! The standard process metrics of Prometheus client libraries: memory, CPU time and file
//! descriptors. <https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics>

use std::fmt::Error;
use std::fs;

use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::runtime::RuntimeCollector;

/// Registers the process and Go runtime collectors.
pub fn register(registry: &mut Registry) {
    registry.register_collector(Box::new(ProcessCollector));
    registry.register_collector(Box::new(RuntimeCollector));
}

/// Collects the `process_*` metrics on each scrape.
#[derive(Debug)]
struct ProcessCollector;

/// Field indexes in `/proc/self/stat`, counted from the first field after the command name, which
/// may contain spaces.
const USER_TIME: usize = 11;
const SYSTEM_TIME: usize = 12;
const START_TIME: usize = 19;
const VIRTUAL_BYTES: usize = 20;
const RESIDENT_PAGES: usize = 21;

/// Process statistics from `/proc`. All are reported as zero if they cannot be read.
#[derive(Debug, Default, PartialEq)]
struct Stats {
    cpu_seconds: f64,
    start_time_seconds: f64,
    virtual_bytes: f64,
    resident_bytes: f64,
}

impl Stats {
    /// Parses the contents of `/proc/self/stat` and, for the boot time, `/proc/stat`.
    fn parse(
        process_stat: &str,
        system_stat: &str,
        ticks_per_second: f64,
        page_bytes: f64,
    ) -> Option<Self> {
        let fields: Vec<f64> = process_stat
            .rsplit_once(')')?
            .1
            .split_whitespace()
            .map(|field| field.parse().unwrap_or_default())
            .collect();
        let field = |position: usize| fields.get(position).copied();
        let boot_time = system_stat
            .lines()
            .find_map(|line| line.strip_prefix("btime ")?.trim().parse::<f64>().ok())?;
        Some(Self {
            cpu_seconds: (field(USER_TIME)? + field(SYSTEM_TIME)?) / ticks_per_second,
            start_time_seconds: boot_time + field(START_TIME)? / ticks_per_second,
            virtual_bytes: field(VIRTUAL_BYTES)?,
            resident_bytes: field(RESIDENT_PAGES)? * page_bytes,
        })
    }

    fn read() -> Option<Self> {
        let system_value = |name| sysconf(name).ok().flatten().map(|value| value as f64);
        let process_stat = fs::read_to_string("/proc/self/stat").ok()?;
        let system_stat = fs::read_to_string("/proc/stat").ok()?;
        Self::parse(
            &process_stat,
            &system_stat,
            system_value(SysconfVar::CLK_TCK)?,
            system_value(SysconfVar::PAGE_SIZE)?,
        )
    }
}

/// Parses IP bytes received and sent from `/proc/self/net/netstat`. As in the Go client, they cover
/// the whole network namespace.
fn network_bytes(netstat: &str) -> (f64, f64) {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let names = lines.next().unwrap_or_default();
    let values = lines.next().unwrap_or_default();
    let value = |column: &str| {
        let mut fields = names.split_whitespace().zip(values.split_whitespace());
        fields
            .find(|(name, _)| *name == column)
            .and_then(|(_, value)| value.parse().ok())
            .unwrap_or_default()
    };
    (value("InOctets"), value("OutOctets"))
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let stats = Stats::read().unwrap_or_default();
        let (received, sent) =
            network_bytes(&fs::read_to_string("/proc/self/net/netstat").unwrap_or_default());
        for (name, help, value) in [
            ("process_cpu_seconds", "Total CPU time in seconds", stats.cpu_seconds),
            (
                "process_network_receive_bytes",
                "IP bytes received in the process's network namespace",
                received,
            ),
            (
                "process_network_transmit_bytes",
                "IP bytes sent from the process's network namespace",
                sent,
            ),
        ] {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(
                name,
                help,
                None,
                counter.metric_type(),
            )?)?;
        }
        let open = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as f64;
        let limit = |resource| getrlimit(resource).map_or(0, |(soft, _)| soft) as f64;
        let max_fds = limit(Resource::RLIMIT_NOFILE);
        for (name, help, value) in [
            (
                "process_start_time_seconds",
                "Process start time in seconds since the Unix epoch",
                stats.start_time_seconds,
            ),
            ("process_virtual_memory_bytes", "Virtual memory size in bytes", stats.virtual_bytes),
            (
                "process_virtual_memory_max_bytes",
                "Maximum virtual memory size in bytes",
                limit(Resource::RLIMIT_AS),
            ),
            (
                "process_resident_memory_bytes",
                "Resident memory size in bytes",
                stats.resident_bytes,
            ),
            ("process_open_fds", "Number of open file descriptors", open),
            ("process_max_fds", "Maximum number of open file descriptors", max_fds),
            // etcd's names for `process_open_fds` and `process_max_fds`.
            ("os_fd_used", "Number of open file descriptors", open),
            ("os_fd_limit", "Maximum number of open file descriptors", max_fds),
        ] {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_stats_are_parsed_from_proc_stat() {
        let process_stat = "7 (a (b) c) S 1 7 7 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 9 0 1000 \
                            4096000 300 1844 1 1";
        let stats = Stats::parse(process_stat, "cpu 1 2 3\nbtime 1700000000\n", 100.0, 4096.0);
        let expected = Stats {
            cpu_seconds: 3.0,
            start_time_seconds: 1_700_000_010.0,
            virtual_bytes: 4_096_000.0,
            resident_bytes: 1_228_800.0,
        };
        assert_eq!(stats, Some(expected));
        assert_eq!(Stats::parse("", "", 100.0, 4096.0), None);
    }

    #[test]
    fn network_bytes_are_parsed_by_column_name() {
        let netstat =
            "TcpExt: InOctets\nTcpExt: 1\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 25 200\n";
        assert_eq!(network_bytes(netstat), (25.0, 200.0));
        assert_eq!(network_bytes(""), (0.0, 0.0));
    }

    #[test]
    fn process_metrics_have_the_standard_names() {
        let mut registry = Registry::default();
        register(&mut registry);
        let text = crate::encode_registry(&registry).expect("a page");
        for name in [
            "process_cpu_seconds_total ",
            "process_resident_memory_bytes ",
            "process_open_fds ",
            "go_threads ",
        ] {
            assert!(text.lines().any(|line| line.starts_with(name)), "{name} is missing in {text}");
        }
    }
}

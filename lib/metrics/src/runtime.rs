//! The Go runtime metrics that dashboards for etcd, Kubernetes and other Go programs query: tasks,
//! threads and memory.
//! <https://pkg.go.dev/github.com/prometheus/client_golang/prometheus/collectors#NewGoCollector>
//!
//! The names are Go's and the values are the closest equivalents: async tasks for goroutines, and
//! for the heap the process's anonymous memory as the kernel counts it, including thread stacks.
//! There is no garbage collector.

use std::fmt::Error;
use std::fs;
use std::sync::OnceLock;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// Placeholder for fields that report a Go version.
pub const GO_VERSION: &str = "none";

/// Statistics of the async runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct TaskStats {
    /// Number of spawned tasks that have not finished.
    pub alive: usize,
    /// Number of worker threads.
    pub workers: usize,
}

static TASKS: OnceLock<fn() -> TaskStats> = OnceLock::new();

/// Sets the function that provides task statistics. Call it from `main`; only the first call has an
/// effect. Without it, the counts are zero.
pub fn set_task_stats_source(count: fn() -> TaskStats) {
    TASKS.get_or_init(|| count);
}

/// Collects the `go_*` metrics on each scrape.
#[derive(Debug)]
pub struct RuntimeCollector;

/// Garbage collector and allocator gauges that are always zero.
const ZERO_GAUGES: [(&str, &str); 17] = [
    ("go_gc_duration_seconds_count", "Always 0: there is no garbage collector"),
    ("go_gc_duration_seconds_sum", "Always 0: there is no garbage collector"),
    ("go_gc_gogc_percent", "Always 0: there is no garbage collector"),
    ("go_memstats_buck_hash_sys_bytes", "Always 0: there is no allocation profile"),
    ("go_memstats_gc_sys_bytes", "Always 0: there is no garbage collector"),
    ("go_memstats_heap_idle_bytes", "Always 0: the allocator releases idle memory"),
    ("go_memstats_heap_objects", "Always 0: heap objects are not counted"),
    ("go_memstats_heap_released_bytes", "Always 0: released memory is not counted"),
    ("go_memstats_last_gc_time_seconds", "Always 0: there is no garbage collector"),
    ("go_memstats_mcache_inuse_bytes", "Always 0: there is no Go runtime"),
    ("go_memstats_mcache_sys_bytes", "Always 0: there is no Go runtime"),
    ("go_memstats_mspan_inuse_bytes", "Always 0: there is no Go runtime"),
    ("go_memstats_mspan_sys_bytes", "Always 0: there is no Go runtime"),
    ("go_memstats_next_gc_bytes", "Always 0: there is no garbage collector"),
    ("go_memstats_other_sys_bytes", "Always 0: there is no Go runtime"),
    ("go_memstats_stack_inuse_bytes", "Always 0: stacks are counted with the heap"),
    ("go_memstats_stack_sys_bytes", "Always 0: stacks are counted with the heap"),
];

/// Allocator counters that are always zero.
const ZERO_COUNTERS: [(&str, &str); 3] = [
    ("go_memstats_alloc_bytes", "Always 0: allocated bytes are not counted"),
    ("go_memstats_frees", "Always 0: frees are not counted"),
    ("go_memstats_mallocs", "Always 0: allocations are not counted"),
];

/// Values from `/proc/self/status`. Missing ones are zero.
#[derive(Debug, Default, PartialEq)]
struct ProcessStatus {
    threads: u64,
    /// Anonymous memory, including swap.
    bytes: u64,
}

impl ProcessStatus {
    fn parse(status: &str) -> Self {
        let number = |name: &str| {
            let rest = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            rest.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok())
                .unwrap_or_default()
        };
        Self { threads: number("Threads"), bytes: (number("RssAnon") + number("VmSwap")) * 1024 }
    }
}

fn gauge(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: f64,
) -> Result<(), Error> {
    ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)
}

impl Collector for RuntimeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let status =
            ProcessStatus::parse(&fs::read_to_string("/proc/self/status").unwrap_or_default());
        let tasks = TASKS.get().map_or_else(TaskStats::default, |count| count());
        let bytes = status.bytes as f64;
        for (name, help, value) in [
            ("go_goroutines", "Number of live async tasks", tasks.alive as f64),
            ("go_threads", "Number of OS threads", status.threads as f64),
            (
                "go_sched_gomaxprocs_threads",
                "Number of worker threads that run tasks",
                tasks.workers as f64,
            ),
            ("go_memstats_alloc_bytes", "Anonymous memory of the process in bytes", bytes),
            ("go_memstats_heap_alloc_bytes", "Anonymous memory of the process in bytes", bytes),
            ("go_memstats_heap_inuse_bytes", "Anonymous memory of the process in bytes", bytes),
            ("go_memstats_heap_sys_bytes", "Anonymous memory of the process in bytes", bytes),
            ("go_memstats_sys_bytes", "Anonymous memory of the process in bytes", bytes),
            // Go reports `i64::MAX` if there is no limit.
            ("go_gc_gomemlimit_bytes", "Heap limit: always unlimited", i64::MAX as f64),
        ] {
            gauge(&mut encoder, name, help, value)?;
        }
        for (name, help) in ZERO_GAUGES {
            gauge(&mut encoder, name, help, 0.0)?;
        }
        for (name, help) in ZERO_COUNTERS {
            ConstCounter::new(0_u64).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        let help = "Always 0: there is no garbage collector";
        let mut pauses =
            encoder.encode_descriptor("go_gc_duration_seconds", help, None, MetricType::Gauge)?;
        for quantile in ["0", "0.25", "0.5", "0.75", "1"] {
            ConstGauge::new(0_i64).encode(pauses.encode_family(&[("quantile", quantile)])?)?;
        }
        let mut version = encoder.encode_descriptor(
            "go_info",
            "Placeholder: there is no Go runtime",
            None,
            MetricType::Gauge,
        )?;
        ConstGauge::new(1_i64).encode(version.encode_family(&[("version", GO_VERSION)])?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn memory_usage_excludes_file_backed_pages() {
        let status = "Name:\ta\n\
                      VmRSS:\t  900 kB\n\
                      RssAnon:\t     300 kB\n\
                      RssFile:\t 600 kB\n\
                      VmSwap:\t  20 kB\n\
                      Threads:\t7\n";
        assert_eq!(ProcessStatus::parse(status), ProcessStatus { threads: 7, bytes: 320 * 1024 });
        assert_eq!(ProcessStatus::parse(""), ProcessStatus::default());
    }

    #[test]
    fn task_metrics_come_from_the_registered_callback() {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(RuntimeCollector));
        set_task_stats_source(|| TaskStats { alive: 12, workers: 3 });
        let output = crate::encode_registry(&registry).unwrap();
        for line in ["go_goroutines 12", "go_sched_gomaxprocs_threads 3"] {
            assert!(
                output
                    .lines()
                    .any(|reported| reported.strip_suffix(".0").unwrap_or(reported) == line),
                "{line} is not in\n{output}"
            );
        }
    }
}

//! `/metrics/cadvisor`: cgroup usage under cAdvisor's metric names. Metrics that Kontiki does not measure are omitted.
//!
//! As in cAdvisor, the cgroup `/` represents the node, and a series with an empty `container` label represents the whole pod.
//! Exclude both when summing over containers.

use k8s_openapi::api::core::v1::Pod;

use super::{
    PodStats, Stats,
    container_details::detail_metrics,
    exposition::{Metric, number, seconds, write},
    gather,
};
use crate::{
    Options,
    pods::{Pods, config, model},
    runtime::{Container, Pressure, Traffic, Usage},
};

/// Renders `/metrics/cadvisor`.
pub async fn cadvisor(options: &Options, pods: &Pods) -> String {
    let stats = gather(options, pods).await;
    let mut metrics = used(&stats);
    metrics.extend(limits(&stats));
    metrics.extend(traffic(&stats));
    metrics.extend(detail_metrics(options, &stats).await);
    let mut cores = Metric::new("machine_cpu_cores", "gauge", "Number of logical CPU cores.");
    cores.add(&[], number(options.capacity.cpu_millis) / 1000.0);
    let mut memory = Metric::new("machine_memory_bytes", "gauge", "Amount of memory installed on the machine.");
    memory.add(&[], number(stats.memory_bytes));
    metrics.extend([cores, memory]);
    metrics.retain(|metric| !metric.is_empty());
    write(&metrics, None)
}

/// The metric labels of a cgroup.
pub(super) type Labels = Vec<(&'static str, String)>;

pub(super) fn labels(pod: Option<&Pod>, container: Option<&Container>) -> Labels {
    let id = match (pod, container) {
        (None, _) => "/".to_owned(),
        (Some(pod), None) => format!("/{}", config::cgroup(pod)),
        (Some(pod), Some(container)) => format!("/{}/{}", config::cgroup(pod), container.id),
    };
    let of_pod = |part: fn(&Pod) -> &str| pod.map(part).unwrap_or_default().to_owned();
    let of_container = |part: fn(&Container) -> &String| container.map(part).cloned().unwrap_or_default();
    vec![
        ("container", of_container(|container| &container.name)),
        ("id", id),
        ("image", of_container(|container| &container.image)),
        ("name", of_container(|container| &container.id)),
        ("namespace", of_pod(model::namespace)),
        ("pod", of_pod(model::name)),
    ]
}

pub(super) fn add(metric: &mut Metric, labels: &Labels, more: &[(&str, &str)], value: f64) {
    let labels: Vec<_> = labels.iter().map(|(name, value)| (*name, value.as_str())).chain(more.iter().copied()).collect();
    metric.add(&labels, value);
}

/// The default CFS period, in microseconds.
const CPU_PERIOD: u64 = 100_000;

/// Extracts one metric value from a cgroup's usage, if available.
type Part = fn(&Usage) -> Option<f64>;

fn waited(pressure: Option<Pressure>, all: bool) -> Option<f64> {
    pressure.map(|pressure| seconds((if all { pressure.full } else { pressure.some }).microseconds * 1000))
}

/// Name, type, help text and value of each metric.
const PARTS: [(&str, &str, &str, Part); 27] = [
    ("cpu_usage_seconds_total", "counter", "Cumulative cpu time consumed in seconds.", |usage| {
        Some(seconds(usage.cpu_nanoseconds))
    }),
    ("cpu_user_seconds_total", "counter", "Cumulative user cpu time consumed in seconds.", |usage| {
        Some(seconds(usage.cpu_parts.0))
    }),
    ("cpu_system_seconds_total", "counter", "Cumulative system cpu time consumed in seconds.", |usage| {
        Some(seconds(usage.cpu_parts.1))
    }),
    ("cpu_cfs_periods_total", "counter", "Number of elapsed enforcement period intervals.", |usage| {
        Some(number(usage.throttling.periods))
    }),
    ("cpu_cfs_throttled_periods_total", "counter", "Number of throttled period intervals.", |usage| {
        Some(number(usage.throttling.throttled))
    }),
    ("cpu_cfs_throttled_seconds_total", "counter", "Total time duration the container has been throttled.", |usage| {
        Some(seconds(usage.throttling.nanoseconds))
    }),
    ("memory_working_set_bytes", "gauge", "Current working set in bytes.", |usage| Some(number(usage.memory_working_set))),
    ("memory_usage_bytes", "gauge", "Current memory usage in bytes, including all memory.", |usage| {
        Some(number(usage.memory_usage))
    }),
    ("memory_max_usage_bytes", "gauge", "Maximum memory usage recorded in bytes", |usage| usage.memory_peak.map(number)),
    ("memory_rss", "gauge", "Size of RSS in bytes.", |usage| Some(number(usage.memory_rss))),
    ("memory_cache", "gauge", "Number of bytes of page cache memory.", |usage| Some(number(usage.memory_cache))),
    ("memory_mapped_file", "gauge", "Size of memory mapped files in bytes.", |usage| Some(number(usage.memory_mapped))),
    ("memory_swap", "gauge", "Container swap usage in bytes.", |usage| Some(number(usage.memory_swap))),
    ("memory_failcnt", "counter", "Number of times that memory usage hit the limit", |usage| Some(number(usage.limit_hits))),
    ("oom_events_total", "counter", "Count of out of memory events observed for the container", |usage| {
        Some(number(usage.oom_kills))
    }),
    ("fs_reads_bytes_total", "counter", "Cumulative count of bytes read", |usage| Some(number(usage.read.bytes))),
    ("fs_reads_total", "counter", "Cumulative count of reads completed", |usage| Some(number(usage.read.operations))),
    ("fs_writes_bytes_total", "counter", "Cumulative count of bytes written", |usage| Some(number(usage.written.bytes))),
    ("fs_writes_total", "counter", "Cumulative count of writes completed", |usage| Some(number(usage.written.operations))),
    ("threads", "gauge", "Number of threads running inside the container", |usage| Some(number(usage.processes))),
    ("threads_max", "gauge", "Maximum number of threads in the container, 0 if unlimited", |usage| {
        Some(number(usage.processes_max.unwrap_or(0)))
    }),
    ("pressure_cpu_stalled_seconds_total", "counter", "Time in which all tasks waited for CPU.", |usage| {
        waited(usage.pressures.cpu, true)
    }),
    ("pressure_cpu_waiting_seconds_total", "counter", "Time in which some task waited for CPU.", |usage| {
        waited(usage.pressures.cpu, false)
    }),
    ("pressure_memory_stalled_seconds_total", "counter", "Time in which all tasks waited for memory.", |usage| {
        waited(usage.pressures.memory, true)
    }),
    ("pressure_memory_waiting_seconds_total", "counter", "Time in which some task waited for memory.", |usage| {
        waited(usage.pressures.memory, false)
    }),
    ("pressure_io_stalled_seconds_total", "counter", "Time in which all tasks waited for I/O.", |usage| {
        waited(usage.pressures.io, true)
    }),
    ("pressure_io_waiting_seconds_total", "counter", "Time in which some task waited for I/O.", |usage| {
        waited(usage.pressures.io, false)
    }),
];

fn used(all_stats: &Stats) -> Vec<Metric> {
    let mut groups = vec![(labels(None, None), &all_stats.node.node)];
    for one in &all_stats.pods {
        groups.push((labels(Some(&one.pod), None), &one.sandbox.usage));
        groups.extend(one.containers.iter().map(|(container, stats)| (labels(Some(&one.pod), Some(container)), &stats.usage)));
    }
    let metric = |(name, kind, help, part): (&str, &'static str, &'static str, Part)| {
        let mut metric = Metric::new(format!("container_{name}"), kind, help);
        // There is no per-CPU breakdown.
        let more: &[(&str, &str)] = if name == "cpu_usage_seconds_total" { &[("cpu", "total")] } else { &[] };
        for (labels, usage) in &groups {
            if let Some(value) = part(usage) {
                add(&mut metric, labels, more, value);
            }
        }
        metric
    };
    let mut failures =
        Metric::new("container_memory_failures_total", "counter", "Cumulative count of memory allocation failures.");
    for (labels, usage) in &groups {
        let (all, major) = usage.page_faults;
        for (kind, count) in [("pgfault", all), ("pgmajfault", major)] {
            add(&mut failures, labels, &[("failure_type", kind), ("scope", "container")], number(count));
        }
    }
    PARTS.into_iter().map(metric).chain([failures]).collect()
}

/// Metrics for containers' limits, start times and writable layer usage.
fn limits(all_stats: &Stats) -> [Metric; 9] {
    let mut memory = Metric::new("container_spec_memory_limit_bytes", "gauge", "Memory limit for the container.");
    let mut swap = Metric::new("container_spec_memory_swap_limit_bytes", "gauge", "Memory swap limit for the container.");
    let mut reserved =
        Metric::new("container_spec_memory_reservation_limit_bytes", "gauge", "Memory reservation for the container.");
    let mut quota = Metric::new("container_spec_cpu_quota", "gauge", "CPU quota of the container.");
    let mut period = Metric::new("container_spec_cpu_period", "gauge", "CPU period of the container.");
    let mut start =
        Metric::new("container_start_time_seconds", "gauge", "Start time of the container since unix epoch in seconds.");
    let mut shares = Metric::new("container_spec_cpu_shares", "gauge", "CPU share of the container.");
    let mut seen = Metric::new("container_last_seen", "gauge", "Last time a container was seen by the exporter");
    let mut written = Metric::new(
        "container_fs_usage_bytes",
        "gauge",
        "Number of bytes that are consumed by the container on this filesystem.",
    );
    for PodStats { pod, containers, .. } in &all_stats.pods {
        for (container, stats) in containers {
            let labels = labels(Some(pod), Some(container));
            add(&mut start, &labels, &[], seconds(u64::try_from(container.started_at).unwrap_or(0)));
            add(&mut written, &labels, &[], number(stats.written_bytes));
            add(&mut seen, &labels, &[], number(u64::try_from(all_stats.at.as_second()).unwrap_or(0)));
            // The kernel's value, rounded to whole pages.
            add(&mut memory, &labels, &[], number(stats.usage.memory_limit.unwrap_or(0)));
            add(&mut swap, &labels, &[], number(stats.usage.swap_limit.unwrap_or(0)));
            add(&mut reserved, &labels, &[], 0.0);
            let Some(spec) = model::container(pod, &container.name) else { continue };
            let resources = config::resources(pod, spec.resources.as_ref(), all_stats.memory_bytes);
            let positive = |value: Option<i64>| number(value.and_then(|value| u64::try_from(value).ok()).unwrap_or(0));
            add(&mut shares, &labels, &[], number(resources.cpu_shares.unwrap_or(0)));
            if resources.cpu_quota.is_some() {
                add(&mut quota, &labels, &[], positive(resources.cpu_quota));
            }
            add(&mut period, &labels, &[], number(resources.cpu_period.unwrap_or(CPU_PERIOD)));
        }
    }
    [memory, swap, reserved, quota, period, shares, start, seen, written]
}

/// Network metrics of pods.
fn traffic(stats: &Stats) -> Vec<Metric> {
    type Part = fn(&Traffic) -> u64;
    let parts: [(&str, Part); 4] = [
        ("bytes", |traffic| traffic.bytes),
        ("packets", |traffic| traffic.packets),
        ("errors", |traffic| traffic.errors),
        ("packets_dropped", |traffic| traffic.dropped),
    ];
    let mut metrics = Vec::new();
    for (name, part) in parts {
        for is_sent in [false, true] {
            let way = if is_sent { "transmit" } else { "receive" };
            let mut metric = Metric::new(
                format!("container_network_{way}_{name}_total"),
                "counter",
                "Cumulative count on the pod's interface",
            );
            for one in &stats.pods {
                let Some(network) = &one.sandbox.network else { continue };
                let traffic = if is_sent { &network.sent } else { &network.received };
                add(&mut metric, &labels(Some(&one.pod), None), &[("interface", "eth0")], number(part(traffic)));
            }
            metrics.push(metric);
        }
    }
    metrics
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn id_label_is_the_cgroup_path() {
        let id = |resources: serde_json::Value| {
            let spec = json!({"containers": [{"name": "a", "resources": resources}]});
            let pod = serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap();
            labels(Some(&pod), None).into_iter().find(|(name, _)| *name == "id").unwrap().1
        };
        assert_eq!(id(json!({})), "/kubepods/besteffort/podu");
        assert_eq!(id(json!({"requests": {"cpu": "1"}})), "/kubepods/burstable/podu");
    }
}

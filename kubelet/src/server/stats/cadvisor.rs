//! `/metrics/cadvisor`: cgroup usage under cAdvisor's metric names. Metrics that Kontiki does not
//! measure are omitted.
//!
//! As in cAdvisor, the cgroup `/` represents the node, and a series with an empty `container` label
//! represents a pod or a parent of pods. Exclude them when summing over containers.

use k8s_openapi::api::core::v1::Pod;

use super::{
    Stats, cadvisor_io,
    exposition::{Metric, seconds, to_f64, write},
    gather,
};
use crate::{
    Options,
    cgroups::swap_space,
    images,
    node::object::node_info,
    pods::{Pods, config, model},
    runtime::{CgroupDetails, Container, Pressure, Usage},
};

/// The metric labels of a cgroup.
pub(super) type Labels = Vec<(&'static str, String)>;

/// The node, a QoS class, a pod or a container.
pub(super) struct Cgroup {
    pub labels: Labels,
    pub details: CgroupDetails,
    /// Usage of the image file system; only for the node and for containers.
    pub fs_usage_bytes: Option<u64>,
}

/// Renders `/metrics/cadvisor`.
pub async fn cadvisor(options: &Options, pods: &Pods) -> String {
    let stats = gather(options, pods).await;
    let cgroups = cgroups(options, &stats).await;
    let mut metrics = usage_metrics(&cgroups);
    metrics.extend(gauges(&cgroups, stats.collected_at));
    metrics.extend(cadvisor_io::disks(&cgroups));
    metrics.extend(cadvisor_io::file_systems(&stats, &cgroups));
    metrics.extend(cadvisor_io::interfaces(&stats, options.cgroups.driver()));
    metrics.extend(machine(options));
    metrics.retain(|metric| !metric.is_empty());
    write(&metrics, None)
}

async fn cgroups(options: &Options, stats: &Stats) -> Vec<Cgroup> {
    let mut cgroups = Vec::new();
    let file_system = stats.node.file_system;
    for name in [""].into_iter().chain(config::QOS_CGROUPS) {
        let Ok(details) = options.cgroups.cgroup_details(name).await else { continue };
        let fs_usage_bytes = name
            .is_empty()
            .then_some(file_system.capacity_bytes.saturating_sub(file_system.available_bytes));
        cgroups.push(Cgroup {
            labels: labels(&details.path, None, [""; 3]),
            details,
            fs_usage_bytes,
        });
    }
    for pod_stats in &stats.pods {
        let Ok(details) = options.cgroups.cgroup_details(&config::cgroup(&pod_stats.pod)).await
        else {
            continue;
        };
        let parent = details.path.clone();
        let details = CgroupDetails { started_at: pod_stats.started_at, ..details };
        cgroups.push(Cgroup {
            labels: labels(&parent, Some(&pod_stats.pod), [""; 3]),
            details,
            fs_usage_bytes: None,
        });
        for (container, stats) in &pod_stats.containers {
            // A container in a virtual machine has no cgroup on the node, but its runtime reports
            // its usage.
            let details = options.cgroups.container_details(&container.id).await;
            let details = details.unwrap_or_else(|_| CgroupDetails {
                path: format!("{parent}/{}", container.id),
                ..CgroupDetails::default()
            });
            cgroups.push(Cgroup {
                labels: labels(
                    &details.path,
                    Some(&pod_stats.pod),
                    [&container.name, &image(&pod_stats.pod, container), &container.id],
                ),
                details: CgroupDetails {
                    usage: stats.usage,
                    started_at: container.started_at,
                    ..details
                },
                fs_usage_bytes: Some(stats.writable_layer_bytes),
            });
        }
    }
    cgroups
}

/// The image's normalized name, such as `docker.io/library/nginx:1.21`. The runtime may know only
/// its ID.
fn image(pod: &Pod, container: &Container) -> String {
    let name = model::container(pod, &container.name)
        .and_then(|spec| images::name::parse(spec.image.as_deref()?).ok());
    name.map_or_else(|| container.image.clone(), |name| name.whole())
}

pub(super) fn labels(path: &str, pod: Option<&Pod>, [container, image, name]: [&str; 3]) -> Labels {
    let pod_label = |extract: fn(&Pod) -> &str| pod.map(extract).unwrap_or_default().to_owned();
    vec![
        ("container", container.to_owned()),
        ("id", format!("/{path}")),
        ("image", image.to_owned()),
        ("name", name.to_owned()),
        ("namespace", pod_label(model::namespace)),
        ("pod", pod_label(model::name)),
    ]
}

pub(super) fn add(metric: &mut Metric, labels: &Labels, extra_labels: &[(&str, &str)], value: f64) {
    let mut labels: Vec<_> = labels
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .chain(extra_labels.iter().copied())
        .collect();
    labels.sort_unstable();
    metric.add(&labels, value);
}

/// Extracts one metric value from a cgroup's usage, if available.
type Extractor = fn(&Usage) -> Option<f64>;

fn stall_seconds(pressure: Option<Pressure>, is_full: bool) -> Option<f64> {
    pressure.map(|pressure| {
        seconds((if is_full { pressure.full } else { pressure.some }).microseconds * 1000)
    })
}

/// Name, type, help text and value of each metric.
const USAGE_METRICS: [(&str, &str, &str, Extractor); 23] = [
    ("cpu_usage_seconds_total", "counter", "Cumulative cpu time consumed in seconds.", |usage| {
        Some(seconds(usage.cpu_nanoseconds))
    }),
    (
        "cpu_user_seconds_total",
        "counter",
        "Cumulative user cpu time consumed in seconds.",
        |usage| Some(seconds(usage.cpu_user_nanoseconds)),
    ),
    (
        "cpu_system_seconds_total",
        "counter",
        "Cumulative system cpu time consumed in seconds.",
        |usage| Some(seconds(usage.cpu_system_nanoseconds)),
    ),
    (
        "cpu_cfs_periods_total",
        "counter",
        "Number of elapsed enforcement period intervals.",
        |usage| Some(to_f64(usage.throttling.periods)),
    ),
    (
        "cpu_cfs_throttled_periods_total",
        "counter",
        "Number of throttled period intervals.",
        |usage| Some(to_f64(usage.throttling.throttled)),
    ),
    (
        "cpu_cfs_throttled_seconds_total",
        "counter",
        "Total time duration the container has been throttled.",
        |usage| Some(seconds(usage.throttling.nanoseconds)),
    ),
    ("memory_working_set_bytes", "gauge", "Current working set in bytes.", |usage| {
        Some(to_f64(usage.memory_working_set))
    }),
    (
        "memory_usage_bytes",
        "gauge",
        "Current memory usage in bytes, including all memory.",
        |usage| Some(to_f64(usage.memory_usage)),
    ),
    ("memory_max_usage_bytes", "gauge", "Maximum memory usage recorded in bytes", |usage| {
        usage.memory_peak.map(to_f64)
    }),
    ("memory_rss", "gauge", "Size of RSS in bytes.", |usage| Some(to_f64(usage.memory_rss))),
    ("memory_cache", "gauge", "Number of bytes of page cache memory.", |usage| {
        Some(to_f64(usage.memory_cache))
    }),
    ("memory_mapped_file", "gauge", "Size of memory mapped files in bytes.", |usage| {
        Some(to_f64(usage.memory_mapped))
    }),
    ("memory_swap", "gauge", "Container swap usage in bytes.", |usage| {
        Some(to_f64(usage.memory_swap))
    }),
    ("memory_failcnt", "counter", "Number of times that memory usage hit the limit", |usage| {
        Some(to_f64(usage.memory_limit_hits))
    }),
    (
        "oom_events_total",
        "counter",
        "Count of out of memory events observed for the container",
        |usage| Some(to_f64(usage.oom_kills)),
    ),
    ("threads", "gauge", "Number of threads running inside the container", |usage| {
        Some(to_f64(usage.processes))
    }),
    (
        "threads_max",
        "gauge",
        "Maximum number of threads in the container, 0 if unlimited",
        |usage| Some(to_f64(usage.processes_max.unwrap_or(0))),
    ),
    (
        "pressure_cpu_stalled_seconds_total",
        "counter",
        "Time in which all tasks waited for CPU.",
        |usage| stall_seconds(usage.pressures.cpu, true),
    ),
    (
        "pressure_cpu_waiting_seconds_total",
        "counter",
        "Time in which some task waited for CPU.",
        |usage| stall_seconds(usage.pressures.cpu, false),
    ),
    (
        "pressure_memory_stalled_seconds_total",
        "counter",
        "Time in which all tasks waited for memory.",
        |usage| stall_seconds(usage.pressures.memory, true),
    ),
    (
        "pressure_memory_waiting_seconds_total",
        "counter",
        "Time in which some task waited for memory.",
        |usage| stall_seconds(usage.pressures.memory, false),
    ),
    (
        "pressure_io_stalled_seconds_total",
        "counter",
        "Time in which all tasks waited for I/O.",
        |usage| stall_seconds(usage.pressures.io, true),
    ),
    (
        "pressure_io_waiting_seconds_total",
        "counter",
        "Time in which some task waited for I/O.",
        |usage| stall_seconds(usage.pressures.io, false),
    ),
];

fn usage_metrics(cgroups: &[Cgroup]) -> Vec<Metric> {
    let metric = |(name, kind, help, extract): (&str, &'static str, &'static str, Extractor)| {
        let mut metric = Metric::new(format!("container_{name}"), kind, help);
        // There is no per-CPU breakdown.
        let extra_labels: &[(&str, &str)] =
            if name == "cpu_usage_seconds_total" { &[("cpu", "total")] } else { &[] };
        for Cgroup { labels, details, .. } in cgroups {
            // Without a quota, a dashboard's ratio of throttled periods would be 0/0.
            if let Some(value) = extract(&details.usage)
                .filter(|_| details.cpu_quota.is_some() || !name.starts_with("cpu_cfs_"))
            {
                add(&mut metric, labels, extra_labels, value);
            }
        }
        metric
    };
    let mut failures = Metric::new(
        "container_memory_failures_total",
        "counter",
        "Cumulative count of memory allocation failures.",
    );
    for Cgroup { labels, details, .. } in cgroups {
        let total = details.usage.page_faults;
        let major = details.usage.major_page_faults;
        for (kind, count) in [("pgfault", total), ("pgmajfault", major)] {
            for scope in ["container", "hierarchy"] {
                add(
                    &mut failures,
                    labels,
                    &[("failure_type", kind), ("scope", scope)],
                    to_f64(count),
                );
            }
        }
    }
    USAGE_METRICS.into_iter().map(metric).chain([failures]).collect()
}

/// Limits, processes and times.
fn gauges(cgroups: &[Cgroup], now: jiff::Timestamp) -> Vec<Metric> {
    let gauge = |name: &str, help: &'static str, value: &dyn Fn(&CgroupDetails) -> Option<u64>| {
        let mut metric = Metric::new(format!("container_{name}"), "gauge", help);
        let extra_labels: &[(&str, &str)] =
            if name == "ulimits_soft" { &[("ulimit", "max_open_files")] } else { &[] };
        for cgroup in cgroups {
            if let Some(value) = value(&cgroup.details) {
                add(&mut metric, &cgroup.labels, extra_labels, to_f64(value));
            }
        }
        metric
    };
    vec![
        gauge("spec_memory_limit_bytes", "Memory limit, 0 if unlimited.", &|cgroup| {
            cgroup.usage.memory_limit.or(Some(0))
        }),
        gauge("spec_memory_swap_limit_bytes", "Swap limit, 0 if unlimited.", &|cgroup| {
            cgroup.usage.swap_limit.or(Some(0))
        }),
        gauge(
            "spec_memory_reservation_limit_bytes",
            "Memory reservation for the container.",
            &|_| Some(0),
        ),
        gauge("spec_cpu_quota", "CPU quota of the container.", &|cgroup| cgroup.cpu_quota),
        gauge("spec_cpu_period", "CPU period of the container.", &|cgroup| cgroup.cpu_period),
        gauge("spec_cpu_shares", "CPU share of the container.", &|cgroup| cgroup.cpu_shares),
        gauge("start_time_seconds", "Start time since the epoch.", &|cgroup| {
            (cgroup.started_at / 1_000_000_000).try_into().ok()
        }),
        gauge("last_seen", "Last time a container was seen by the exporter", &|_| {
            now.as_second().try_into().ok()
        }),
        gauge("processes", "Number of processes running inside the container.", &|cgroup| {
            Some(cgroup.processes)
        }),
        gauge("file_descriptors", "Number of files that the container has open.", &|cgroup| {
            Some(cgroup.open_files)
        }),
        gauge("sockets", "Number of sockets that the container has open.", &|cgroup| {
            Some(cgroup.sockets)
        }),
        gauge("ulimits_soft", "Soft ulimit of the container's root process.", &|cgroup| {
            cgroup.open_files_max
        }),
    ]
}

fn machine(options: &Options) -> [Metric; 3] {
    let info = node_info(options);
    let labels =
        [("boot_id", "bootID"), ("machine_id", "machineID"), ("system_uuid", "systemUUID")];
    let labels = labels.map(|(label, field)| (label, info[field].as_str().unwrap_or_default()));
    let gauge = |name: &'static str, help: &'static str, value: f64| {
        let mut metric = Metric::new(name, "gauge", help);
        metric.add(&labels, value);
        metric
    };
    [
        gauge(
            "machine_cpu_cores",
            "Number of logical CPU cores.",
            to_f64(options.capacity.cpu_millis) / 1000.0,
        ),
        gauge(
            "machine_memory_bytes",
            "Amount of memory installed on the machine.",
            to_f64(options.capacity.memory_bytes),
        ),
        gauge("machine_swap_bytes", "Amount of swap space on the machine.", to_f64(swap_space())),
    ]
}

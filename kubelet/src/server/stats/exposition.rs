//! Renders stats as Prometheus metrics for `/metrics/resource`, which metrics-server reads, and for
//! the kubelet's `/metrics`.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use kontiki_api::version;
use rustls::sign::CertifiedKey;

use super::{Stats, gather};
use crate::{
    Options,
    pods::{Pods, counters::CounterKey, model},
    runtime::FileSystem,
    volumes::plugin_name,
};

/// One metric with its samples.
pub(super) struct Metric {
    name: Cow<'static, str>,
    kind: &'static str,
    help: &'static str,
    /// Formatted label set and value.
    samples: Vec<(String, f64)>,
}

impl Metric {
    pub(super) fn new(
        name: impl Into<Cow<'static, str>>,
        kind: &'static str,
        help: &'static str,
    ) -> Self {
        Self { name: name.into(), kind, help, samples: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.samples.is_empty()
    }

    pub(super) fn add(&mut self, labels: &[(&str, &str)], value: f64) {
        let labels: Vec<_> =
            labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        self.samples.push((
            if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) },
            value,
        ));
    }
}

pub(super) fn write(metrics: &[Metric], timestamp_ms: Option<i64>) -> String {
    let mut text = String::new();
    for metric in metrics {
        // Writing to a String cannot fail.
        let _ = writeln!(
            text,
            "# HELP {} {}\n# TYPE {} {}",
            metric.name, metric.help, metric.name, metric.kind
        );
        for (labels, value) in &metric.samples {
            let at = timestamp_ms.map(|at| format!(" {at}")).unwrap_or_default();
            let _ = writeln!(text, "{}{labels} {value}{at}", metric.name);
        }
    }
    text
}

#[allow(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
pub(super) fn to_f64(value: u64) -> f64 {
    value as f64
}

pub(super) fn seconds(nanoseconds: u64) -> f64 {
    to_f64(nanoseconds) / 1e9
}

/// Renders `/metrics/resource` for metrics-server.
pub async fn render_resource_metrics(options: &Options, pods: &Pods) -> String {
    let stats = gather(options, pods).await;
    write(&resource_metrics(&stats), Some(stats.collected_at.as_millisecond()))
}

fn resource_metrics(all_stats: &Stats) -> Vec<Metric> {
    let counter = |name, help| Metric::new(name, "counter", help);
    let gauge = |name, help| Metric::new(name, "gauge", help);
    let mut container_cpu = counter(
        "container_cpu_usage_seconds_total",
        "[STABLE] Cumulative cpu time consumed by the container in core-seconds",
    );
    let mut container_memory = gauge(
        "container_memory_working_set_bytes",
        "[STABLE] Current working set of the container in bytes",
    );
    let mut container_start = gauge(
        "container_start_time_seconds",
        "[STABLE] Start time of the container since unix epoch in seconds",
    );
    let mut node_cpu = counter(
        "node_cpu_usage_seconds_total",
        "[STABLE] Cumulative cpu time consumed by the node in core-seconds",
    );
    let mut node_memory =
        gauge("node_memory_working_set_bytes", "[STABLE] Current working set of the node in bytes");
    let mut pod_cpu = counter(
        "pod_cpu_usage_seconds_total",
        "[STABLE] Cumulative cpu time consumed by the pod in core-seconds",
    );
    let mut pod_memory =
        gauge("pod_memory_working_set_bytes", "[STABLE] Current working set of the pod in bytes");
    let mut container_swap = gauge(
        "container_swap_usage_bytes",
        "[ALPHA] Current amount of the container swap usage in bytes",
    );
    let mut node_swap =
        gauge("node_swap_usage_bytes", "[ALPHA] Current swap usage of the node in bytes");
    let mut pod_swap =
        gauge("pod_swap_usage_bytes", "[ALPHA] Current amount of the pod swap usage in bytes");
    let mut failed = gauge(
        "resource_scrape_error",
        "[STABLE] 1 if there was an error while getting container metrics, 0 otherwise",
    );
    for pod_stats in &all_stats.pods {
        let pod =
            [("namespace", model::namespace(&pod_stats.pod)), ("pod", model::name(&pod_stats.pod))];
        for (container, stats) in &pod_stats.containers {
            let labels = [("container", container.name.as_str()), pod[0], pod[1]];
            container_cpu.add(&labels, seconds(stats.usage.cpu_nanoseconds));
            container_memory.add(&labels, to_f64(stats.usage.memory_working_set));
            container_swap.add(&labels, to_f64(stats.usage.memory_swap));
            container_start.add(&labels, seconds(u64::try_from(container.started_at).unwrap_or(0)));
        }
        pod_cpu.add(&pod, seconds(pod_stats.sandbox.usage.cpu_nanoseconds));
        pod_memory.add(&pod, to_f64(pod_stats.sandbox.usage.memory_working_set));
        pod_swap.add(&pod, to_f64(pod_stats.sandbox.usage.memory_swap));
    }
    node_cpu.add(&[], seconds(all_stats.node.node.cpu_nanoseconds));
    node_memory.add(&[], to_f64(all_stats.node.node.memory_working_set));
    node_swap.add(&[], to_f64(all_stats.node.node.memory_swap));
    failed.add(&[], 0.0);
    let containers = [container_cpu, container_memory, container_swap, container_start];
    containers
        .into_iter()
        .chain([node_cpu, node_memory, node_swap, pod_cpu, pod_memory, pod_swap, failed])
        .collect()
}

/// Renders the kubelet's own metrics for `/metrics`.
pub async fn render_kubelet_metrics(options: &Options, pods: &Pods) -> String {
    let stats = gather(options, pods).await;
    let mut name = Metric::new(
        "kubelet_node_name",
        "gauge",
        "[ALPHA] The node's name. The count is always 1.",
    );
    name.add(&[("node", &options.node_name)], 1.0);
    let mut running = Metric::new(
        "kubelet_running_pods",
        "gauge",
        "[BETA] Number of pods that have a running pod sandbox",
    );
    running.add(&[], to_f64(stats.pods.len() as u64));
    let mut containers = Metric::new(
        "kubelet_running_containers",
        "gauge",
        "[ALPHA] Number of containers currently running",
    );
    let count: usize = stats.pods.iter().map(|pod_stats| pod_stats.containers.len()).sum();
    containers.add(&[("container_state", "running")], to_f64(count as u64));
    let mut build = Metric::new(
        "kubernetes_build_info",
        "gauge",
        "[ALPHA] Always 1, labeled with the node's Kubernetes version",
    );
    let labels = [
        ("compiler", "rustc"),
        ("git_version", version::GIT_VERSION),
        ("major", version::MAJOR),
        ("minor", version::MINOR),
    ];
    build.add(&labels, 1.0);
    let mut metrics = vec![name, running, containers, build, total_volumes(&pods.list(), &stats)];
    metrics.extend(
        ["client", "server"]
            .into_iter()
            .filter_map(|role| certificate_ttl(role, &(options.certificate)(), stats.collected_at)),
    );
    metrics.extend(lifecycle_counters(&pods.counters.list()));
    metrics.extend(volumes(&stats));
    write(&metrics, None)
}

/// Volume counts by plugin: desired (all pods) and actual (pods with a ready sandbox).
fn total_volumes(pods: &[Arc<Pod>], stats: &Stats) -> Metric {
    let help = "[ALPHA] Number of volumes in Volume Manager";
    let mut metric = Metric::new("volume_manager_total_volumes", "gauge", help);
    let running_pods =
        stats.pods.iter().map(|pod_stats| &pod_stats.pod).cloned().collect::<Vec<_>>();
    for (state, pods) in
        [("desired_state_of_world", pods), ("actual_state_of_world", &running_pods)]
    {
        let mut counts = BTreeMap::<_, u64>::new();
        for volume in pods.iter().flat_map(|pod| pod.spec.as_ref()?.volumes.as_ref()).flatten() {
            *counts.entry(plugin_name(volume)).or_default() += 1;
        }
        for (plugin, count) in counts {
            metric.add(&[("plugin_name", &plugin), ("state", state)], to_f64(count));
        }
    }
    metric
}

/// The TTL of the node's certificate, which has both roles. The node loses access if it expires
/// before renewal.
fn certificate_ttl(
    role: &str,
    certified_key: &CertifiedKey,
    now: jiff::Timestamp,
) -> Option<Metric> {
    let not_after = x509_parser::parse_x509_certificate(certified_key.end_entity_cert().ok()?)
        .ok()?
        .1
        .validity()
        .not_after
        .timestamp();
    let help = "[ALPHA] Gauge of the TTL (time-to-live) of the Kubelet's certificate, in seconds";
    let mut metric =
        Metric::new(format!("kubelet_certificate_manager_{role}_ttl_seconds"), "gauge", help);
    #[allow(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
    metric.add(&[], (not_after - now.as_second()) as f64);
    Some(metric)
}

/// Counters of started and terminated pods and containers.
fn lifecycle_counters(list: &[(CounterKey, u64)]) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    for (CounterKey { metric, kind, exit_code }, count) in list {
        let name = format!("kubelet_{metric}");
        if metrics.last().is_none_or(|metric| metric.name != name) {
            let help = "[ALPHA] Cumulative number of pods and containers that started, failed to \
                        start or terminated";
            metrics.push(Metric::new(name, "counter", help));
        }
        let code = exit_code.map(|code| code.to_string());
        let mut labels = vec![("container_type", *kind)];
        labels.retain(|(_, kind)| !kind.is_empty());
        labels.extend(code.as_deref().map(|code| ("exit_code", code)));
        metrics
            .iter_mut()
            .last()
            .into_iter()
            .for_each(|metric| metric.add(&labels, to_f64(*count)));
    }
    metrics
}

/// The `kubelet_volume_stats_*` metrics of PVCs, used by dashboards and alerts.
fn volumes(stats: &Stats) -> Vec<Metric> {
    let claims = || {
        stats.pods.iter().flat_map(|pod_stats| {
            pod_stats.claims.iter().map(|claim| (model::namespace(&pod_stats.pod), claim))
        })
    };
    let metric = |name, help, value: fn(&FileSystem) -> u64| {
        let mut metric = Metric::new(name, "gauge", help);
        for (namespace, stats) in claims() {
            metric.add(
                &[("namespace", namespace), ("persistentvolumeclaim", &stats.claim)],
                to_f64(value(&stats.file_system)),
            );
        }
        metric
    };
    let bytes_used =
        |fs_stats: &FileSystem| fs_stats.capacity_bytes.saturating_sub(fs_stats.available_bytes);
    let message = "[ALPHA] Abnormal volume health status. The count is either 1 or 0. 1 indicates \
                 the volume is unhealthy, 0 indicates volume is healthy";
    let mut health = Metric::new("kubelet_volume_stats_health_status_abnormal", "gauge", message);
    for (namespace, stats) in claims() {
        if let Some(is_abnormal) = stats.is_abnormal {
            let labels =
                [("namespace", namespace), ("persistentvolumeclaim", stats.claim.as_str())];
            health.add(&labels, to_f64(u64::from(is_abnormal)));
        }
    }
    vec![
        health,
        metric(
            "kubelet_volume_stats_available_bytes",
            "[ALPHA] Number of available bytes in the volume",
            |fs_stats| fs_stats.available_bytes,
        ),
        metric(
            "kubelet_volume_stats_capacity_bytes",
            "[ALPHA] Capacity in bytes of the volume",
            |fs_stats| fs_stats.capacity_bytes,
        ),
        metric(
            "kubelet_volume_stats_inodes",
            "[ALPHA] Maximum number of inodes in the volume",
            |fs_stats| fs_stats.inodes,
        ),
        metric(
            "kubelet_volume_stats_inodes_free",
            "[ALPHA] Number of free inodes in the volume",
            |fs_stats| fs_stats.inodes_free,
        ),
        metric(
            "kubelet_volume_stats_inodes_used",
            "[ALPHA] Number of used inodes in the volume",
            |fs_stats| fs_stats.inodes.saturating_sub(fs_stats.inodes_free),
        ),
        metric(
            "kubelet_volume_stats_used_bytes",
            "[ALPHA] Number of used bytes in the volume",
            bytes_used,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        runtime::{NodeStats, SandboxStats, Usage},
        server::stats::{ClaimStats, EphemeralUsage, PodStats},
    };

    #[test]
    fn stats_are_rendered_in_prometheus_text_format() {
        let mut pod = Pod::default();
        pod.metadata.name = Some("web".into());
        pod.metadata.namespace = Some("n".into());
        let usage =
            Usage { cpu_nanoseconds: 1_500_000_000, memory_working_set: 4096, ..Usage::default() };
        let stats = Stats {
            node: NodeStats { node: usage, ..NodeStats::default() },
            pods: vec![PodStats {
                pod: Arc::new(pod),
                sandbox_id: String::new(),
                sandbox: SandboxStats { usage, ..SandboxStats::default() },
                containers: Vec::new(),
                started_at: 0,
                claims: vec![ClaimStats {
                    volume: "data".into(),
                    claim: "c".into(),
                    file_system: FileSystem {
                        capacity_bytes: 100,
                        available_bytes: 30,
                        ..FileSystem::default()
                    },
                    is_abnormal: Some(true),
                }],
                ephemeral_usage: EphemeralUsage::default(),
            }],
            memory_bytes: 0,
            node_name: "a".into(),
            collected_at: jiff::Timestamp::UNIX_EPOCH,
        };
        let key = |metric, kind, exit_code| CounterKey { metric, kind, exit_code };
        let counts = [
            (key("started_pods_total", "", None), 3),
            (key("started_containers_total", "container", None), 4),
            (key("terminated_containers_total", "container", Some(139)), 1),
        ];
        let text = write(&lifecycle_counters(&counts), None);
        assert!(text.contains("{container_type=\"container\",exit_code=\"139\"} 1\n"), "{text}");
        assert!(text.contains("\nkubelet_started_pods_total 3\n"), "{text}");
        assert!(
            text.contains("\nkubelet_started_containers_total{container_type=\"container\"} 4\n"),
            "{text}"
        );
        let text = write(&volumes(&stats), None);
        assert!(
            text.contains(
                "kubelet_volume_stats_used_bytes{namespace=\"n\",persistentvolumeclaim=\"c\"} 70\n"
            ),
            "{text}"
        );
        assert!(
            text.contains(
                "health_status_abnormal{namespace=\"n\",persistentvolumeclaim=\"c\"} 1\n"
            ),
            "{text}"
        );
        let text = write(&resource_metrics(&stats), Some(7));
        assert!(
            text.contains("pod_cpu_usage_seconds_total{namespace=\"n\",pod=\"web\"} 1.5 7\n"),
            "{text}"
        );
        assert!(
            text.contains(
                "# TYPE node_memory_working_set_bytes gauge\nnode_memory_working_set_bytes 4096 7\n"
            ),
            "{text}"
        );
    }
}

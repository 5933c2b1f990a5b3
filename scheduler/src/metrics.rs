//! Scheduler metrics, under kube-scheduler's names.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use kontiki_metrics::{doubling_histogram, histogram_family};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeLabelValue},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

/// Labels of attempts.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct AttemptLabels {
    profile: String,
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct QueueLabels {
    queue: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct IncomingLabels {
    event: &'static str,
    queue: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct AttemptCountLabels {
    attempts: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PluginLabels {
    plugin: &'static str,
    profile: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ExtensionPointLabels {
    extension_point: ExtensionPoint,
    profile: String,
    status: StatusCode,
}

/// The scheduling framework's extension points that this scheduler has. There is no Permit, and
/// PreScore is part of Score.
/// <https://kubernetes.io/docs/concepts/scheduling-eviction/scheduling-framework/#interfaces>
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, EncodeLabelValue)]
pub enum ExtensionPoint {
    /// Checks of the pod that do not depend on a node.
    PreFilter,
    /// Finds feasible nodes. Measured once for all nodes.
    Filter,
    /// Attempts preemption if no node is feasible.
    PostFilter,
    /// Ranks the feasible nodes.
    Score,
    /// Assumes the pod's volumes and devices in the cache.
    Reserve,
    /// Binds volumes and allocates devices through the API.
    PreBind,
    /// Binds the pod to its node.
    Bind,
}

/// The result of an extension point.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, EncodeLabelValue)]
pub enum StatusCode {
    Success,
    /// No node is currently feasible.
    Unschedulable,
    /// No node is feasible, and preemption cannot help.
    UnschedulableAndUnresolvable,
    Error,
}

impl StatusCode {
    /// Maps a result to `Success` or `Error`.
    pub(crate) fn from_result<T, E>(result: &Result<T, E>) -> Self {
        if result.is_ok() { Self::Success } else { Self::Error }
    }
}

static ATTEMPTS: LazyLock<Family<AttemptLabels, Counter>> = LazyLock::new(Family::default);
static ATTEMPT_SECONDS: LazyLock<Family<AttemptLabels, Histogram>> =
    LazyLock::new(|| histogram_family(|| doubling_histogram(0.001, 15)));
static SLI_SECONDS: LazyLock<Family<AttemptCountLabels, Histogram>> =
    LazyLock::new(|| histogram_family(|| doubling_histogram(0.01, 20)));
static EXTENSION_POINT_SECONDS: LazyLock<Family<ExtensionPointLabels, Histogram>> =
    LazyLock::new(|| histogram_family(|| doubling_histogram(0.0001, 12)));
static ALGORITHM_SECONDS: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(0.001, 15));
static VOLUME_SECONDS: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(0.001, 20));
static POD_ATTEMPTS: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(1.0, 5));
static UNSCHEDULABLE_PODS: LazyLock<Family<PluginLabels, Gauge>> = LazyLock::new(Family::default);
/// The label sets that [`UNSCHEDULABLE_PODS`] currently has.
static EXPORTED_LABELS: Mutex<Vec<PluginLabels>> = Mutex::new(Vec::new());
static PENDING: LazyLock<Family<QueueLabels, Gauge>> = LazyLock::new(Family::default);
static INCOMING: LazyLock<Family<IncomingLabels, Counter>> = LazyLock::new(Family::default);
static PREEMPTIONS: LazyLock<Counter> = LazyLock::new(Counter::default);
static VICTIMS: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(1.0, 7));

/// Registers the scheduler's metrics.
pub fn register(registry: &mut Registry) {
    registry.register(
        "scheduler_schedule_attempts",
        "Attempts to schedule pods, by result",
        ATTEMPTS.clone(),
    );
    registry.register(
        "scheduler_scheduling_attempt_duration_seconds",
        "Scheduling attempt latency, by result",
        ATTEMPT_SECONDS.clone(),
    );
    registry.register(
        "scheduler_pod_scheduling_sli_duration_seconds",
        "Time from a pod's arrival in the queue to its binding",
        SLI_SECONDS.clone(),
    );
    let help = "Time to select a node, or to find that none fits";
    registry.register(
        "scheduler_scheduling_algorithm_duration_seconds",
        help,
        ALGORITHM_SECONDS.clone(),
    );
    let help = "Time until a pod's volumes were provisioned and bound";
    registry.register("scheduler_volume_scheduling_duration_seconds", help, VOLUME_SECONDS.clone());
    let help = "Latency of each scheduling extension point";
    registry.register(
        "scheduler_framework_extension_point_duration_seconds",
        help,
        EXTENSION_POINT_SECONDS.clone(),
    );
    registry.register(
        "scheduler_pod_scheduling_attempts",
        "Attempts until a pod was bound",
        POD_ATTEMPTS.clone(),
    );
    registry.register(
        "scheduler_unschedulable_pods",
        "Unschedulable pods, by rejecting plugin",
        UNSCHEDULABLE_PODS.clone(),
    );
    registry.register("scheduler_pending_pods", "Pending pods, by queue", PENDING.clone());
    registry.register(
        "scheduler_queue_incoming_pods",
        "Pods added to queues, by queue and event",
        INCOMING.clone(),
    );
    registry.register("scheduler_preemption_attempts", "Preemption attempts", PREEMPTIONS.clone());
    registry.register(
        "scheduler_preemption_victims",
        "Victims selected per preemption",
        VICTIMS.clone(),
    );
}

/// The result of a scheduling attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Scheduled,
    Unschedulable,
    Error,
}

pub(crate) fn count_attempt(profile: &str, outcome: Outcome, duration: Duration) {
    let result = match outcome {
        Outcome::Scheduled => "scheduled",
        Outcome::Unschedulable => "unschedulable",
        Outcome::Error => "error",
    };
    let labels = AttemptLabels { profile: profile.to_owned(), result };
    ATTEMPTS.get_or_create(&labels).inc();
    ATTEMPT_SECONDS.get_or_create(&labels).observe(duration.as_secs_f64());
    if outcome != Outcome::Error {
        ALGORITHM_SECONDS.observe(duration.as_secs_f64());
    }
}

pub(crate) fn observe_volumes(duration: Duration) {
    VOLUME_SECONDS.observe(duration.as_secs_f64());
}

/// Records a bound pod's end-to-end latency and number of attempts.
pub(crate) fn observe_bound(latency: Duration, attempts: u32) {
    let label = if attempts < 15 { attempts.to_string() } else { "15+".to_owned() };
    SLI_SECONDS
        .get_or_create(&AttemptCountLabels { attempts: label })
        .observe(latency.as_secs_f64());
    POD_ATTEMPTS.observe(attempts.into());
}

/// Records the latency of an extension point.
pub(crate) fn observe_extension_point(
    extension_point: ExtensionPoint,
    profile: &str,
    status: StatusCode,
    duration: Duration,
) {
    EXTENSION_POINT_SECONDS
        .get_or_create(&ExtensionPointLabels {
            extension_point,
            profile: profile.to_owned(),
            status,
        })
        .observe(duration.as_secs_f64());
}

/// Sets the number of pods that each plugin rejects, by profile. Only stale series are removed, so
/// a concurrent scrape sees no gap.
pub(crate) fn set_unschedulable_pods(counts: BTreeMap<(&'static str, String), i64>) {
    let mut current = Vec::with_capacity(counts.len());
    for ((plugin, profile), count) in counts {
        let labels = PluginLabels { plugin, profile };
        UNSCHEDULABLE_PODS.get_or_create(&labels).set(count);
        current.push(labels);
    }
    let mut exported = EXPORTED_LABELS.lock();
    for stale in exported.iter().filter(|labels| !current.contains(labels)) {
        UNSCHEDULABLE_PODS.remove(stale);
    }
    *exported = current;
}

pub(crate) fn count_incoming(queue: &'static str, event: &'static str) {
    INCOMING.get_or_create(&IncomingLabels { event, queue }).inc();
}

pub(crate) fn set_pending(counts: [(&'static str, i64); 4]) {
    for (queue, count) in counts {
        PENDING.get_or_create(&QueueLabels { queue }).set(count);
    }
}

pub(crate) fn count_preemption(victims: Option<usize>) {
    PREEMPTIONS.inc();
    if let Some(victims) = victims {
        VICTIMS.observe(victims as f64);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn histograms_of_the_standard_dashboard_have_observations() {
        let mut registry = Registry::default();
        register(&mut registry);
        count_attempt("dashboard", Outcome::Scheduled, Duration::ZERO);
        observe_volumes(Duration::ZERO);
        observe_bound(Duration::ZERO, 1);
        let exposition = kontiki_metrics::encode_registry(&registry).unwrap_or_default();
        for name in [
            "scheduling_attempt",
            "scheduling_algorithm",
            "pod_scheduling_sli",
            "volume_scheduling",
        ] {
            let count = format!("scheduler_{name}_duration_seconds_count");
            assert!(
                exposition.lines().any(|line| line.starts_with(&count) && !line.ends_with(" 0")),
                "{name}: {exposition}"
            );
        }
    }

    #[test]
    fn extension_point_metrics_use_kubernetes_names() {
        let mut registry = Registry::default();
        register(&mut registry);
        let status = StatusCode::from_result::<(), _>(&Err("no volume"));
        observe_extension_point(
            ExtensionPoint::PreBind,
            "steps",
            status,
            Duration::from_micros(150),
        );
        let exposition = kontiki_metrics::encode_registry(&registry).unwrap_or_default();
        let bucket = "scheduler_framework_extension_point_duration_seconds_bucket{le=\"0.0002\"";
        let line = format!(
            "{bucket},extension_point=\"PreBind\",profile=\"steps\",status=\"Error\"}} 1\n"
        );
        assert!(exposition.contains(&line), "{exposition}");
    }

    #[test]
    fn unschedulable_pods_gauge_has_no_gaps_and_drops_stale_series() {
        let mut registry = Registry::default();
        register(&mut registry);
        let exposition = || kontiki_metrics::encode_registry(&registry).unwrap_or_default();
        let set_rejecting = |plugins: &[&'static str]| {
            set_unschedulable_pods(
                plugins.iter().map(|plugin| ((*plugin, "mine".to_owned()), 3)).collect(),
            );
        };
        let line = |plugin: &str| {
            format!("scheduler_unschedulable_pods{{plugin=\"{plugin}\",profile=\"mine\"}} 3\n")
        };
        set_rejecting(&["NodeName", "NodePorts"]);
        thread::scope(|scope| {
            let updater = scope.spawn(|| (0..10_000).for_each(|_| set_rejecting(&["NodePorts"])));
            while !updater.is_finished() {
                assert!(exposition().contains(&line("NodePorts")), "{}", exposition());
            }
        });
        assert!(!exposition().contains(&line("NodeName")), "{}", exposition());
    }
}

//! Controller metrics, under kube-controller-manager's names.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use kontiki_metrics::{doubling_histogram, histogram_family};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct SyncLabels {
    action: &'static str,
    completion_mode: &'static str,
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct FinishLabels {
    completion_mode: &'static str,
    reason: String,
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PodLabels {
    completion_mode: &'static str,
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ZoneLabels {
    zone: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ScaleLabels {
    action: &'static str,
    error: &'static str,
}

static SYNCS: LazyLock<Family<SyncLabels, Counter>> = LazyLock::new(Family::default);
static SYNC_SECONDS: LazyLock<Family<SyncLabels, Histogram>> =
    LazyLock::new(|| histogram_family(|| doubling_histogram(0.004, 15)));
static FINISHED: LazyLock<Family<FinishLabels, Counter>> = LazyLock::new(Family::default);
static PODS_FINISHED: LazyLock<Family<PodLabels, Counter>> = LazyLock::new(Family::default);
static SKEW: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(1.0, 10));
static EVICTIONS: LazyLock<Family<ZoneLabels, Counter>> = LazyLock::new(Family::default);
static SCALINGS: LazyLock<Family<ScaleLabels, Counter>> = LazyLock::new(Family::default);
static SCALING_SECONDS: LazyLock<Family<ScaleLabels, Histogram>> =
    LazyLock::new(|| histogram_family(|| doubling_histogram(0.001, 15)));

/// Registers the metrics for `/metrics`.
pub fn register(registry: &mut Registry) {
    registry.register("job_controller_job_syncs", "Number of Job syncs by result", SYNCS.clone());
    registry.register(
        "job_controller_job_sync_duration_seconds",
        "Duration of a Job sync",
        SYNC_SECONDS.clone(),
    );
    registry.register("job_controller_jobs_finished", "Number of finished Jobs", FINISHED.clone());
    registry.register(
        "job_controller_job_pods_finished",
        "Number of finished pods that were counted",
        PODS_FINISHED.clone(),
    );
    let name = "cronjob_controller_job_creation_skew_duration_seconds";
    registry.register(name, "Time between a Job's scheduled time and its creation", SKEW.clone());
    registry.register(
        "node_collector_evictions",
        "Number of nodes tainted to evict their pods",
        EVICTIONS.clone(),
    );
    let name = |name: &str| format!("horizontal_pod_autoscaler_controller_{name}");
    registry.register(
        name("reconciliations"),
        "Number of autoscaler reconciliations by result",
        SCALINGS.clone(),
    );
    registry.register(
        name("reconciliation_duration_seconds"),
        "Duration of an autoscaler reconciliation",
        SCALING_SECONDS.clone(),
    );
    crate::deployment::rollback::register(registry);
    crate::endpoint_slice::metrics::register(registry);
}

fn completion_mode_label(indexed: bool) -> &'static str {
    if indexed { "Indexed" } else { "NonIndexed" }
}

/// Records one Job sync when dropped. The result is `error` unless `succeed` was called.
pub(crate) struct JobSync {
    labels: SyncLabels,
    started_at: Instant,
}

impl JobSync {
    pub(crate) fn start(indexed: bool) -> Self {
        let labels = SyncLabels {
            action: "reconciling",
            completion_mode: completion_mode_label(indexed),
            result: "error",
        };
        Self { labels, started_at: Instant::now() }
    }

    /// Sets the `action` label from the numbers of pods created and deleted.
    pub(crate) fn changed_pods(&mut self, created: usize, deleted: usize) {
        if deleted > 0 {
            self.labels.action = "pods_deleted";
        } else if created > 0 {
            self.labels.action = "pods_created";
        }
    }

    pub(crate) fn succeed(mut self) {
        self.labels.result = "success";
    }
}

impl Drop for JobSync {
    fn drop(&mut self) {
        SYNCS.get_or_create(&self.labels).inc();
        SYNC_SECONDS.get_or_create(&self.labels).observe(self.started_at.elapsed().as_secs_f64());
    }
}

/// Counts a finished Job.
pub(crate) fn job_finished(indexed: bool, success: bool, reason: &str) {
    let result = if success { "succeeded" } else { "failed" };
    FINISHED
        .get_or_create(&FinishLabels {
            completion_mode: completion_mode_label(indexed),
            reason: reason.to_owned(),
            result,
        })
        .inc();
}

/// Counts the pods that were just added to a Job's status counters.
pub(crate) fn job_pods_finished(indexed: bool, succeeded: i64, failed: i64) {
    for (result, count) in [("succeeded", succeeded), ("failed", failed)] {
        if let Ok(count @ 1..) = u64::try_from(count) {
            PODS_FINISHED
                .get_or_create(&PodLabels {
                    completion_mode: completion_mode_label(indexed),
                    result,
                })
                .inc_by(count);
        }
    }
}

/// Records the delay between a Job's scheduled time and its creation.
pub(crate) fn cron_job_started(skew: Duration) {
    SKEW.observe(skew.as_secs_f64());
}

/// Counts a node in `zone` that was tainted for eviction.
pub(crate) fn node_evicted(zone: String) {
    EVICTIONS.get_or_create(&ZoneLabels { zone }).inc();
}

/// Records an HPA reconciliation. `change` is the change in the target's replica count.
pub(crate) fn autoscaler_reconciled(change: i64, failed: bool, started_at: Instant) {
    let action = match change {
        0 => "none",
        1.. => "scale_up",
        _ => "scale_down",
    };
    let labels = ScaleLabels { action, error: if failed { "internal" } else { "none" } };
    SCALINGS.get_or_create(&labels).inc();
    SCALING_SECONDS.get_or_create(&labels).observe(started_at.elapsed().as_secs_f64());
}

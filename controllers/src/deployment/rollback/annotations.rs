//! The ReplicaSet annotations that record the health history of its revision. They are never
//! removed. No I/O.

use std::sync::Arc;

use jiff::Timestamp;

use super::{Settings, health, revision};
use crate::model::{Pod, Workload};

/// `true` once all replicas were available at the same time; `false` if a container entered a crash
/// loop afterwards.
pub const AVAILABLE: &str = "kontiki.io/available-revision";
/// `true` once all replicas have stayed healthy for the stabilization time.
pub const GOOD: &str = "kontiki.io/good-revision";
/// The revision number under which the ReplicaSet failed.
pub const FAILED: &str = "kontiki.io/failed-revision";

/// Whether [`AVAILABLE`] is `true`.
pub fn was_available(set: &Workload) -> bool {
    set.metadata.annotation(AVAILABLE) == "true"
}

/// Whether [`GOOD`] is `true`.
pub fn is_good(set: &Workload) -> bool {
    set.metadata.annotation(GOOD) == "true"
}

/// The value of [`FAILED`].
pub fn failed_revision(set: &Workload) -> Option<i64> {
    set.metadata.annotation(FAILED).parse().ok()
}

/// Whether the ReplicaSet's template was applied again after it failed, which gives the ReplicaSet
/// a new revision number.
pub fn is_reapplied(set: &Workload) -> bool {
    failed_revision(set).is_some_and(|failed| failed != revision(set))
}

/// Returns the health annotation and value to set on an old or new ReplicaSet, if any. `replicas`
/// is the Deployment's desired count.
pub fn next_health_annotation(
    set: &Workload,
    replicas: i64,
    pods: &[Arc<Pod>],
    settings: Settings,
    now: Timestamp,
) -> Option<(&'static str, bool)> {
    if is_good(set) {
        return None;
    }
    let active = pods.iter().filter(|pod| pod.is_active());
    if was_available(set) && active.clone().any(|pod| health::is_crashing(pod)) {
        return Some((AVAILABLE, false));
    }
    if replicas == 0 || set.spec.replicas < replicas || set.status.available_replicas < replicas {
        return None;
    }
    let stable = active.filter(|pod| {
        health::healthy_seconds(pod, now)
            .is_some_and(|seconds| seconds >= settings.stabilization_seconds)
    });
    if i64::try_from(stable.count()).is_ok_and(|stable| stable >= replicas) {
        return Some((GOOD, true));
    }
    (!set.metadata.annotations.contains_key(AVAILABLE)).then_some((AVAILABLE, true))
}

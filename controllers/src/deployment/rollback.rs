//! Automatic rollback, which a Deployment enables by annotation. This file makes the decisions and
//! does no I/O.
//!
//! A revision is marked good once it has stayed healthy for the stabilization time. If the current
//! revision fails before that, the Deployment is rolled back to the newest good revision. If there
//! is no good revision, the target is the newest revision that was fully available and has not
//! crashed since.
//!
//! Invariants: a good revision is never rolled back. A failed revision is not a rollback target
//! unless it later becomes good, and is never rolled back twice, so the controller cannot flap,
//! even if a tool reapplies the template. All state is stored in the API objects.

mod annotations;
mod health;
mod settings;
mod sync;

use std::sync::Arc;

use jiff::Timestamp;

use self::health::{CreateAttempts, Failure};
pub use self::{
    annotations::next_health_annotation,
    settings::{ParsedSettings, Settings},
    sync::{reconcile, register},
};
use super::{revision, status::PROGRESS_DEADLINE_EXCEEDED};
use crate::model::{Pod, Workload};

/// The condition type and event reason that report an automatic rollback.
pub const CONDITION: &str = "RolledBack";

/// The revision to roll back to.
fn target(old: &[Arc<Workload>]) -> Option<&Arc<Workload>> {
    let is_eligible = |set: &Workload| {
        annotations::is_good(set)
            || (annotations::was_available(set) && annotations::failed_revision(set).is_none())
    };
    old.iter()
        .filter(|set| is_eligible(set) && !set.metadata.is_terminating())
        .max_by_key(|set| (annotations::is_good(set), revision(set)))
}

/// Whether a failure of the current revision would be rolled back at this moment.
fn is_rollback_candidate(deployment: &Workload, new: &Workload) -> bool {
    let is_observed = deployment.status.observed_generation == deployment.metadata.generation;
    is_observed
        && !deployment.spec.paused
        && !annotations::is_good(new)
        && !annotations::is_reapplied(new)
}

/// Why the current revision has failed, if it has. `pods` are its active pods.
fn find_failure(
    deployment: &Workload,
    new: &Workload,
    pods: &[Arc<Pod>],
    attempts: &CreateAttempts,
    settings: Settings,
    now: Timestamp,
) -> Option<Failure> {
    let deadline = deployment.spec.progress_deadline_seconds;
    if let Some(failure) =
        pods.iter().find_map(|pod| health::find_failure(pod, attempts, settings, deadline, now))
    {
        return Some(failure);
    }
    let name = format!("\"{}\"", new.metadata.name);
    let is_deadline_exceeded = deployment.status.conditions.iter().any(|condition| {
        condition.reason == PROGRESS_DEADLINE_EXCEEDED && condition.message.contains(&name)
    });
    let mut unready = pods.iter().filter(|pod| !pod.is_ready()).peekable();
    let is_node_loss = unready.peek().is_some() && unready.all(|pod| health::is_on_lost_node(pod));
    (is_deadline_exceeded && !is_node_loss).then(|| Failure {
        reason: PROGRESS_DEADLINE_EXCEEDED.to_owned(),
        message: format!("replica set {name} missed its progress deadline"),
    })
}

/// Old ReplicaSets that are exempt from `revisionHistoryLimit`: the rollback target, until the
/// current revision is good, and the most recent failed revision.
pub fn retained_replica_sets<'a>(
    deployment: &Workload,
    new: Option<&Workload>,
    old: &'a [Arc<Workload>],
) -> Vec<&'a Arc<Workload>> {
    if Settings::parse(&deployment.metadata).settings.is_none() {
        return Vec::new();
    }
    let failed = old
        .iter()
        .filter(|set| annotations::failed_revision(set).is_some() && !annotations::is_good(set))
        .max_by_key(|set| revision(set));
    target(old)
        .filter(|_| !new.is_some_and(annotations::is_good))
        .into_iter()
        .chain(failed)
        .collect()
}

/// Whether the [`CONDITION`] is outdated: the failed template was applied again, or the rollout of
/// a later edit is complete.
pub fn is_superseded(new: &Workload, sets: &[&Workload], is_complete: bool) -> bool {
    let is_rollback = sets.iter().any(|set| {
        annotations::failed_revision(set).is_some_and(|failed| failed == revision(new) - 1)
    });
    !annotations::is_good(new) && (annotations::is_reapplied(new) || (is_complete && !is_rollback))
}

#[cfg(test)]
mod tests;

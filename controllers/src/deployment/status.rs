//! Computes the status of a Deployment, which `kubectl rollout status` reads. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{rollback, rolling::Bounds};
use crate::model::{
    Condition, ConditionStatus, Workload, WorkloadStatus, condition_type, truncate_to_seconds,
};

/// Condition and event reason for a failure to create the new ReplicaSet.
pub const CREATE_ERROR: &str = "ReplicaSetCreateError";

// Reasons of the Progressing condition that affect the next sync.
pub(super) const PROGRESS_DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";
const DEPLOYMENT_PAUSED: &str = "DeploymentPaused";
const NEW_REPLICA_SET_AVAILABLE: &str = "NewReplicaSetAvailable";

/// Builds a condition. An unchanged condition keeps its timestamps, unless `refresh_update_time` is
/// set, which refreshes `lastUpdateTime`.
fn build_condition(
    existing: &[Condition],
    type_: &str,
    status: ConditionStatus,
    reason: &str,
    message: String,
    now: Timestamp,
    refresh_update_time: bool,
) -> Condition {
    let now = Some(truncate_to_seconds(now));
    let old = existing.iter().find(|condition| condition.r#type == type_);
    if let Some(old) = old.filter(|old| {
        old.status == status
            && old.reason == reason
            && old.message == message
            && !refresh_update_time
    }) {
        return old.clone();
    }
    let since = old.filter(|old| old.status == status).map_or(now, |old| old.last_transition_time);
    Condition {
        r#type: type_.to_owned(),
        status,
        reason: reason.to_owned(),
        message,
        last_transition_time: since,
        last_update_time: now,
        ..Condition::default()
    }
}

/// Computes the status, and the delay until the progress deadline.
pub fn build(
    deployment: &Workload,
    new: Option<&Workload>,
    sets: &[&Workload],
    bounds: Bounds,
    now: Timestamp,
) -> (Value, Option<Duration>) {
    let sum =
        |count: fn(&WorkloadStatus) -> i64| sets.iter().map(|set| count(&set.status)).sum::<i64>();
    let replicas = sum(|status| status.replicas);
    let ready = sum(|status| status.ready_replicas);
    let available = sum(|status| status.available_replicas);
    let desired: i64 = sets.iter().map(|set| set.spec.replicas).sum();
    let updated = new.map_or(0, |new| new.status.replicas);
    let optional = |count: i64| if count > 0 { json!(count) } else { Value::Null };
    let previous_conditions = &deployment.status.conditions;
    let min_available = bounds.replicas - bounds.unavailable;
    let mut conditions = vec![if available >= min_available {
        build_condition(
            previous_conditions,
            condition_type::AVAILABLE,
            ConditionStatus::True,
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.".into(),
            now,
            false,
        )
    } else {
        let message = "Deployment does not have minimum availability.".into();
        build_condition(
            previous_conditions,
            condition_type::AVAILABLE,
            ConditionStatus::False,
            "MinimumReplicasUnavailable",
            message,
            now,
            false,
        )
    }];
    let previous = &deployment.status;
    let progressed = updated > previous.updated_replicas
        || replicas - updated < previous.replicas - previous.updated_replicas
        || ready > previous.ready_replicas
        || available > previous.available_replicas;
    let complete =
        updated == bounds.replicas && replicas == bounds.replicas && available == bounds.replicas;
    let (progressing, requeue_after) =
        progressing_condition(deployment, new, previous_conditions, complete, progressed, now);
    conditions.extend(progressing);
    // Propagate a ReplicaSet's ReplicaFailure condition, which explains the missing pods.
    let failing = new.into_iter().chain(sets.iter().copied()).find_map(|set| {
        set.status.conditions.iter().find(|condition| {
            condition.r#type == condition_type::REPLICA_FAILURE
                && condition.status == ConditionStatus::True
        })
    });
    if let Some(failing) = failing {
        conditions.push(build_condition(
            previous_conditions,
            condition_type::REPLICA_FAILURE,
            ConditionStatus::True,
            &failing.reason,
            failing.message.clone(),
            now,
            false,
        ));
    }
    let managed =
        [condition_type::AVAILABLE, condition_type::PROGRESSING, condition_type::REPLICA_FAILURE];
    let others = previous_conditions
        .iter()
        .filter(|condition| !managed.contains(&condition.r#type.as_str()));
    let is_rollback_superseded =
        new.is_some_and(|new| rollback::is_superseded(new, sets, complete));
    conditions.extend(
        others
            .filter(|condition| {
                !(is_rollback_superseded && condition.r#type == rollback::CONDITION)
            })
            .cloned(),
    );
    let status = json!({
        "observedGeneration": deployment.metadata.generation,
        "replicas": optional(replicas),
        "updatedReplicas": optional(updated),
        "readyReplicas": optional(ready),
        "availableReplicas": optional(available),
        "unavailableReplicas": optional((desired - available).max(0)),
        "terminatingReplicas": sum(|status| status.terminating_replicas.unwrap_or(0)),
        "conditions": conditions,
    });
    (status, requeue_after)
}

fn progressing_condition(
    deployment: &Workload,
    new: Option<&Workload>,
    existing: &[Condition],
    complete: bool,
    progressed: bool,
    now: Timestamp,
) -> (Option<Condition>, Option<Duration>) {
    let Some(deadline) = deployment
        .spec
        .progress_deadline_seconds
        .filter(|deadline| *deadline < i64::from(i32::MAX))
    else {
        return (None, None);
    };
    let old = existing.iter().find(|condition| condition.r#type == condition_type::PROGRESSING);
    let subject = new.map_or_else(
        || format!("Deployment \"{}\"", deployment.metadata.name),
        |new| format!("ReplicaSet \"{}\"", new.metadata.name),
    );
    let condition_with = |status, reason, message, refresh_update_time| {
        Some(build_condition(
            existing,
            condition_type::PROGRESSING,
            status,
            reason,
            message,
            now,
            refresh_update_time,
        ))
    };
    if deployment.spec.paused {
        // Pausing does not clear an exceeded deadline.
        if old.is_some_and(|old| old.reason == PROGRESS_DEADLINE_EXCEEDED) {
            return (old.cloned(), None);
        }
        return (
            condition_with(
                ConditionStatus::Unknown,
                DEPLOYMENT_PAUSED,
                "Deployment is paused".into(),
                false,
            ),
            None,
        );
    }
    if complete {
        return (
            condition_with(
                ConditionStatus::True,
                NEW_REPLICA_SET_AVAILABLE,
                format!("{subject} has successfully progressed."),
                false,
            ),
            None,
        );
    }
    if old.is_some_and(|old| old.reason == DEPLOYMENT_PAUSED) {
        return (
            condition_with(
                ConditionStatus::Unknown,
                "DeploymentResumed",
                "Deployment is resumed".into(),
                false,
            ),
            delay_from_seconds(deadline),
        );
    }
    let was_complete = old.is_some_and(|old| old.reason == NEW_REPLICA_SET_AVAILABLE);
    let name = &new.map_or(&deployment.metadata, |new| &new.metadata).name;
    let same_rollout = old.is_some_and(|old| old.message.contains(&format!("\"{name}\"")));
    // A condition about another ReplicaSet, or about a failed creation, does not apply to this
    // rollout.
    let is_new_rollout = old.is_none_or(|old| {
        old.reason == CREATE_ERROR || (old.message.contains('"') && !same_rollout)
    });
    if was_complete && (same_rollout || new.is_none()) {
        // Stay complete during later pod churn, and while a Recreate rollout waits for old pods to
        // terminate.
        return (old.cloned(), None);
    }
    if is_new_rollout {
        let (reason, message) = match new {
            // A revision history means that the ReplicaSet was reused.
            Some(new) if new.metadata.annotations.contains_key(super::REVISION_HISTORY) => {
                ("FoundNewReplicaSet", format!("Found new replica set \"{}\"", new.metadata.name))
            }
            Some(new) => (
                "NewReplicaSetCreated",
                format!("Created new replica set \"{}\"", new.metadata.name),
            ),
            None => ("ReplicaSetUpdated", format!("{subject} is progressing.")),
        };
        return (
            condition_with(ConditionStatus::True, reason, message, true),
            delay_from_seconds(deadline),
        );
    }
    if progressed {
        return (
            condition_with(
                ConditionStatus::True,
                "ReplicaSetUpdated",
                format!("{subject} is progressing."),
                true,
            ),
            delay_from_seconds(deadline),
        );
    }
    let since = old.and_then(|old| old.last_update_time).unwrap_or(now);
    let remaining = since.as_second() + deadline - now.as_second();
    if remaining <= 0 {
        return (
            condition_with(
                ConditionStatus::False,
                PROGRESS_DEADLINE_EXCEEDED,
                format!("{subject} has timed out progressing."),
                false,
            ),
            None,
        );
    }
    (
        old.cloned(),
        u64::try_from(remaining).ok().map(|remaining| Duration::from_secs(remaining + 1)),
    )
}

/// The status patch for a failed ReplicaSet creation. `None` if a failure is already reported for
/// `set`, or there is no progress deadline.
pub fn create_error_patch(
    deployment: &Workload,
    set: &str,
    message: String,
    now: Timestamp,
) -> Option<Value> {
    deployment.spec.progress_deadline_seconds?;
    let mut conditions = deployment.status.conditions.clone();
    let is_reported = conditions.iter().any(|condition| {
        condition.reason == CREATE_ERROR && condition.message.contains(&format!("\"{set}\""))
    });
    let progressing = build_condition(
        &conditions,
        condition_type::PROGRESSING,
        ConditionStatus::False,
        CREATE_ERROR,
        message,
        now,
        false,
    );
    conditions.retain(|condition| condition.r#type != condition_type::PROGRESSING);
    conditions.push(progressing);
    (!is_reported).then(|| json!({ "conditions": conditions }))
}

fn delay_from_seconds(seconds: i64) -> Option<Duration> {
    u64::try_from(seconds).ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn deployment(status: Value) -> Workload {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "generation": 2},
            "spec": {"replicas": 3, "progressDeadlineSeconds": 600}, "status": status,
        }))
        .unwrap()
    }

    fn set(replicas: i64, available: i64) -> Workload {
        let status = json!({
            "replicas": replicas,
            "readyReplicas": available,
            "availableReplicas": available,
        });
        serde_json::from_value(
            json!({"metadata": {"name": "web-x"}, "spec": {"replicas": 3}, "status": status}),
        )
        .unwrap()
    }

    const BOUNDS: Bounds = Bounds { replicas: 3, surge: 1, unavailable: 0 };

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn conditions_track_a_rollout_from_creation_to_completion() {
        let new = set(3, 1);
        let (status, _) = build(&deployment(Value::Null), Some(&new), &[&new], BOUNDS, at(10));
        assert_eq!(
            (status["conditions"][0]["status"].as_str(), status["unavailableReplicas"].as_i64()),
            (Some("False"), Some(2))
        );
        assert_eq!(status["conditions"][1]["reason"], "NewReplicaSetCreated");
        let new = set(3, 3);
        let (status, _) = build(&deployment(status), Some(&new), &[&new], BOUNDS, at(11));
        assert_eq!(
            status["conditions"][1]["message"],
            "ReplicaSet \"web-x\" has successfully progressed."
        );
        assert_eq!(status["observedGeneration"], 2);
        let (requeue_after, _) =
            build(&deployment(status.clone()), Some(&new), &[&new], BOUNDS, at(99));
        assert!(
            !crate::conditional_write::status_differs(&status, &requeue_after),
            "the status is stable when only time passes"
        );
    }

    #[test]
    fn recreate_deployment_is_available_only_with_all_replicas() {
        let mut deployment = deployment(Value::Null);
        deployment.spec.strategy = serde_json::from_value(json!({"type": "Recreate"})).unwrap();
        for (available, expected) in [(0, "False"), (2, "False"), (3, "True")] {
            let new = set(3, available);
            let (status, _) =
                build(&deployment, Some(&new), &[&new], Bounds::from_spec(&deployment.spec), at(0));
            assert_eq!(status["conditions"][0]["status"], expected, "{available} of 3");
        }
    }

    #[test]
    fn pause_is_reported_and_suspends_progress_deadline() {
        let new = set(3, 0);
        let (status, _) = build(&deployment(Value::Null), Some(&new), &[&new], BOUNDS, at(0));
        let mut paused = deployment(status);
        paused.spec.paused = true;
        let (status, requeue_after) = build(&paused, Some(&new), &[&new], BOUNDS, at(601));
        assert_eq!(
            (&status["conditions"][1]["reason"], requeue_after),
            (&json!("DeploymentPaused"), None)
        );
        let (status, requeue_after) =
            build(&deployment(status), Some(&new), &[&new], BOUNDS, at(700));
        assert_eq!(
            (&status["conditions"][1]["reason"], requeue_after),
            (&json!("DeploymentResumed"), Some(Duration::from_secs(600)))
        );
    }

    #[test]
    fn rollout_stays_complete_until_a_new_rollout_or_pause() {
        let new = set(3, 3);
        let (status, _) = build(&deployment(Value::Null), Some(&new), &[&new], BOUNDS, at(0));
        let mut completed = deployment(status);
        let (status, requeue_after) = build(&completed, None, &[&set(0, 0)], BOUNDS, at(9));
        assert_eq!(
            (&status["conditions"][1]["reason"], requeue_after),
            (&json!("NewReplicaSetAvailable"), None),
            "a Recreate rollout without a new ReplicaSet keeps the condition"
        );
        completed.spec.paused = true;
        let (status, _) = build(&completed, Some(&new), &[&new], BOUNDS, at(9));
        assert_eq!(status["conditions"][1]["reason"], "DeploymentPaused");
    }

    #[test]
    fn replica_failure_condition_is_propagated() {
        let mut new = set(0, 0);
        new.status.conditions = serde_json::from_value(json!([{
            "type": "ReplicaFailure",
            "status": "True",
            "reason": "FailedCreate",
            "message": "quota",
        }]))
        .unwrap();
        let (status, _) = build(&deployment(Value::Null), Some(&new), &[&new], BOUNDS, at(0));
        assert_eq!(
            (&status["conditions"][2]["type"], &status["conditions"][2]["message"]),
            (&json!("ReplicaFailure"), &json!("quota"))
        );
    }

    #[test]
    fn new_template_resets_exceeded_progress_deadline() {
        let old = set(3, 0);
        let reason = |status: &Value| {
            status["conditions"][1]["reason"].as_str().unwrap_or_default().to_owned()
        };
        let (status, _) = build(&deployment(Value::Null), Some(&old), &[&old], BOUNDS, at(0));
        let (failed, _) = build(&deployment(status), Some(&old), &[&old], BOUNDS, at(601));
        assert_eq!(reason(&failed), "ProgressDeadlineExceeded");
        let mut new = set(0, 0);
        new.metadata.name = "web-y".to_owned();
        let (status, requeue_after) =
            build(&deployment(failed.clone()), Some(&new), &[&old, &new], BOUNDS, at(700));
        assert_eq!(
            (reason(&status).as_str(), requeue_after),
            ("NewReplicaSetCreated", Some(Duration::from_secs(600)))
        );
        let (status, _) = build(&deployment(failed), None, &[&old], BOUNDS, at(700));
        assert_eq!(
            reason(&status),
            "ReplicaSetUpdated",
            "a Recreate rollout has no new ReplicaSet yet"
        );
    }

    #[test]
    fn create_error_is_reported_once_and_cleared_when_replica_set_exists() {
        let message = |cause: &str| format!("Failed to create new replica set \"web-x\": {cause}");
        let mut deployment =
            deployment(json!({"conditions": [{"type": "Available", "status": "True"}]}));
        let patch =
            create_error_patch(&deployment, "web-x", message("exceeded quota"), at(0)).unwrap();
        deployment.status = serde_json::from_value(patch).unwrap();
        let conditions = &deployment.status.conditions;
        let actual: Vec<_> = conditions
            .iter()
            .map(|condition| {
                (condition.r#type.as_str(), condition.status.as_str(), condition.reason.as_str())
            })
            .collect();
        assert_eq!(
            actual,
            [("Available", "True", ""), ("Progressing", "False", "ReplicaSetCreateError")]
        );
        assert_eq!(create_error_patch(&deployment, "web-x", message("other words"), at(1)), None);
        let new = set(0, 0);
        let (status, _) = build(&deployment, Some(&new), &[&new], BOUNDS, at(2));
        assert_eq!(status["conditions"][1]["reason"], "NewReplicaSetCreated");
        deployment.spec.progress_deadline_seconds = None;
        assert_eq!(
            create_error_patch(&deployment, "web-y", message("exceeded quota"), at(0)),
            None,
            "there is no Progressing condition without a progress deadline"
        );
    }

    #[test]
    fn stalled_rollout_exceeds_progress_deadline() {
        let new = set(3, 0);
        let (status, requeue_after) =
            build(&deployment(Value::Null), Some(&new), &[&new], BOUNDS, at(0));
        assert_eq!(requeue_after, Some(Duration::from_secs(600)));
        let (status, requeue_after) =
            build(&deployment(status), Some(&new), &[&new], BOUNDS, at(100));
        assert_eq!(requeue_after, Some(Duration::from_secs(501)));
        let (status, _) = build(&deployment(status), Some(&new), &[&new], BOUNDS, at(601));
        assert_eq!(status["conditions"][1]["reason"], "ProgressDeadlineExceeded");
        assert_eq!(status["conditions"][1]["status"], "False");
    }
}

//! Computes the counters and conditions in a Job's status. No I/O.

use jiff::Timestamp;

use super::{Job, JobStatus};
use crate::model::{Condition, ConditionStatus, condition_type, second};

/// Moves pods whose tracking finalizer is gone from `uncountedTerminatedPods` to the counters.
pub fn settle(status: &mut JobStatus, is_tracked: impl Fn(&str) -> bool) {
    let uncounted = &mut status.uncounted_terminated_pods;
    for (list, count) in [
        (&mut uncounted.succeeded, &mut status.succeeded),
        (&mut uncounted.failed, &mut status.failed),
    ] {
        let before = list.len();
        list.retain(|uid| is_tracked(uid));
        *count += i64::try_from(before - list.len()).unwrap_or(0);
    }
}

/// Updates the Suspended condition and the start time. Returns the condition's new value if it
/// changed.
pub fn update_suspended(job: &Job, status: &mut JobStatus, now: Timestamp) -> Option<bool> {
    let before = status
        .conditions
        .iter()
        .find(|condition| condition.r#type == condition_type::SUSPENDED)
        .map(|condition| condition.status == ConditionStatus::True);
    let turned = match (job.spec.suspend, before) {
        (true, None | Some(false)) => true,
        (false, Some(true)) => false,
        _ => return None,
    };
    let (value, reason, message) = if turned {
        (ConditionStatus::True, "JobSuspended", "Job suspended")
    } else {
        (ConditionStatus::False, "JobResumed", "Job resumed")
    };
    put(&mut status.conditions, condition_type::SUSPENDED, reason, message, now);
    if let Some(condition) =
        status.conditions.iter_mut().find(|condition| condition.r#type == condition_type::SUSPENDED)
    {
        condition.status = value;
    }
    status.start_time = (!turned).then(|| second(now));
    Some(turned)
}

/// Sets a condition of the status to true.
pub fn put(
    conditions: &mut Vec<Condition>,
    kind: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    conditions.retain(|condition| condition.r#type != kind);
    let now = Some(second(now));
    conditions.push(Condition {
        r#type: kind.to_owned(),
        status: ConditionStatus::True,
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_probe_time: now,
        last_transition_time: now,
        ..Condition::default()
    });
}

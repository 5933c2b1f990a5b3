//! Computes the counters and conditions in a Job's status. No I/O.

use jiff::Timestamp;

use super::{Job, JobStatus};
use crate::model::{Condition, ConditionStatus, condition_type, truncate_to_seconds};

/// Moves pods whose tracking finalizer is gone from `uncountedTerminatedPods` to the counters.
pub fn count_untracked_pods(status: &mut JobStatus, is_tracked: impl Fn(&str) -> bool) {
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
    let is_suspended = match (job.spec.suspend, before) {
        (true, None | Some(false)) => true,
        (false, Some(true)) => false,
        _ => return None,
    };
    let (value, reason, message) = if is_suspended {
        (ConditionStatus::True, "JobSuspended", "Job suspended")
    } else {
        (ConditionStatus::False, "JobResumed", "Job resumed")
    };
    set_condition_true(&mut status.conditions, condition_type::SUSPENDED, reason, message, now);
    if let Some(condition) =
        status.conditions.iter_mut().find(|condition| condition.r#type == condition_type::SUSPENDED)
    {
        condition.status = value;
    }
    status.start_time = (!is_suspended).then(|| truncate_to_seconds(now));
    Some(is_suspended)
}

/// Sets a condition of the status to true.
pub fn set_condition_true(
    conditions: &mut Vec<Condition>,
    type_: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    conditions.retain(|condition| condition.r#type != type_);
    let now = Some(truncate_to_seconds(now));
    conditions.push(Condition {
        r#type: type_.to_owned(),
        status: ConditionStatus::True,
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_probe_time: now,
        last_transition_time: now,
        ..Condition::default()
    });
}

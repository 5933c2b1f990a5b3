//! Counts a Job's pods and decides which to create and delete. No I/O.
//!
//! Invariant: a pod is counted once. Its UID is in `uncountedTerminatedPods` before its finalizer
//! is removed, and moves to a counter only after that ([`count_untracked_pods`]).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};

use super::{
    Job, JobStatus, TRACKING_FINALIZER,
    backoff::{self, BackoffState},
    indexes::Indexes,
    policy::{FailureDecision, evaluate, matching_success_rule},
    status::{count_untracked_pods, set_condition_true, update_suspended},
};
use crate::{
    model::{
        Condition, ConditionStatus, Pod, PodPhase, RestartPolicy, TemplateSpec, condition_type,
        truncate_to_seconds,
    },
    pod_control::{BURST_MAX, sort_for_deletion},
    run::min_delay,
};

/// Maximum number of UIDs in `uncountedTerminatedPods`.
const UNCOUNTED_MAX: usize = 500;

/// Whether a Job succeeded or failed, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub success: bool,
    pub reason: String,
    pub message: String,
}

impl Outcome {
    fn failure(reason: &str, message: &str) -> Option<Self> {
        Some(Self { success: false, reason: reason.to_owned(), message: message.to_owned() })
    }

    /// The condition type that is set while the Job's pods terminate.
    fn interim_condition(&self) -> &'static str {
        if self.success {
            condition_type::SUCCESS_CRITERIA_MET
        } else {
            condition_type::FAILURE_TARGET
        }
    }

    fn terminal_condition(&self) -> &'static str {
        if self.success { condition_type::COMPLETE } else { condition_type::FAILED }
    }
}

/// A pod to create.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NewPod {
    /// Completion index.
    pub index: Option<i64>,
    /// Counted and ignored failures of the index, if `backoffLimitPerIndex` is set.
    pub failures: Option<backoff::IndexFailures>,
}

/// The actions of one sync.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Pods to create.
    pub create: Vec<NewPod>,
    /// Pods to delete. They are counted when their finalizers are removed.
    pub delete: Vec<Arc<Pod>>,
    /// Pods to delete without counting them. Their finalizers are removed first.
    pub remove: Vec<Arc<Pod>>,
    /// Pods whose finalizers are removed once the status is written.
    pub release: Vec<Arc<Pod>>,
    /// Whether `UNCOUNTED_MAX` was reached, so that finished pods may remain to be counted.
    pub has_more_to_count: bool,
    /// The status to write before removing finalizers from `release`.
    pub status: JobStatus,
    /// The outcome, if the Job is finishing.
    pub outcome: Option<Outcome>,
    /// `Some(true)` if this sync suspends the Job, `Some(false)` if it resumes it.
    pub suspension_change: Option<bool>,
    /// The updated backoff state.
    pub failures: BackoffState,
    /// Requeue delay.
    pub requeue_after: Option<Duration>,
}

/// The completion index of a pod.
pub fn index(pod: &Pod) -> Option<i64> {
    pod.metadata.annotation(super::COMPLETION_INDEX).parse().ok().filter(|index| *index >= 0)
}

fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.has_finalizer(TRACKING_FINALIZER)
}

/// Whether a pod counts as failed. A terminating pod that has not succeeded counts as failed,
/// unless the Job replaces only fully terminated pods.
fn has_failed(job: &Job, pod: &Pod) -> bool {
    let deleted = pod.metadata.is_terminating() && pod.status.phase != PodPhase::Succeeded;
    pod.status.phase == PodPhase::Failed || (deleted && !job.spec.replaces_only_failed())
}

/// The observed state that a plan is computed from.
struct Observed<'a> {
    job: &'a Job,
    pods: &'a [Arc<Pod>],
    active: Vec<Arc<Pod>>,
    terminating: i64,
    succeeded: i64,
    failed: i64,
    succeeded_indexes: Indexes,
    failed_indexes: Option<Indexes>,
    /// The last failed pod of each index that awaits a replacement pod. The replacement inherits
    /// the failed pod's failure count.
    predecessors: BTreeMap<i64, Arc<Pod>>,
    now: Timestamp,
}

/// Plans one sync. `pods` are the pods that the Job owns.
pub fn plan(job: &Job, pods: &[Arc<Pod>], failures: BackoffState, now: Timestamp) -> Plan {
    let mut status = job.status.clone();
    let mut plan = Plan::default();
    let completions = job.spec.completions.unwrap_or(0);
    let in_range =
        |pod: &Pod| !job.spec.is_indexed() || index(pod).is_some_and(|index| index < completions);
    let uncounted = &status.uncounted_terminated_pods;
    let is_countable = |pod: &&Arc<Pod>| is_tracked(pod) && in_range(pod);
    let new_succeeded: Vec<_> = pods
        .iter()
        .filter(is_countable)
        .filter(|pod| pod.status.phase == PodPhase::Succeeded)
        .filter(|pod| !uncounted.succeeded.contains(&pod.metadata.uid))
        .collect();
    let new_failed: Vec<_> = pods
        .iter()
        .filter(is_countable)
        .filter(|pod| has_failed(job, pod))
        .filter(|pod| !uncounted.failed.contains(&pod.metadata.uid))
        .collect();
    let policy = job.spec.pod_failure_policy.as_ref();
    let counted =
        new_failed.iter().filter(|pod| evaluate(policy, pod) != FailureDecision::Ignore).count();
    let len = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let active: Vec<_> = pods.iter().filter(|pod| pod.is_active()).cloned().collect();
    let mut observed = Observed {
        job,
        pods,
        terminating: len(pods
            .iter()
            .filter(|pod| pod.metadata.is_terminating() && !pod.is_terminal())
            .count()),
        succeeded: status.succeeded + len(new_succeeded.len() + uncounted.succeeded.len()),
        failed: status.failed + len(counted + uncounted.failed.len()),
        active,
        succeeded_indexes: Indexes::default(),
        failed_indexes: None,
        predecessors: BTreeMap::new(),
        now,
    };
    if status.start_time.is_none() && !job.spec.suspend {
        status.start_time = Some(truncate_to_seconds(now));
    }
    plan.failures = failures.updated(&new_succeeded, &new_failed);
    plan.outcome = find_outcome(&observed, &status, &mut plan.requeue_after);
    let recorded_indexes = Indexes::parse(&status.completed_indexes, completions);
    if job.spec.is_indexed() {
        observed.succeeded_indexes = recorded_indexes.clone();
        let new_indexes = new_succeeded.iter().filter_map(|pod| index(pod));
        new_indexes.for_each(|index| observed.succeeded_indexes.insert(index));
        observed.succeeded = observed.succeeded_indexes.len();
        if job.spec.backoff_limit_per_index.is_some() {
            apply_index_backoff_limits(&mut observed, &status, &mut plan.outcome);
        }
        if plan.outcome.is_none()
            && let Some(rule) = matching_success_rule(job, completions, &observed.succeeded_indexes)
        {
            plan.outcome = Some(Outcome {
                success: true,
                reason: "SuccessPolicy".into(),
                message: format!("Matched rules at index {rule}"),
            });
        }
    }
    let mut remaining = observed.active.clone();
    if plan.outcome.is_some() {
        plan.delete = std::mem::take(&mut remaining);
        observed.terminating += len(plan.delete.len());
    } else if !job.metadata.is_terminating() {
        manage(&observed, &mut plan);
        remaining.retain(|pod| {
            !plan.remove.iter().any(|removed| removed.metadata.uid == pod.metadata.uid)
        });
        observed.terminating += len(plan.remove.len());
        let is_idle = remaining.is_empty() && plan.create.is_empty();
        let complete = match job.spec.completions {
            None => observed.succeeded > 0 && is_idle,
            Some(completions) => observed.succeeded >= completions && is_idle,
        };
        if complete {
            let message = "Reached expected number of succeeded pods".to_owned();
            plan.outcome =
                Some(Outcome { success: true, reason: "CompletionsReached".into(), message });
        } else {
            plan.suspension_change = update_suspended(job, &mut status, now);
        }
    }
    status.active = len(remaining.len() + plan.create.len());
    status.ready = Some(len(remaining.iter().filter(|pod| pod.is_ready()).count()));
    status.terminating = Some(observed.terminating);
    track_finished_pods(&observed, &mut plan, &mut status, &recorded_indexes);
    if let Some(outcome) = &plan.outcome {
        let interim = outcome.interim_condition();
        if !Condition::is_true(&status.conditions, interim) {
            set_condition_true(
                &mut status.conditions,
                interim,
                &outcome.reason,
                &outcome.message,
                now,
            );
        }
    }
    plan.status = status;
    plan
}

/// Returns the outcome already recorded in an interim condition, or else the reason for failing the
/// Job, if any.
fn find_outcome(
    observed: &Observed<'_>,
    status: &JobStatus,
    requeue_after: &mut Option<Duration>,
) -> Option<Outcome> {
    let job = observed.job;
    for (type_, success) in
        [(condition_type::SUCCESS_CRITERIA_MET, true), (condition_type::FAILURE_TARGET, false)]
    {
        let interim = status.conditions.iter().find(|condition| {
            condition.r#type == type_ && condition.status == ConditionStatus::True
        });
        if let Some(interim) = interim {
            return Some(Outcome {
                success,
                reason: interim.reason.clone(),
                message: interim.message.clone(),
            });
        }
    }
    let policy = job.spec.pod_failure_policy.as_ref();
    let failed = observed.pods.iter().filter(|pod| has_failed(job, pod));
    let mut messages = failed.filter_map(|pod| match evaluate(policy, pod) {
        FailureDecision::FailJob(messages) => Some(messages),
        _ => None,
    });
    if let Some(messages) = policy.and_then(|_| messages.next()) {
        return Outcome::failure("PodFailurePolicy", &messages);
    }
    if observed.failed > job.spec.backoff_limit || restarted_too_often(job, observed.pods) {
        return Outcome::failure(
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        );
    }
    if let Some(seconds) = job.spec.active_deadline_seconds
        && let Some(since) = status.start_time
        && !job.spec.suspend
    {
        let remaining =
            SignedDuration::from_secs(seconds).saturating_sub(observed.now.duration_since(since));
        if !remaining.is_positive() {
            return Outcome::failure(
                "DeadlineExceeded",
                "Job was active longer than specified deadline",
            );
        }
        *requeue_after = min_delay(*requeue_after, Duration::try_from(remaining).ok());
    }
    None
}

fn restarted_too_often(job: &Job, pods: &[Arc<Pod>]) -> bool {
    if TemplateSpec::from_template(&job.spec.template).restart_policy != RestartPolicy::OnFailure {
        return false;
    }
    let running =
        pods.iter().filter(|pod| matches!(pod.status.phase, PodPhase::Running | PodPhase::Pending));
    let restarts: i64 = running.map(|pod| pod.restarts()).sum();
    let limit = job.spec.backoff_limit;
    if limit == 0 { restarts > 0 } else { restarts >= limit }
}

/// Finds the indexes that have failed permanently, and the failed pods whose replacements inherit
/// their failure count.
fn apply_index_backoff_limits(
    observed: &mut Observed<'_>,
    status: &JobStatus,
    outcome: &mut Option<Outcome>,
) {
    let job = observed.job;
    let completions = job.spec.completions.unwrap_or(0);
    let limit = job.spec.backoff_limit_per_index.unwrap_or(0);
    let policy = job.spec.pod_failure_policy.as_ref();
    let mut failed_indexes =
        Indexes::parse(status.failed_indexes.as_deref().unwrap_or_default(), completions);
    let failed = || {
        let tracked = observed.pods.iter().filter(|pod| is_tracked(pod) && has_failed(job, pod));
        tracked.filter_map(|pod| Some((index(pod).filter(|index| *index < completions)?, pod)))
    };
    for (index, pod) in failed() {
        let decision = evaluate(policy, pod);
        let exceeds =
            backoff::index_failures(pod).counted >= limit && decision != FailureDecision::Ignore;
        if !observed.succeeded_indexes.contains(index)
            && (exceeds || decision == FailureDecision::FailIndex)
        {
            failed_indexes.insert(index);
        }
    }
    if outcome.is_none() {
        let all_finished = failed_indexes.len() + observed.succeeded_indexes.len() >= completions;
        if job.spec.max_failed_indexes.is_some_and(|max| failed_indexes.len() > max) {
            *outcome = Outcome::failure(
                "MaxFailedIndexesExceeded",
                "Job has exceeded the specified maximal number of failed indexes",
            );
        } else if !failed_indexes.is_empty() && all_finished {
            *outcome = Outcome::failure("FailedIndexes", "Job has failed indexes");
        }
    }
    let active: Vec<_> = observed.active.iter().filter_map(|pod| index(pod)).collect();
    let mut predecessors: BTreeMap<i64, Arc<Pod>> = BTreeMap::new();
    for (index, pod) in failed() {
        if observed.succeeded_indexes.contains(index)
            || failed_indexes.contains(index)
            || active.contains(&index)
        {
            continue;
        }
        let rank = |pod: &Pod| (backoff::total_index_failures(pod), pod.finished_at());
        if predecessors.get(&index).is_none_or(|previous| rank(previous) <= rank(pod)) {
            predecessors.insert(index, Arc::clone(pod));
        }
    }
    observed.failed_indexes = Some(failed_indexes);
    observed.predecessors = predecessors;
}

/// Plans pod creations and removals to reach the desired number of active pods.
fn manage(observed: &Observed<'_>, plan: &mut Plan) {
    let job = observed.job;
    if job.spec.suspend {
        plan.remove = observed.active.clone();
        return;
    }
    let active = i64::try_from(observed.active.len()).unwrap_or(i64::MAX);
    let desired = match job.spec.completions {
        None if observed.succeeded > 0 => active,
        None => job.spec.parallelism,
        Some(completions) => {
            (completions - observed.succeeded).clamp(0, job.spec.parallelism.max(0))
        }
    };
    plan.remove = surplus_pods(observed, usize::try_from(active - desired).unwrap_or(0));
    plan.remove.truncate(BURST_MAX);
    if !plan.remove.is_empty() {
        return;
    }
    let terminating = if job.spec.replaces_only_failed() { observed.terminating } else { 0 };
    let missing = usize::try_from(desired - terminating - active).unwrap_or(0).min(BURST_MAX);
    if missing == 0 {
        return;
    }
    let per_index = job.spec.backoff_limit_per_index.is_some();
    if !per_index && let Some(delay) = plan.failures.remaining(observed.now) {
        plan.requeue_after = min_delay(plan.requeue_after, Some(delay));
        return;
    }
    if !job.spec.is_indexed() {
        plan.create = vec![NewPod::default(); missing];
        return;
    }
    for index in pending_indexes(observed).take(missing) {
        let predecessor = observed.predecessors.get(&index);
        if let Some(delay) = predecessor
            .filter(|_| per_index)
            .and_then(|pod| backoff::remaining_index_backoff(pod, observed.now))
        {
            plan.requeue_after = min_delay(plan.requeue_after, Some(delay));
            continue;
        }
        let inherited =
            || predecessor.map(|pod| backoff::inherited_failures(job, pod)).unwrap_or_default();
        plan.create.push(NewPod { index: Some(index), failures: per_index.then(inherited) });
    }
}

/// Indexes that have no pod and have neither succeeded nor failed permanently, in order.
fn pending_indexes(observed: &Observed<'_>) -> impl Iterator<Item = i64> {
    let is_terminating = |pod: &&Arc<Pod>| {
        pod.metadata.is_terminating()
            && !pod.is_terminal()
            && observed.job.spec.replaces_only_failed()
    };
    let terminating = observed.pods.iter().filter(is_terminating);
    let occupied: Indexes =
        observed.active.iter().chain(terminating).filter_map(|pod| index(pod)).collect();
    let failed_indexes = observed.failed_indexes.clone().unwrap_or_default();
    let succeeded_indexes = observed.succeeded_indexes.clone();
    let missing: Vec<_> = occupied
        .missing(observed.job.spec.completions.unwrap_or(0))
        .filter(|index| !succeeded_indexes.contains(*index) && !failed_indexes.contains(*index))
        .take(BURST_MAX)
        .collect();
    missing.into_iter()
}

/// Selects at least `min_count` active pods to remove. For an indexed Job, every pod with a
/// duplicate or invalid index is selected.
fn surplus_pods(observed: &Observed<'_>, min_count: usize) -> Vec<Arc<Pod>> {
    let completions = observed.job.spec.completions.unwrap_or(0);
    let mut remaining = observed.active.clone();
    sort_for_deletion(&mut remaining, |_| 0);
    let mut surplus = Vec::new();
    if observed.job.spec.is_indexed() {
        let mut kept_indexes = Indexes::default();
        // If several pods have the same index, keep the pod that is last in deletion order.
        let mut keep = Vec::new();
        let mut invalid = Vec::new();
        for pod in remaining.into_iter().rev() {
            match index(&pod).filter(|index| *index < completions && !kept_indexes.contains(*index))
            {
                Some(index) => {
                    kept_indexes.insert(index);
                    keep.push(pod);
                }
                None => invalid.push(pod),
            }
        }
        keep.reverse();
        remaining = keep;
        surplus = invalid;
    }
    let extra = min_count.saturating_sub(surplus.len());
    surplus.extend(remaining.into_iter().take(extra));
    surplus
}

/// Records finished pods in the status. Adds to the plan the pods whose finalizers can then be
/// removed, and whether more may remain.
fn track_finished_pods(
    observed: &Observed<'_>,
    plan: &mut Plan,
    status: &mut JobStatus,
    recorded_indexes: &Indexes,
) {
    let job = observed.job;
    let completions = job.spec.completions.unwrap_or(0);
    let policy = job.spec.pod_failure_policy.as_ref();
    let tracked: Vec<_> = observed
        .pods
        .iter()
        .filter(|pod| is_tracked(pod))
        .map(|pod| pod.metadata.uid.clone())
        .collect();
    count_untracked_pods(status, |uid| tracked.iter().any(|other| other == uid));
    let removed =
        |pod: &Pod| plan.remove.iter().any(|other_pod| other_pod.metadata.uid == pod.metadata.uid);
    let mut pods: Vec<_> =
        observed.pods.iter().filter(|pod| is_tracked(pod) && !removed(pod)).collect();
    pods.sort_by_key(|pod| index(pod));
    let mut succeeded_indexes = recorded_indexes.clone();
    let mut release = Vec::new();
    let mut has_more = false;
    let job_failed = plan.outcome.as_ref().is_some_and(|outcome| !outcome.success);
    for pod in pods {
        let failed = has_failed(job, pod);
        let succeeded = pod.status.phase == PodPhase::Succeeded;
        let awaits_replacement = || {
            index(pod)
                .and_then(|index| observed.predecessors.get(&index))
                .is_some_and(|other| other.metadata.uid == pod.metadata.uid)
        };
        let can_release = job.metadata.is_terminating()
            || plan.outcome.is_some()
            || succeeded
            || (failed && !awaits_replacement());
        if !can_release {
            continue;
        }
        release.push(Arc::clone(pod));
        let uid = &pod.metadata.uid;
        let valid = index(pod).filter(|index| *index < completions);
        let uncounted = &mut status.uncounted_terminated_pods;
        if succeeded && !uncounted.failed.contains(uid) {
            match valid.filter(|_| job.spec.is_indexed()) {
                Some(index) => succeeded_indexes.insert(index),
                None if !job.spec.is_indexed() && !uncounted.succeeded.contains(uid) => {
                    uncounted.succeeded.push(uid.clone());
                }
                None => {}
            }
        } else if (failed || job_failed)
            && !uncounted.failed.contains(uid)
            && (!job.spec.is_indexed() || valid.is_some())
            && evaluate(policy, pod) != FailureDecision::Ignore
        {
            uncounted.failed.push(uid.clone());
        }
        // Completed indexes add no UIDs, but count towards the limit so that a large Job does not
        // starve other Jobs.
        let indexes =
            usize::try_from(succeeded_indexes.len() - recorded_indexes.len()).unwrap_or(0);
        if indexes + uncounted.succeeded.len() + uncounted.failed.len() >= UNCOUNTED_MAX {
            has_more = true;
            break;
        }
    }
    if job.spec.is_indexed() {
        status.succeeded = succeeded_indexes.len();
        status.completed_indexes = succeeded_indexes.to_string();
        status.failed_indexes = observed.failed_indexes.as_ref().map(ToString::to_string);
    }
    plan.release = release;
    plan.has_more_to_count = has_more;
}

/// Sets the terminal condition of a finishing Job once all pods are counted and none is
/// terminating. Returns whether it did.
pub fn finish(status: &mut JobStatus, plan: &Plan, now: Timestamp) -> bool {
    let Some(outcome) = &plan.outcome else { return false };
    let uncounted = &status.uncounted_terminated_pods;
    if plan.has_more_to_count
        || !uncounted.succeeded.is_empty()
        || !uncounted.failed.is_empty()
        || status.terminating.unwrap_or(0) > 0
    {
        return false;
    }
    set_condition_true(
        &mut status.conditions,
        outcome.terminal_condition(),
        &outcome.reason,
        &outcome.message,
        now,
    );
    if outcome.success {
        status.completion_time = Some(truncate_to_seconds(now));
    }
    true
}

//! Counts a Job's pods and decides which to create and delete. No I/O.
//!
//! Invariant: a pod is counted once. Its UID is in `uncountedTerminatedPods` before its finalizer
//! is removed, and moves to a counter only after that ([`settle`]).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};

use super::{
    Job, JobStatus, TRACKING,
    backoff::{self, Failures},
    indexes::Indexes,
    policy::{Verdict, evaluate, success},
    status::{put, settle, update_suspended},
};
use crate::{
    model::{
        Condition, ConditionStatus, Pod, PodPhase, RestartPolicy, TemplateSpec, condition_type,
        second,
    },
    pod_control::{BURST_MAX, sort_for_deletion},
    run::sooner,
};

/// Maximum number of UIDs in `uncountedTerminatedPods`.
const UNCOUNTED_MAX: usize = 500;

/// The outcome of a Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    pub success: bool,
    pub reason: String,
    pub message: String,
}

impl End {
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
    pub more: bool,
    /// The status to write before removing finalizers from `release`.
    pub status: JobStatus,
    /// The outcome, if the Job is finishing.
    pub end: Option<End>,
    /// `Some(true)` if this sync suspends the Job, `Some(false)` if it resumes it.
    pub suspension_change: Option<bool>,
    /// The updated backoff state.
    pub failures: Failures,
    /// Requeue delay.
    pub requeue_after: Option<Duration>,
}

/// The completion index of a pod.
pub fn index(pod: &Pod) -> Option<i64> {
    pod.metadata.annotation(super::COMPLETION_INDEX).parse().ok().filter(|index| *index >= 0)
}

fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.has_finalizer(TRACKING)
}

/// Whether a pod counts as failed. A terminating pod that has not succeeded counts as failed,
/// unless the Job replaces only fully terminated pods.
fn has_failed(job: &Job, pod: &Pod) -> bool {
    let deleted = pod.metadata.is_deleted() && pod.status.phase != PodPhase::Succeeded;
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
    done: Indexes,
    failed_indexes: Option<Indexes>,
    /// The last failed pod of each index that awaits a replacement pod. The replacement inherits
    /// the failed pod's failure count.
    predecessors: BTreeMap<i64, Arc<Pod>>,
    now: Timestamp,
}

/// Plans one sync. `pods` are the pods that the Job owns.
pub fn plan(job: &Job, pods: &[Arc<Pod>], failures: Failures, now: Timestamp) -> Plan {
    let mut status = job.status.clone();
    let mut plan = Plan::default();
    let completions = job.spec.completions.unwrap_or(0);
    let in_range =
        |pod: &Pod| !job.spec.is_indexed() || index(pod).is_some_and(|index| index < completions);
    let uncounted = &status.uncounted_terminated_pods;
    let counts = |pod: &&Arc<Pod>| is_tracked(pod) && in_range(pod);
    let new_done: Vec<_> = pods
        .iter()
        .filter(counts)
        .filter(|pod| pod.status.phase == PodPhase::Succeeded)
        .filter(|pod| !uncounted.succeeded.contains(&pod.metadata.uid))
        .collect();
    let new_failed: Vec<_> = pods
        .iter()
        .filter(counts)
        .filter(|pod| has_failed(job, pod))
        .filter(|pod| !uncounted.failed.contains(&pod.metadata.uid))
        .collect();
    let policy = job.spec.pod_failure_policy.as_ref();
    let counted = new_failed.iter().filter(|pod| evaluate(policy, pod) != Verdict::Ignore).count();
    let len = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let active: Vec<_> = pods.iter().filter(|pod| pod.is_active()).cloned().collect();
    let mut observed = Observed {
        job,
        pods,
        terminating: len(pods
            .iter()
            .filter(|pod| pod.metadata.is_deleted() && !pod.has_ended())
            .count()),
        succeeded: status.succeeded + len(new_done.len() + uncounted.succeeded.len()),
        failed: status.failed + len(counted + uncounted.failed.len()),
        active,
        done: Indexes::default(),
        failed_indexes: None,
        predecessors: BTreeMap::new(),
        now,
    };
    if status.start_time.is_none() && !job.spec.suspend {
        status.start_time = Some(second(now));
    }
    plan.failures = failures.after(&new_done, &new_failed);
    plan.end = failure(&observed, &status, &mut plan.requeue_after);
    let before = Indexes::parse(&status.completed_indexes, completions);
    if job.spec.is_indexed() {
        observed.done = before.clone();
        let fresh = new_done.iter().filter_map(|pod| index(pod));
        fresh.for_each(|index| observed.done.insert(index));
        observed.succeeded = observed.done.len();
        if job.spec.backoff_limit_per_index.is_some() {
            by_index(&mut observed, &status, &mut plan.end);
        }
        if plan.end.is_none()
            && let Some(rule) = success(job, completions, &observed.done)
        {
            plan.end = Some(End {
                success: true,
                reason: "SuccessPolicy".into(),
                message: format!("Matched rules at index {rule}"),
            });
        }
    }
    let mut left = observed.active.clone();
    if plan.end.is_some() {
        plan.delete = std::mem::take(&mut left);
        observed.terminating += len(plan.delete.len());
    } else if !job.metadata.is_deleted() {
        manage(&observed, &mut plan);
        left.retain(|pod| !plan.remove.iter().any(|gone| gone.metadata.uid == pod.metadata.uid));
        observed.terminating += len(plan.remove.len());
        let idle = left.is_empty() && plan.create.is_empty();
        let complete = match job.spec.completions {
            None => observed.succeeded > 0 && idle,
            Some(completions) => observed.succeeded >= completions && idle,
        };
        if complete {
            let message = "Reached expected number of succeeded pods".to_owned();
            plan.end = Some(End { success: true, reason: "CompletionsReached".into(), message });
        } else {
            plan.suspension_change = update_suspended(job, &mut status, now);
        }
    }
    status.active = len(left.len() + plan.create.len());
    status.ready = Some(len(left.iter().filter(|pod| pod.is_ready()).count()));
    status.terminating = Some(observed.terminating);
    track(&observed, &mut plan, &mut status, &before);
    if let Some(end) = &plan.end {
        let interim = end.interim_condition();
        if !Condition::is_true(&status.conditions, interim) {
            put(&mut status.conditions, interim, &end.reason, &end.message, now);
        }
    }
    plan.status = status;
    plan
}

/// Returns the outcome already recorded in an interim condition, or else the reason for failing the
/// Job, if any.
fn failure(
    observed: &Observed<'_>,
    status: &JobStatus,
    again: &mut Option<Duration>,
) -> Option<End> {
    let job = observed.job;
    for (kind, success) in
        [(condition_type::SUCCESS_CRITERIA_MET, true), (condition_type::FAILURE_TARGET, false)]
    {
        let found = status.conditions.iter().find(|condition| {
            condition.r#type == kind && condition.status == ConditionStatus::True
        });
        if let Some(found) = found {
            return Some(End {
                success,
                reason: found.reason.clone(),
                message: found.message.clone(),
            });
        }
    }
    let policy = job.spec.pod_failure_policy.as_ref();
    let failed = observed.pods.iter().filter(|pod| has_failed(job, pod));
    let mut words = failed.filter_map(|pod| match evaluate(policy, pod) {
        Verdict::FailJob(words) => Some(words),
        _ => None,
    });
    if let Some(words) = policy.and_then(|_| words.next()) {
        return End::failure("PodFailurePolicy", &words);
    }
    if observed.failed > job.spec.backoff_limit || restarted_too_often(job, observed.pods) {
        return End::failure("BackoffLimitExceeded", "Job has reached the specified backoff limit");
    }
    if let Some(seconds) = job.spec.active_deadline_seconds
        && let Some(since) = status.start_time
        && !job.spec.suspend
    {
        let left =
            SignedDuration::from_secs(seconds).saturating_sub(observed.now.duration_since(since));
        if !left.is_positive() {
            return End::failure(
                "DeadlineExceeded",
                "Job was active longer than specified deadline",
            );
        }
        *again = sooner(*again, Duration::try_from(left).ok());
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
fn by_index(observed: &mut Observed<'_>, status: &JobStatus, end: &mut Option<End>) {
    let job = observed.job;
    let completions = job.spec.completions.unwrap_or(0);
    let limit = job.spec.backoff_limit_per_index.unwrap_or(0);
    let policy = job.spec.pod_failure_policy.as_ref();
    let mut given_up =
        Indexes::parse(status.failed_indexes.as_deref().unwrap_or_default(), completions);
    let failed = || {
        let tracked = observed.pods.iter().filter(|pod| is_tracked(pod) && has_failed(job, pod));
        tracked.filter_map(|pod| Some((index(pod).filter(|index| *index < completions)?, pod)))
    };
    for (index, pod) in failed() {
        let verdict = evaluate(policy, pod);
        let exceeds = backoff::index_failures(pod).counted >= limit && verdict != Verdict::Ignore;
        if !observed.done.has(index) && (exceeds || verdict == Verdict::FailIndex) {
            given_up.insert(index);
        }
    }
    if end.is_none() {
        let all = given_up.len() + observed.done.len() >= completions;
        if job.spec.max_failed_indexes.is_some_and(|most| given_up.len() > most) {
            *end = End::failure(
                "MaxFailedIndexesExceeded",
                "Job has exceeded the specified maximal number of failed indexes",
            );
        } else if !given_up.is_empty() && all {
            *end = End::failure("FailedIndexes", "Job has failed indexes");
        }
    }
    let active: Vec<_> = observed.active.iter().filter_map(|pod| index(pod)).collect();
    let mut predecessors: BTreeMap<i64, Arc<Pod>> = BTreeMap::new();
    for (index, pod) in failed() {
        if observed.done.has(index) || given_up.has(index) || active.contains(&index) {
            continue;
        }
        let rank = |pod: &Pod| (backoff::all_index_failures(pod), pod.finished_at());
        if predecessors.get(&index).is_none_or(|known| rank(known) <= rank(pod)) {
            predecessors.insert(index, Arc::clone(pod));
        }
    }
    observed.failed_indexes = Some(given_up);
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
    let wanted = match job.spec.completions {
        None if observed.succeeded > 0 => active,
        None => job.spec.parallelism,
        Some(completions) => {
            (completions - observed.succeeded).clamp(0, job.spec.parallelism.max(0))
        }
    };
    plan.remove = superfluous(observed, usize::try_from(active - wanted).unwrap_or(0));
    plan.remove.truncate(BURST_MAX);
    if !plan.remove.is_empty() {
        return;
    }
    let leaving = if job.spec.replaces_only_failed() { observed.terminating } else { 0 };
    let missing = usize::try_from(wanted - leaving - active).unwrap_or(0).min(BURST_MAX);
    if missing == 0 {
        return;
    }
    let per_index = job.spec.backoff_limit_per_index.is_some();
    if !per_index && let Some(wait) = plan.failures.wait(observed.now) {
        plan.requeue_after = sooner(plan.requeue_after, Some(wait));
        return;
    }
    if !job.spec.is_indexed() {
        plan.create = vec![NewPod::default(); missing];
        return;
    }
    for index in vacant(observed).take(missing) {
        let before = observed.predecessors.get(&index);
        if let Some(wait) =
            before.filter(|_| per_index).and_then(|pod| backoff::index_wait(pod, observed.now))
        {
            plan.requeue_after = sooner(plan.requeue_after, Some(wait));
            continue;
        }
        let inherited = || before.map(|pod| backoff::inherited(job, pod)).unwrap_or_default();
        plan.create.push(NewPod { index: Some(index), failures: per_index.then(inherited) });
    }
}

/// Indexes that have no pod and have neither succeeded nor failed permanently, in order.
fn vacant(observed: &Observed<'_>) -> impl Iterator<Item = i64> {
    let leaves = |pod: &&Arc<Pod>| {
        pod.metadata.is_deleted() && !pod.has_ended() && observed.job.spec.replaces_only_failed()
    };
    let leaving = observed.pods.iter().filter(leaves);
    let taken: Indexes =
        observed.active.iter().chain(leaving).filter_map(|pod| index(pod)).collect();
    let given_up = observed.failed_indexes.clone().unwrap_or_default();
    let done = observed.done.clone();
    let absent: Vec<_> = taken
        .absent(observed.job.spec.completions.unwrap_or(0))
        .filter(|index| !done.has(*index) && !given_up.has(*index))
        .take(BURST_MAX)
        .collect();
    absent.into_iter()
}

/// Selects at least `least` active pods to remove. For an indexed Job, every pod with a duplicate
/// or invalid index is selected.
fn superfluous(observed: &Observed<'_>, least: usize) -> Vec<Arc<Pod>> {
    let completions = observed.job.spec.completions.unwrap_or(0);
    let mut left = observed.active.clone();
    sort_for_deletion(&mut left, |_| 0);
    let mut gone = Vec::new();
    if observed.job.spec.is_indexed() {
        let mut kept = Indexes::default();
        // If several pods have the same index, keep the pod that is last in deletion order.
        let mut keep = Vec::new();
        let mut drop = Vec::new();
        for pod in left.into_iter().rev() {
            match index(&pod).filter(|index| *index < completions && !kept.has(*index)) {
                Some(index) => {
                    kept.insert(index);
                    keep.push(pod);
                }
                None => drop.push(pod),
            }
        }
        keep.reverse();
        left = keep;
        gone = drop;
    }
    let more = least.saturating_sub(gone.len());
    gone.extend(left.into_iter().take(more));
    gone
}

/// Records finished pods in the status. Adds to the plan the pods whose finalizers can then be
/// removed, and whether more may remain.
fn track(observed: &Observed<'_>, plan: &mut Plan, status: &mut JobStatus, before: &Indexes) {
    let job = observed.job;
    let completions = job.spec.completions.unwrap_or(0);
    let policy = job.spec.pod_failure_policy.as_ref();
    let tracked: Vec<_> = observed
        .pods
        .iter()
        .filter(|pod| is_tracked(pod))
        .map(|pod| pod.metadata.uid.clone())
        .collect();
    settle(status, |uid| tracked.iter().any(|one| one == uid));
    let removed = |pod: &Pod| plan.remove.iter().any(|gone| gone.metadata.uid == pod.metadata.uid);
    let mut pods: Vec<_> =
        observed.pods.iter().filter(|pod| is_tracked(pod) && !removed(pod)).collect();
    pods.sort_by_key(|pod| index(pod));
    let mut done = before.clone();
    let mut release = Vec::new();
    let mut more = false;
    let failed_as_a_whole = plan.end.as_ref().is_some_and(|end| !end.success);
    for pod in pods {
        let failed = has_failed(job, pod);
        let succeeded = pod.status.phase == PodPhase::Succeeded;
        let awaited = || {
            index(pod)
                .and_then(|index| observed.predecessors.get(&index))
                .is_some_and(|one| one.metadata.uid == pod.metadata.uid)
        };
        let may_go =
            job.metadata.is_deleted() || plan.end.is_some() || succeeded || (failed && !awaited());
        if !may_go {
            continue;
        }
        release.push(Arc::clone(pod));
        let uid = &pod.metadata.uid;
        let valid = index(pod).filter(|index| *index < completions);
        let uncounted = &mut status.uncounted_terminated_pods;
        if succeeded && !uncounted.failed.contains(uid) {
            match valid.filter(|_| job.spec.is_indexed()) {
                Some(index) => done.insert(index),
                None if !job.spec.is_indexed() && !uncounted.succeeded.contains(uid) => {
                    uncounted.succeeded.push(uid.clone())
                }
                None => {}
            }
        } else if (failed || failed_as_a_whole)
            && !uncounted.failed.contains(uid)
            && (!job.spec.is_indexed() || valid.is_some())
            && evaluate(policy, pod) != Verdict::Ignore
        {
            uncounted.failed.push(uid.clone());
        }
        // Completed indexes add no UIDs, but count towards the limit so that a large Job does not
        // starve other Jobs.
        let indexes = usize::try_from(done.len() - before.len()).unwrap_or(0);
        if indexes + uncounted.succeeded.len() + uncounted.failed.len() >= UNCOUNTED_MAX {
            more = true;
            break;
        }
    }
    if job.spec.is_indexed() {
        status.succeeded = done.len();
        status.completed_indexes = done.to_string();
        status.failed_indexes = observed.failed_indexes.as_ref().map(ToString::to_string);
    }
    plan.release = release;
    plan.more = more;
}

/// Sets the terminal condition of a finishing Job once all pods are counted and none is
/// terminating. Returns whether it did.
pub fn finish(status: &mut JobStatus, plan: &Plan, now: Timestamp) -> bool {
    let Some(end) = &plan.end else { return false };
    let uncounted = &status.uncounted_terminated_pods;
    if plan.more
        || !uncounted.succeeded.is_empty()
        || !uncounted.failed.is_empty()
        || status.terminating.unwrap_or(0) > 0
    {
        return false;
    }
    put(&mut status.conditions, end.terminal_condition(), &end.reason, &end.message, now);
    if end.success {
        status.completion_time = Some(second(now));
    }
    true
}

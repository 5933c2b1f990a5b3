//! Decides when a CronJob starts a Job and which of its Jobs to delete. No I/O.

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use kontiki_api::cron::Schedule;
use kontiki_client::events::EventType;

use super::{ConcurrencyPolicy, CronJob, CronJobStatus};
use crate::{job::Job, model::condition_type};

/// Requeue slightly after the scheduled time, to tolerate clock skew.
const SCHEDULE_MARGIN: Duration = Duration::from_millis(100);
/// More missed starts than this produce a warning event.
const MISSED_STARTS_MAX: i64 = 100;

/// An event to record on the CronJob.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedEvent {
    pub type_: EventType,
    pub reason: &'static str,
    pub message: String,
}

/// A schedule that never fires, such as February 31. The text is upstream's.
#[derive(Debug, thiserror::Error)]
#[error("time difference between two schedules is less than 1 second")]
struct NeverFiresError;

/// The actions of one sync.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Scheduled time of the Job to create.
    pub start: Option<Timestamp>,
    /// Active Jobs to delete first, under the `Replace` policy.
    pub replace: Vec<Arc<Job>>,
    /// Finished Jobs that exceed the history limits.
    pub prune: Vec<Arc<Job>>,
    /// The new status, excluding the Job to create.
    pub status: CronJobStatus,
    pub events: Vec<PlannedEvent>,
    /// Requeue delay until the next scheduled time.
    pub requeue_after: Option<Duration>,
}

impl Plan {
    fn add_event(&mut self, type_: EventType, reason: &'static str, message: String) {
        self.events.push(PlannedEvent { type_, reason, message });
    }
}

/// The most recent due time, and the estimated number of starts missed since `earliest`.
struct MissedSchedules {
    earliest: Timestamp,
    last: Option<Timestamp>,
    missed: i64,
}

fn missed_schedules(
    cron_job: &CronJob,
    schedule: &Schedule,
    now: Timestamp,
    within_deadline: bool,
) -> Result<MissedSchedules, NeverFiresError> {
    let mut earliest =
        cron_job.status.last_schedule_time.or(cron_job.metadata.creation_timestamp).unwrap_or(now);
    if let Some(seconds) = cron_job.spec.starting_deadline_seconds.filter(|_| within_deadline) {
        earliest = earliest.max(now.checked_sub(SignedDuration::from_secs(seconds)).unwrap_or(now));
    }
    let Some(first) = schedule.next(earliest) else {
        return Err(NeverFiresError);
    };
    if first > now {
        return Ok(MissedSchedules { earliest, last: None, missed: 0 });
    }
    let second = schedule.next(first).unwrap_or(Timestamp::MAX);
    if second > now {
        return Ok(MissedSchedules { earliest, last: Some(first), missed: 0 });
    }
    // Iterating over a year of missed minutes would be too slow: estimate the count, and resume
    // shortly before `now`.
    let interval_seconds = (second.as_second() - first.as_second()).max(1);
    let missed = (now.as_second() - first.as_second()) / interval_seconds + 1;
    let resume_from = first
        .checked_add(SignedDuration::from_secs((missed - 2) * interval_seconds))
        .unwrap_or(first);
    let times = std::iter::successors(schedule.next(resume_from), |at| schedule.next(*at));
    let last = times.take_while(|at| *at <= now).last();
    Ok(MissedSchedules { earliest, last, missed })
}

fn time_until_next_schedule(
    cron_job: &CronJob,
    schedule: &Schedule,
    now: Timestamp,
) -> Option<Duration> {
    let from = match missed_schedules(cron_job, schedule, now, false) {
        Ok(MissedSchedules { last: Some(last), .. }) => last,
        Ok(MissedSchedules { earliest, missed: 0, .. }) => earliest,
        Ok(_) | Err(_) => now,
    };
    let next = schedule.next(from)?;
    Some(Duration::try_from(next.duration_since(now)).unwrap_or_default() + SCHEDULE_MARGIN)
}

/// The Job's name is derived from its scheduled time, so that it cannot be created twice.
pub fn job_name(name: &str, at: Timestamp) -> String {
    format!("{name}-{}", at.as_second().div_euclid(60))
}

/// Plans one sync. `jobs` are the Jobs that the CronJob owns.
pub fn plan(cron_job: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Plan {
    let mut plan = Plan { status: cron_job.status.clone(), ..Plan::default() };
    prune_active(jobs, &mut plan);
    plan.prune = jobs_over_history_limit(cron_job, jobs);
    if cron_job.metadata.is_terminating() || cron_job.spec.suspend {
        return plan;
    }
    let warn =
        |plan: &mut Plan, reason, message| plan.add_event(EventType::Warning, reason, message);
    let expression = &cron_job.spec.schedule;
    if let Some(zone) = &cron_job.spec.time_zone
        && let Err(error) = Schedule::parse("@daily", Some(zone))
    {
        warn(&mut plan, "UnknownTimeZone", format!("invalid timeZone: {zone:?}: {error}"));
        return plan;
    }
    if expression.contains("TZ") {
        let message = format!(
            "CRON_TZ or TZ used in schedule {expression:?} is not officially supported, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
        );
        warn(&mut plan, "UnsupportedSchedule", message);
    }
    let schedule = match Schedule::parse(expression, cron_job.spec.time_zone.as_deref()) {
        Ok(schedule) => schedule,
        Err(error) => {
            warn(
                &mut plan,
                "UnparseableSchedule",
                format!("unparseable schedule: {expression:?} : {error}"),
            );
            return plan;
        }
    };
    let schedules = match missed_schedules(cron_job, &schedule, now, true) {
        Ok(schedules) => schedules,
        Err(error) => {
            warn(&mut plan, "InvalidSchedule", format!("invalid schedule: {expression} : {error}"));
            return plan;
        }
    };
    plan.requeue_after = time_until_next_schedule(cron_job, &schedule, now);
    let Some(at) = schedules.last else { return plan };
    if schedules.missed > MISSED_STARTS_MAX {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds \
                     or check clock skew";
        warn(&mut plan, "TooManyMissedTimes", message.to_owned());
    }
    let is_late = cron_job
        .spec
        .starting_deadline_seconds
        .is_some_and(|seconds| at.as_second() + seconds < now.as_second());
    if is_late {
        let message = format!(
            "Missed scheduled time to start a job: {}",
            at.strftime("%a, %d %b %Y %H:%M:%S UTC")
        );
        warn(&mut plan, "MissSchedule", message);
        return plan;
    }
    let name = job_name(&cron_job.metadata.name, at);
    if plan.status.active.iter().any(|active| active.name == name)
        || plan.status.last_schedule_time == Some(at)
    {
        return plan;
    }
    match cron_job.spec.concurrency_policy {
        ConcurrencyPolicy::Forbid if !plan.status.active.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency \
                         policy is Forbid"
                .to_owned();
            plan.add_event(EventType::Normal, "JobAlreadyActive", message);
            return plan;
        }
        ConcurrencyPolicy::Replace => {
            let active = |job: &&Arc<Job>| {
                plan.status.active.iter().any(|entry| entry.uid == job.metadata.uid)
            };
            plan.replace = jobs.iter().filter(active).cloned().collect();
        }
        ConcurrencyPolicy::Allow | ConcurrencyPolicy::Forbid => {}
    }
    plan.start = Some(at);
    plan
}

/// Removes finished and missing Jobs from `status.active`, and updates `lastSuccessfulTime`.
fn prune_active(jobs: &[Arc<Job>], plan: &mut Plan) {
    for job in jobs {
        let meta = &job.metadata;
        let is_listed = plan.status.active.iter().any(|active| active.uid == meta.uid);
        let Some(condition) = job.finished_condition() else {
            if !is_listed {
                let message = format!(
                    "Saw a job that the controller did not create or forgot: {}",
                    meta.name
                );
                plan.add_event(EventType::Warning, "UnexpectedJob", message);
            }
            continue;
        };
        if is_listed {
            plan.status.active.retain(|active| active.uid != meta.uid);
            let message =
                format!("Saw completed job: {}, condition: {}", meta.name, condition.r#type);
            plan.add_event(EventType::Normal, "SawCompletedJob", message);
        }
        if condition.r#type == condition_type::COMPLETE {
            plan.status.last_successful_time =
                plan.status.last_successful_time.max(job.status.completion_time);
        }
    }
    let missing: Vec<_> = plan
        .status
        .active
        .iter()
        .filter(|active| !jobs.iter().any(|job| job.metadata.uid == active.uid))
        .cloned()
        .collect();
    for active in missing {
        plan.status.active.retain(|entry| entry.uid != active.uid);
        plan.add_event(
            EventType::Normal,
            "MissingJob",
            format!("Active job went missing: {}", active.name),
        );
    }
}

fn jobs_over_history_limit(cron_job: &CronJob, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let mut excess = Vec::new();
    for (type_, limit) in [
        (condition_type::COMPLETE, cron_job.spec.successful_jobs_history_limit),
        (condition_type::FAILED, cron_job.spec.failed_jobs_history_limit),
    ] {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { continue };
        let finished = |job: &&Arc<Job>| {
            job.finished_condition().is_some_and(|condition| condition.r#type == type_)
                && !job.metadata.is_terminating()
        };
        let mut finished: Vec<_> = jobs.iter().filter(finished).cloned().collect();
        finished.sort_by_key(|job| {
            (job.status.start_time.is_none(), job.status.start_time, job.metadata.name.clone())
        });
        let count = finished.len().saturating_sub(limit);
        excess.extend(finished.into_iter().take(count));
    }
    excess
}

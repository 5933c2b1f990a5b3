//! The CronJob controller: creates a Job at each scheduled time.
//!
//! Reads the CronJob and its Jobs; creates and deletes Jobs and writes the status.
//! [`kontiki_api::cron`] computes the times and [`plan`] the actions.
//! <https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/>

pub mod plan;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{Timestamp, tz::TimeZone};
use kontiki_api::{
    resources::{CRON_JOBS, JOBS},
    time_zone,
};
use kontiki_client::{
    DeleteOptions, Error, PropagationPolicy, events::EventType, reflector::ObjectKey,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::plan::job_name;
use crate::{
    conditional_write::write_status,
    context::context,
    indexers,
    job::Job,
    metrics,
    model::{Meta, objects},
    pod_control::{Owner, reference},
    run::{self, ReconcileResult, ignore_not_found, wait_for_cache},
};

context!(Context reads cron_jobs, jobs);

/// Annotation with a Job's scheduled time.
const SCHEDULED_TIMESTAMP_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Retry delay after a failure to prune the Job history.
const PRUNE_RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct CronJob {
    pub metadata: Meta,
    pub spec: CronJobSpec,
    pub status: CronJobStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CronJobSpec {
    /// Cron expression.
    pub schedule: String,
    /// IANA time zone of the schedule; UTC by default.
    pub time_zone: Option<String>,
    /// How late a Job may start before its run counts as missed.
    pub starting_deadline_seconds: Option<i64>,
    pub concurrency_policy: ConcurrencyPolicy,
    /// Stops new Jobs from being created; running ones continue.
    pub suspend: bool,
    pub job_template: Value,
    /// Number of successful Jobs to keep.
    pub successful_jobs_history_limit: Option<i64>,
    /// Number of failed Jobs to keep.
    pub failed_jobs_history_limit: Option<i64>,
}

/// What happens when a Job is due while an earlier one is still active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ConcurrencyPolicy {
    Forbid,
    Replace,
    #[default]
    #[serde(other)]
    Allow,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CronJobStatus {
    /// The unfinished Jobs.
    pub active: Vec<ActiveJob>,
    /// Scheduled time of the most recently created Job.
    pub last_schedule_time: Option<Timestamp>,
    /// Completion time of the most recent successful Job.
    pub last_successful_time: Option<Timestamp>,
}

/// An entry of `status.active`: a reference to an unfinished Job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ActiveJob {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub api_version: String,
    /// The Job's resource version when it was added to the list.
    pub resource_version: String,
}

objects!(CronJob);

/// Starts the CronJob controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("cronjob");
    run::enqueue_changed(&context.cron_jobs, &queue);
    run::enqueue_owner(&context.jobs, &queue, "CronJob", |_| Vec::new());
    run::controller(context, &queue, "cronjob", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(mut cron_job) = context.cron_jobs.get(&key.namespace, &key.name) else {
        return Ok(None);
    };
    let mut jobs = indexers::owned(&context.jobs, &cron_job.metadata);
    let is_listed =
        |job: &Arc<Job>| cron_job.status.active.iter().any(|active| active.uid == job.metadata.uid);
    // A Job can reach the cache before the CronJob status that lists it, so read the live CronJob.
    if jobs.iter().any(|job| job.finished_condition().is_none() && !is_listed(job)) {
        match context.client().get::<CronJob>(CRON_JOBS, &key.namespace, &key.name).await {
            Ok(live) if live.metadata.uid == cron_job.metadata.uid => cron_job = Arc::new(live),
            // The CronJob was recreated and does not own these Jobs. Its watch event will requeue
            // it.
            Ok(_) => return Ok(None),
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    let uncached = uncached_active_jobs(&context, &cron_job, &jobs).await?;
    jobs.extend(uncached);
    let owner = Owner { key: CRON_JOBS, meta: &cron_job.metadata };
    let plan = plan::plan(&cron_job, &jobs, Timestamp::now());
    for event in &plan.events {
        owner.record_event(&context, event.type_, event.reason, event.message.clone());
    }
    let mut status = plan.status;
    // A failure to prune the history must not block the next Job.
    let mut is_pruned = true;
    for job in &plan.prune {
        is_pruned &= delete(&context, owner, job).await.is_ok();
    }
    let requeue_after =
        run::min_delay(plan.requeue_after, (!is_pruned).then_some(PRUNE_RETRY_DELAY));
    for job in &plan.replace {
        delete(&context, owner, job).await?;
        status.active.retain(|active| active.uid != job.metadata.uid);
    }
    let started = match plan.start {
        Some(scheduled_at) => start_job(&context, &cron_job, owner, scheduled_at).await,
        None => Ok(None),
    };
    if let (Ok(Some(active)), Some(scheduled_at)) = (&started, plan.start) {
        status.active.push(active.clone());
        status.last_schedule_time = Some(scheduled_at);
    }
    let current = serde_json::to_value(&cron_job.status).unwrap_or_default();
    let desired = serde_json::to_value(&status).unwrap_or_default();
    write_status(&context, CRON_JOBS, &cron_job.metadata, &current, &desired).await?;
    match started {
        Err(error) if error.is_namespace_terminating() => Ok(None),
        started => started.map(|_| requeue_after),
    }
}

/// Fetches the active Jobs that are missing from the cache: a status can arrive before the Job that
/// it lists.
async fn uncached_active_jobs(
    context: &Context,
    cron_job: &CronJob,
    jobs: &[Arc<Job>],
) -> Result<Vec<Arc<Job>>, Error> {
    let mut uncached = Vec::new();
    for active in &cron_job.status.active {
        if jobs.iter().any(|job| job.metadata.uid == active.uid) {
            continue;
        }
        match context.client().get::<Job>(JOBS, &cron_job.metadata.namespace, &active.name).await {
            Ok(job)
                if job.metadata.uid == active.uid
                    && job.metadata.is_controlled_by(&cron_job.metadata.uid) =>
            {
                uncached.push(Arc::new(job));
            }
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    Ok(uncached)
}

async fn delete(context: &Context, owner: Owner<'_>, job: &Job) -> Result<(), Error> {
    let meta = &job.metadata;
    let options = DeleteOptions {
        propagation_policy: Some(PropagationPolicy::Background),
        ..DeleteOptions::with_uid(&meta.uid)
    };
    match ignore_not_found(
        context.client().delete(JOBS, &meta.namespace, &meta.name, &options).await,
    ) {
        Ok(()) => {
            owner.record_event(
                context,
                EventType::Normal,
                "SuccessfulDelete",
                format!("Deleted job {}", meta.name),
            );
            let is_deleted =
                |cached: &Job| cached.metadata.is_terminating() || cached.metadata.uid != meta.uid;
            wait_for_cache(|| {
                context
                    .jobs
                    .get(&meta.namespace, &meta.name)
                    .is_none_or(|cached| is_deleted(&cached))
            })
            .await;
            Ok(())
        }
        Err(error) => {
            owner.record_event(
                context,
                EventType::Warning,
                "FailedDelete",
                format!("Deleted job: {error}"),
            );
            Err(error)
        }
    }
}

/// Builds the Job for the scheduled time `scheduled_at`.
fn build_job(cron_job: &CronJob, owner: Owner<'_>, scheduled_at: Timestamp) -> Value {
    let template = &cron_job.spec.job_template;
    let zone =
        cron_job.spec.time_zone.as_deref().and_then(time_zone::find).unwrap_or(TimeZone::UTC);
    let local = scheduled_at.to_zoned(zone);
    let offset =
        if local.offset().is_zero() { "Z".to_owned() } else { local.strftime("%:z").to_string() };
    let mut metadata = json!({
        "name": job_name(&cron_job.metadata.name, scheduled_at),
        "labels": template["metadata"]["labels"],
        "annotations": template["metadata"]["annotations"],
        "ownerReferences": [owner.controller()],
    });
    metadata["annotations"][SCHEDULED_TIMESTAMP_ANNOTATION] =
        json!(format!("{}{offset}", local.strftime("%Y-%m-%dT%H:%M:%S")));
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": metadata,
        "spec": template["spec"],
    })
}

/// Creates the Job for `scheduled_at`. Returns `None` if it exists and is either in `status.active`
/// or not owned by this CronJob.
async fn start_job(
    context: &Context,
    cron_job: &CronJob,
    owner: Owner<'_>,
    scheduled_at: Timestamp,
) -> Result<Option<ActiveJob>, Error> {
    let client = context.client();
    let namespace = &cron_job.metadata.namespace;
    let job: Job =
        match client.create(JOBS, namespace, &build_job(cron_job, owner, scheduled_at)).await {
            Ok(job) => {
                let job: Job = job;
                metrics::cron_job_started(
                    Duration::try_from(Timestamp::now().duration_since(scheduled_at))
                        .unwrap_or_default(),
                );
                owner.record_event(
                    context,
                    EventType::Normal,
                    "SuccessfulCreate",
                    format!("Created job {}", job.metadata.name),
                );
                job
            }
            Err(error) if error.is_already_exists() => {
                let job: Job = client
                    .get(JOBS, namespace, &job_name(&cron_job.metadata.name, scheduled_at))
                    .await?;
                let is_listed =
                    cron_job.status.active.iter().any(|active| active.uid == job.metadata.uid);
                if is_listed || !job.metadata.is_controlled_by(&cron_job.metadata.uid) {
                    return Ok(None);
                }
                job
            }
            Err(error) => {
                if !error.is_namespace_terminating() {
                    owner.record_event(
                        context,
                        EventType::Warning,
                        "FailedCreate",
                        format!("Error creating job: {error}"),
                    );
                }
                return Err(error);
            }
        };
    wait_for_cache(|| context.jobs.get(namespace, &job.metadata.name).is_some()).await;
    let reference = reference(&job.metadata, JOBS);
    Ok(Some(ActiveJob {
        kind: reference.kind,
        namespace: reference.namespace,
        name: reference.name,
        uid: reference.uid,
        api_version: reference.api_version,
        resource_version: job.metadata.resource_version,
    }))
}

//! The Job sync loop: applies a Job's plan through the API, and removes the tracking finalizer from
//! orphaned pods.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::resources::{JOBS, PODS};
use kontiki_client::{Error, Patch, events::EventType, reflector::ObjectKey};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    COMPLETION_INDEX, Job, JobStatus, TRACKING_FINALIZER,
    backoff::{INDEX_FAILURES, INDEX_IGNORED_FAILURES, IndexFailures},
    gang,
    plan::{self, NewPod, Plan},
    state::JobStates,
    status::count_untracked_pods,
};
use crate::{
    conditional_write::write_status_returning,
    indexers,
    job::Context,
    metrics,
    model::Pod,
    pod_control::{self, Owner, from_template},
    run::{self, ReconcileResult, ignore_not_found, wait_for_cache},
};

/// Maximum length of `generateName` that the API server uses untruncated.
const GENERATE_NAME_MAX: usize = 58;
/// Requeue delay after a sync that could not complete its work.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("job");
    run::enqueue_changed(&context.jobs, &queue);
    let orphan_context = Arc::clone(context);
    run::enqueue_owner(&context.pods, &queue, "Job", move |pod| {
        let jobs = orphan_context.jobs.in_namespace(&pod.namespace);
        let selects = |job: &&Arc<Job>| {
            job.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
        };
        jobs.iter().filter(selects).map(|job| job.metadata.key()).collect()
    });
    let context = Arc::clone(context);
    let states = Arc::new(JobStates::default());
    Box::pin(async move {
        run::run(queue, "job", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&states), key)
        })
        .await;
    })
}

async fn reconcile(
    context: Arc<Context>,
    states: Arc<JobStates>,
    key: ObjectKey,
) -> ReconcileResult {
    let job = context
        .jobs
        .get(&key.namespace, &key.name)
        .filter(|job| job.finished_condition().is_none() && !job.is_externally_managed());
    let Some((job, selector)) =
        job.as_ref().and_then(|job| Some((job, job.spec.selector.as_ref()?)))
    else {
        states.forget(&key);
        return Ok(None);
    };
    if states.is_cache_stale(&job.metadata)
        || context.expectations.time_until_expiry(&job.metadata).is_some()
    {
        return Ok(Some(RETRY_DELAY));
    }
    let mut sync = metrics::JobSync::start(job.spec.is_indexed());
    let owner = Owner { key: JOBS, meta: &job.metadata };
    let claim = pod_control::claim(
        &job.metadata,
        indexers::owned_and_orphaned(&context.pods, &job.metadata),
        |pod: &Pod| selector.matches(&pod.metadata.labels),
    );
    let adopted = !claim.adopt.is_empty();
    let pods =
        pod_control::adopt_and_release(&context, owner, PODS, claim, &[TRACKING_FINALIZER]).await?;
    if adopted {
        sync.succeed();
        // The next sync sees the adopted pods with their finalizers.
        return Ok(Some(Duration::from_millis(20)));
    }
    let plan = plan::plan(job, &pods, states.failures(&job.metadata), Timestamp::now());
    Box::pin(gang::sync(&context, job, owner, &pods, &plan)).await?;
    let PodChanges { created_count, retained_count, result } =
        apply_pod_changes(&context, job, owner, &plan).await;
    sync.changed_pods(created_count, plan.delete.len() + plan.remove.len());
    let mut status = plan.status.clone();
    status.active += retained_count - i64::try_from(plan.create.len() - created_count).unwrap_or(0);
    status.terminating = status.terminating.map(|count| count - retained_count);
    let current = serde_json::to_value(&job.status).unwrap_or_default();
    // Only `ready` can be deferred. The accounting of finished pods is always written before their
    // finalizers are removed.
    let deferred = context
        .status_coalescer
        .defer(&job.metadata.uid, &current, &json!(status), status.active)
        .filter(|_| result.is_ok());
    let version = &job.metadata.resource_version;
    let version = if deferred.is_some() {
        version.clone()
    } else {
        write_job_status(&context, job, &current, &status, version).await?
    };
    states.record_write(&job.metadata, &version, plan.failures);
    if let Some(suspended) = plan.suspension_change {
        let (reason, message) =
            if suspended { ("Suspended", "Job suspended") } else { ("Resumed", "Job resumed") };
        owner.record_event(&context, EventType::Normal, reason, message);
    }
    let released = release_pods(&context, &plan.release).await;
    let before = status.clone();
    let is_tracked = |uid: &str| {
        pods.iter().any(|pod| pod.metadata.uid == *uid)
            && !released.iter().any(|released_uid| released_uid == uid)
    };
    count_untracked_pods(&mut status, is_tracked);
    let all_released = retained_count == 0 && released.len() == plan.release.len();
    let finished =
        result.is_ok() && all_released && plan::finish(&mut status, &plan, Timestamp::now());
    if status != before {
        let current = serde_json::to_value(&before).unwrap_or_default();
        let version = write_job_status(&context, job, &current, &status, &version).await?;
        states.record_write(&job.metadata, &version, plan.failures);
    }
    let increase = |after: i64, before: i64| after.saturating_sub(before);
    let previous = &job.status;
    metrics::job_pods_finished(
        job.spec.is_indexed(),
        increase(status.succeeded, previous.succeeded),
        increase(status.failed, previous.failed),
    );
    if finished {
        record_finished(&context, job, owner, &plan, &status);
    }
    result?;
    sync.succeed();
    Ok(if all_released { run::min_delay(plan.requeue_after, deferred) } else { Some(RETRY_DELAY) })
}

async fn write_job_status(
    context: &Context,
    job: &Job,
    current: &Value,
    status: &JobStatus,
    version: &str,
) -> Result<String, Error> {
    let mut desired = serde_json::to_value(status).unwrap_or_default();
    // Omit zero and empty values, except in fields where the API distinguishes them from unset.
    for (name, value) in desired.as_object_mut().into_iter().flatten() {
        let keeps_zero = matches!(
            name.as_str(),
            "ready" | "terminating" | "failedIndexes" | "uncountedTerminatedPods"
        );
        let is_empty = *value == 0 || *value == "" || value.as_array().is_some_and(Vec::is_empty);
        if is_empty && !keeps_zero {
            *value = Value::Null;
        }
    }
    for (_, list) in desired["uncountedTerminatedPods"].as_object_mut().into_iter().flatten() {
        if list.as_array().is_some_and(Vec::is_empty) {
            *list = Value::Null;
        }
    }
    let meta = crate::model::Meta { resource_version: version.to_owned(), ..job.metadata.clone() };
    let written = write_status_returning::<crate::model::PartialObjectMetadata>(
        context, JOBS, &meta, current, &desired,
    )
    .await?;
    Ok(written.map_or_else(|| version.to_owned(), |job| job.metadata.resource_version))
}

fn record_finished(
    context: &Context,
    job: &Job,
    owner: Owner<'_>,
    plan: &Plan,
    status: &JobStatus,
) {
    let Some(outcome) = &plan.outcome else { return };
    metrics::job_finished(job.spec.is_indexed(), outcome.success, &outcome.reason);
    if !outcome.success {
        owner.record_event(context, EventType::Warning, &outcome.reason, outcome.message.clone());
        return;
    }
    if job.spec.completions.is_some_and(|completions| status.succeeded > completions) {
        let message = "Too many succeeded pods running after completion count reached";
        owner.record_event(context, EventType::Warning, "TooManySucceededPods", message);
    }
    owner.record_event(context, EventType::Normal, "Completed", "Job completed");
}

/// The outcome of creating and deleting a plan's pods.
struct PodChanges {
    created_count: usize,
    /// Pods that were not deleted, because their finalizer could not be removed.
    retained_count: i64,
    /// The first error.
    result: Result<(), Error>,
}

async fn apply_pod_changes(
    context: &Context,
    job: &Job,
    owner: Owner<'_>,
    plan: &Plan,
) -> PodChanges {
    let deleted = pod_control::delete_all(context, &context.pods, owner, &plan.delete).await;
    let released = release_pods(context, &plan.remove).await;
    let removable: Vec<_> =
        plan.remove.iter().filter(|pod| released.contains(&pod.metadata.uid)).cloned().collect();
    let removed = pod_control::delete_all(context, &context.pods, owner, &removable).await;
    let pods: Vec<_> = plan.create.iter().map(|new_pod| build_pod(job, owner, *new_pod)).collect();
    let (created_count, created) =
        pod_control::create_all(context, &context.pods, owner, &pods).await;
    let created = match created {
        Err(error) if error.is_namespace_terminating() => Ok(()),
        created => created,
    };
    let retained_count = i64::try_from(plan.remove.len() - removable.len()).unwrap_or(0);
    PodChanges { created_count, retained_count, result: deleted.and(removed).and(created) }
}

/// Builds a pod from the Job's template.
pub(super) fn build_pod(job: &Job, owner: Owner<'_>, new_pod: NewPod) -> Value {
    let mut pod = from_template(&job.spec.template, owner);
    let mut finalizers = pod["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    if !finalizers.iter().any(|finalizer| finalizer == TRACKING_FINALIZER) {
        finalizers.push(json!(TRACKING_FINALIZER));
    }
    pod["metadata"]["finalizers"] = json!(finalizers);
    if let Some(name) = gang::group_name(job) {
        pod["spec"]["schedulingGroup"] = json!({ "podGroupName": name });
    }
    let Some(index) = new_pod.index else { return pod };
    let suffix = format!("-{index}-");
    let prefix: String = job.metadata.name.chars().take(GENERATE_NAME_MAX - suffix.len()).collect();
    pod["metadata"]["generateName"] = json!(format!("{prefix}{suffix}"));
    pod["metadata"]["labels"][COMPLETION_INDEX] = json!(index.to_string());
    pod["metadata"]["annotations"][COMPLETION_INDEX] = json!(index.to_string());
    if let Some(IndexFailures { counted, ignored }) = new_pod.failures {
        pod["metadata"]["annotations"][INDEX_FAILURES] = json!(counted.to_string());
        if ignored > 0 {
            pod["metadata"]["annotations"][INDEX_IGNORED_FAILURES] = json!(ignored.to_string());
        }
    }
    pod["spec"]["hostname"] = json!(format!("{}-{index}", job.metadata.name));
    let variable = json!({
        "name": "JOB_COMPLETION_INDEX",
        "valueFrom": {
            "fieldRef": {
                "apiVersion": "v1",
                "fieldPath": format!("metadata.labels['{COMPLETION_INDEX}']"),
            },
        },
    });
    for list in ["initContainers", "containers"] {
        for container in pod["spec"][list].as_array_mut().into_iter().flatten() {
            let is_index_variable = |entry: &Value| entry["name"] == "JOB_COMPLETION_INDEX";
            if container["env"].as_array().is_some_and(|env| env.iter().any(is_index_variable)) {
                continue;
            }
            match container["env"].as_array_mut() {
                Some(env) => env.push(variable.clone()),
                None => container["env"] = json!([variable]),
            }
        }
    }
    pod
}

/// Removes the tracking finalizer from a pod.
async fn remove_tracking_finalizer(context: &Context, pod: &Pod) -> Result<(), Error> {
    let meta = &pod.metadata;
    let patch = Patch::Strategic(json!({
        "metadata": {
            "uid": meta.uid,
            "$deleteFromPrimitiveList/finalizers": [TRACKING_FINALIZER],
        },
    }));
    ignore_not_found(
        context.client().patch::<()>(PODS, &meta.namespace, &meta.name, None, patch).await,
    )
}

/// Removes the tracking finalizer from pods. Returns the UIDs for which the cache confirms the
/// removal.
async fn release_pods(context: &Context, pods: &[Arc<Pod>]) -> Vec<String> {
    let release_pod = async |pod: &Arc<Pod>| {
        let meta = &pod.metadata;
        if let Err(error) = remove_tracking_finalizer(context, pod).await {
            tracing::debug!(pod = meta.name, %error, "cannot remove the tracking finalizer");
            return None;
        }
        let is_released = |cached: &Pod| {
            cached.metadata.uid != meta.uid || !cached.metadata.has_finalizer(TRACKING_FINALIZER)
        };
        let is_cached = || {
            context.pods.get(&meta.namespace, &meta.name).is_none_or(|cached| is_released(&cached))
        };
        wait_for_cache(is_cached).await;
        is_cached().then(|| meta.uid.clone())
    };
    futures::future::join_all(pods.iter().map(release_pod)).await.into_iter().flatten().collect()
}

pub(super) fn start_orphans(
    context: &Arc<Context>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("job_orphan_pods");
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let tracked =
            change.new.iter().filter(|pod| pod.metadata.has_finalizer(TRACKING_FINALIZER));
        tracked.for_each(|pod| handler_queue.add(pod.metadata.key()));
    });
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.jobs.on_change(move |change| {
        let Some(job) = change.old.as_ref().or(change.new.as_ref()) else { return };
        // After a relist, a recreated Job appears as an update with a different UID.
        if change.new.as_ref().is_none_or(|new| {
            new.finished_condition().is_some() || new.metadata.uid != job.metadata.uid
        }) {
            indexers::owned(&handler_context.pods, &job.metadata)
                .iter()
                .for_each(|pod| handler_queue.add(pod.metadata.key()));
        }
    });
    run::controller(context, &queue, "job_orphan_pods", cancel, reconcile_orphan)
}

/// Removes the tracking finalizer from a pod whose Job is deleted, has finished or has released it.
async fn reconcile_orphan(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(pod) = context.pods.get(&key.namespace, &key.name) else { return Ok(None) };
    if !pod.metadata.has_finalizer(TRACKING_FINALIZER) {
        return Ok(None);
    }
    if let Some(owner) = pod.metadata.controller() {
        if owner.kind != JOBS.kind || owner.api_version != JOBS.api_version() {
            return Ok(None);
        }
        let job = match context
            .jobs
            .get(&key.namespace, &owner.name)
            .filter(|job| job.metadata.uid == owner.uid)
        {
            Some(job) => Some(job),
            None => match context.client().get::<Job>(JOBS, &key.namespace, &owner.name).await {
                Ok(job) => Some(Arc::new(job)),
                Err(error) => ignore_not_found(Err(error)).map(|()| None)?,
            },
        };
        if job.is_some_and(|job| {
            job.metadata.uid == owner.uid
                && (job.finished_condition().is_none() || job.is_externally_managed())
        }) {
            return Ok(None);
        }
    }
    remove_tracking_finalizer(&context, &pod).await.map(|()| None)
}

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
    COMPLETION_INDEX, Job, JobStatus, TRACKING,
    backoff::{INDEX_FAILURES, INDEX_IGNORED_FAILURES, IndexFailures},
    gang,
    plan::{self, NewPod, Plan},
    state::JobStates,
    status::settle,
};
use crate::{
    conditional_write::write_status_returning,
    indexers,
    job::Context,
    metrics,
    model::Pod,
    pod_control::{self, Owner, from_template},
    run::{self, Reconciled, ignore_not_found, wait_for_cache},
};

/// Maximum length of `generateName` that the API server uses untruncated.
const PREFIX_MAX: usize = 58;
/// Requeue delay after a sync that could not complete its work.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("job");
    run::enqueue_changed(&context.jobs, &queue);
    let adopting = Arc::clone(context);
    run::enqueue_owner(&context.pods, &queue, "Job", move |pod| {
        let jobs = adopting.jobs.in_namespace(&pod.namespace);
        let selects = |job: &&Arc<Job>| {
            job.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
        };
        jobs.iter().filter(selects).map(|job| job.metadata.key()).collect()
    });
    let context = Arc::clone(context);
    let memory = Arc::new(JobStates::default());
    Box::pin(async move {
        run::run(queue, "job", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&memory), key)
        })
        .await;
    })
}

async fn reconcile(context: Arc<Context>, memory: Arc<JobStates>, key: ObjectKey) -> Reconciled {
    let job = context
        .jobs
        .get(&key.namespace, &key.name)
        .filter(|job| job.ended().is_none() && !job.is_foreign());
    let Some((job, selector)) =
        job.as_ref().and_then(|job| Some((job, job.spec.selector.as_ref()?)))
    else {
        memory.forget(&key);
        return Ok(None);
    };
    if memory.is_ahead_of(&job.metadata) || context.expectations.wait_of(&job.metadata).is_some() {
        return Ok(Some(RETRY_DELAY));
    }
    let mut sync = metrics::JobSync::begin(job.spec.is_indexed());
    let owner = Owner { key: JOBS, meta: &job.metadata };
    let claim = pod_control::claim(
        &job.metadata,
        indexers::near(&context.pods, &job.metadata),
        |pod: &Pod| selector.matches(&pod.metadata.labels),
    );
    let adopted = !claim.adopt.is_empty();
    let pods = pod_control::adopt_and_release(&context, owner, PODS, claim, &[TRACKING]).await?;
    if adopted {
        sync.succeed();
        // The next sync sees the adopted pods with their finalizers.
        return Ok(Some(Duration::from_millis(20)));
    }
    let plan = plan::plan(job, &pods, memory.failures(&job.metadata), Timestamp::now());
    Box::pin(gang::sync(&context, job, owner, &pods, &plan)).await?;
    let PodChanges { created_count, retained_count, result } =
        manage(&context, job, owner, &plan).await;
    sync.changed_pods(created_count, plan.delete.len() + plan.remove.len());
    let mut status = plan.status.clone();
    status.active += retained_count - i64::try_from(plan.create.len() - created_count).unwrap_or(0);
    status.terminating = status.terminating.map(|count| count - retained_count);
    let have = serde_json::to_value(&job.status).unwrap_or_default();
    // Only `ready` can be deferred. The accounting of finished pods is always written before their
    // finalizers are removed.
    let deferred = context
        .progress
        .defer(&job.metadata.uid, &have, &json!(status), status.active)
        .filter(|_| result.is_ok());
    let version = &job.metadata.resource_version;
    let version = if deferred.is_some() {
        version.clone()
    } else {
        write(&context, job, &have, &status, version).await?
    };
    memory.wrote(&job.metadata, &version, plan.failures);
    if let Some(suspended) = plan.suspension_change {
        let (reason, message) =
            if suspended { ("Suspended", "Job suspended") } else { ("Resumed", "Job resumed") };
        owner.record_event(&context, EventType::Normal, reason, message);
    }
    let released = release(&context, &plan.release).await;
    let before = status.clone();
    let is_tracked = |uid: &str| {
        pods.iter().any(|pod| pod.metadata.uid == *uid) && !released.iter().any(|one| one == uid)
    };
    settle(&mut status, is_tracked);
    let all_released = retained_count == 0 && released.len() == plan.release.len();
    let ended =
        result.is_ok() && all_released && plan::finish(&mut status, &plan, Timestamp::now());
    if status != before {
        let have = serde_json::to_value(&before).unwrap_or_default();
        let version = write(&context, job, &have, &status, &version).await?;
        memory.wrote(&job.metadata, &version, plan.failures);
    }
    let more = |now: i64, before: i64| now.saturating_sub(before);
    let had = &job.status;
    metrics::job_pods_finished(
        job.spec.is_indexed(),
        more(status.succeeded, had.succeeded),
        more(status.failed, had.failed),
    );
    if ended {
        record_finished(&context, job, owner, &plan, &status);
    }
    result?;
    sync.succeed();
    Ok(if all_released { run::sooner(plan.requeue_after, deferred) } else { Some(RETRY_DELAY) })
}

async fn write(
    context: &Context,
    job: &Job,
    have: &Value,
    status: &JobStatus,
    version: &str,
) -> Result<String, Error> {
    let mut want = serde_json::to_value(status).unwrap_or_default();
    // Omit zero and empty values, except in fields where the API distinguishes them from unset.
    for (name, value) in want.as_object_mut().into_iter().flatten() {
        let kept = matches!(
            name.as_str(),
            "ready" | "terminating" | "failedIndexes" | "uncountedTerminatedPods"
        );
        let nothing = *value == 0 || *value == "" || value.as_array().is_some_and(Vec::is_empty);
        if nothing && !kept {
            *value = Value::Null;
        }
    }
    for (_, list) in want["uncountedTerminatedPods"].as_object_mut().into_iter().flatten() {
        if list.as_array().is_some_and(Vec::is_empty) {
            *list = Value::Null;
        }
    }
    let meta = crate::model::Meta { resource_version: version.to_owned(), ..job.metadata.clone() };
    let written =
        write_status_returning::<crate::model::Bare>(context, JOBS, &meta, have, &want).await?;
    Ok(written.map_or_else(|| version.to_owned(), |job| job.metadata.resource_version))
}

fn record_finished(
    context: &Context,
    job: &Job,
    owner: Owner<'_>,
    plan: &Plan,
    status: &JobStatus,
) {
    let Some(end) = &plan.end else { return };
    metrics::job_finished(job.spec.is_indexed(), end.success, &end.reason);
    if !end.success {
        owner.record_event(context, EventType::Warning, &end.reason, end.message.clone());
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

async fn manage(context: &Context, job: &Job, owner: Owner<'_>, plan: &Plan) -> PodChanges {
    let deleted = pod_control::delete_all(context, &context.pods, owner, &plan.delete).await;
    let released = release(context, &plan.remove).await;
    let removable: Vec<_> =
        plan.remove.iter().filter(|pod| released.contains(&pod.metadata.uid)).cloned().collect();
    let removed = pod_control::delete_all(context, &context.pods, owner, &removable).await;
    let pods: Vec<_> = plan.create.iter().map(|seat| body(job, owner, *seat)).collect();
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
pub(super) fn body(job: &Job, owner: Owner<'_>, seat: NewPod) -> Value {
    let mut pod = from_template(&job.spec.template, owner);
    let mut finalizers = pod["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    if !finalizers.iter().any(|finalizer| finalizer == TRACKING) {
        finalizers.push(json!(TRACKING));
    }
    pod["metadata"]["finalizers"] = json!(finalizers);
    if let Some(name) = gang::group_name(job) {
        pod["spec"]["schedulingGroup"] = json!({ "podGroupName": name });
    }
    let Some(index) = seat.index else { return pod };
    let suffix = format!("-{index}-");
    let prefix: String = job.metadata.name.chars().take(PREFIX_MAX - suffix.len()).collect();
    pod["metadata"]["generateName"] = json!(format!("{prefix}{suffix}"));
    pod["metadata"]["labels"][COMPLETION_INDEX] = json!(index.to_string());
    pod["metadata"]["annotations"][COMPLETION_INDEX] = json!(index.to_string());
    if let Some(IndexFailures { counted, ignored }) = seat.failures {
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
            let named = |one: &Value| one["name"] == "JOB_COMPLETION_INDEX";
            if container["env"].as_array().is_some_and(|env| env.iter().any(named)) {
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
async fn untrack(context: &Context, pod: &Pod) -> Result<(), Error> {
    let meta = &pod.metadata;
    let patch = Patch::Strategic(json!({
        "metadata": { "uid": meta.uid, "$deleteFromPrimitiveList/finalizers": [TRACKING] },
    }));
    ignore_not_found(
        context.client().patch::<()>(PODS, &meta.namespace, &meta.name, None, patch).await,
    )
}

/// Removes the tracking finalizer from pods. Returns the UIDs for which the cache confirms the
/// removal.
async fn release(context: &Context, pods: &[Arc<Pod>]) -> Vec<String> {
    let one = async |pod: &Arc<Pod>| {
        let meta = &pod.metadata;
        if let Err(error) = untrack(context, pod).await {
            tracing::debug!(pod = meta.name, %error, "cannot remove the tracking finalizer");
            return None;
        }
        let free =
            |now: &Pod| now.metadata.uid != meta.uid || !now.metadata.has_finalizer(TRACKING);
        let shown = || context.pods.get(&meta.namespace, &meta.name).is_none_or(|now| free(&now));
        wait_for_cache(shown).await;
        shown().then(|| meta.uid.clone())
    };
    futures::future::join_all(pods.iter().map(one)).await.into_iter().flatten().collect()
}

pub(super) fn start_orphans(
    context: &Arc<Context>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("job_orphan_pods");
    let add = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let tracked = change.new.iter().filter(|pod| pod.metadata.has_finalizer(TRACKING));
        tracked.for_each(|pod| add.add(pod.metadata.key()));
    });
    let all = Arc::clone(context);
    let add = Arc::clone(&queue);
    context.jobs.on_change(move |change| {
        let Some(job) = change.old.as_ref().or(change.new.as_ref()) else { return };
        // After a relist, a recreated Job appears as an update with a different UID.
        if change
            .new
            .as_ref()
            .is_none_or(|new| new.ended().is_some() || new.metadata.uid != job.metadata.uid)
        {
            indexers::owned(&all.pods, &job.metadata)
                .iter()
                .for_each(|pod| add.add(pod.metadata.key()));
        }
    });
    run::controller(context, &queue, "job_orphan_pods", cancel, reconcile_orphan)
}

/// Removes the tracking finalizer from a pod whose Job is deleted, has finished or has released it.
async fn reconcile_orphan(context: Arc<Context>, key: ObjectKey) -> Reconciled {
    let Some(pod) = context.pods.get(&key.namespace, &key.name) else { return Ok(None) };
    if !pod.metadata.has_finalizer(TRACKING) {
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
            job.metadata.uid == owner.uid && (job.ended().is_none() || job.is_foreign())
        }) {
            return Ok(None);
        }
    }
    untrack(&context, &pod).await.map(|()| None)
}

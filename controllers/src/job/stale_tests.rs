//! Tests of the Job controller with stale caches, failing requests and reused names.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::JOBS;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{COMPLETION_INDEX, TRACKING, start, start_orphans};
use crate::{
    job::Context,
    run::wait_for_cache,
    testing::{self, frozen},
};

const ALL_PODS: &str = "/api/v1/namespaces/n/pods";
const THE_POD: &str = "/api/v1/namespaces/n/pods/p";
const A_WHILE: Duration = Duration::from_secs(30);

fn job(uid: &str) -> Value {
    let labels = json!({"job": "j"});
    let spec = json!({
        "completions": 1,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}},
    });
    let metadata = json!({"name": "j", "namespace": "n", "uid": uid, "resourceVersion": "1"});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
}

/// A pod of the Job whose UID is `first`.
fn pod(phase: &str) -> Value {
    let owner = json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "name": "j",
        "uid": "first",
        "controller": true,
    });
    let metadata = json!({
        "name": "p",
        "namespace": "n",
        "labels": {"job": "j"},
        "finalizers": [TRACKING],
        "annotations": {COMPLETION_INDEX: "0"},
        "ownerReferences": [owner],
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"phase": phase}})
}

fn refusal() -> Value {
    json!({"kind": "Status", "code": 500, "reason": "InternalError"})
}

/// Waits until the Job has counted a failure, or times out. Then replaces it with a new Job of the
/// same name in a single update.
fn recreate_job(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
    let context = Arc::clone(context);
    Box::pin(async move {
        wait_for_cache(|| context.jobs.get("n", "j").is_some_and(|first| first.status.failed > 0))
            .await;
        let second = job("second");
        assert!(context.client().create::<Value>(JOBS, "n", &second).await.is_ok());
    })
}

#[tokio::test(start_paused = true)]
async fn pod_missing_from_stale_cache_is_not_created_again() {
    let documents = [("/api/v1/pods", frozen(&[]))];
    assert_eq!(
        testing::requests_within(&[start], [job("first")], documents, A_WHILE, ALL_PODS).await,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn completed_index_is_not_rerun_with_stale_job_status() {
    let mut first = job("first");
    first["spec"]["completionMode"] = json!("Indexed");
    let documents = [("/apis/batch/v1/jobs", frozen(std::slice::from_ref(&first)))];
    assert_eq!(
        testing::requests_within(&[start], [first, pod("Succeeded")], documents, A_WHILE, ALL_PODS)
            .await,
        0
    );
}

#[tokio::test(start_paused = true)]
async fn recreated_job_does_not_inherit_backoff() {
    let mut failed = pod("Failed");
    let ended = json!({
        "exitCode": 1,
        "finishedAt": crate::model::second(Timestamp::now() + SignedDuration::from_hours(1)),
    });
    failed["status"]["containerStatuses"] = json!([{"name": "c", "state": {"terminated": ended}}]);
    assert_eq!(
        testing::requests_within(
            &[start, recreate_job],
            [job("first"), failed],
            [],
            A_WHILE,
            ALL_PODS
        )
        .await,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn suspended_job_retries_pod_removal_and_reports_pods_active() {
    let objects = || {
        let mut resting = job("first");
        resting["spec"]["suspend"] = json!(true);
        [resting, pod("Running")]
    };
    assert!(
        testing::requests_within(&[start], objects(), [(THE_POD, refusal())], A_WHILE, THE_POD)
            .await
            > 10
    );
    let runs = |job: &Value| job["status"]["active"] == 1;
    testing::work_until_changed(
        &[start],
        objects(),
        [(THE_POD, refusal())],
        ("batch/v1/jobs", "n/j"),
        runs,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_finalizer_removal_from_orphan_is_retried() {
    assert!(
        testing::requests_within(
            &[start_orphans],
            [pod("Running")],
            [(THE_POD, refusal())],
            A_WHILE,
            THE_POD
        )
        .await
            > 1
    );
}

#[tokio::test(start_paused = true)]
async fn recreating_a_job_removes_finalizers_from_its_old_pods() {
    let is_free = |pod: &Value| pod["metadata"]["finalizers"][0].is_null();
    let objects = [job("first"), pod("Running")];
    testing::work_until_changed(
        &[start_orphans, recreate_job],
        objects,
        [],
        ("v1/pods", "n/p"),
        is_free,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn pod_of_job_in_another_api_group_keeps_its_finalizer() {
    let mut other = pod("Running");
    other["metadata"]["ownerReferences"][0]["apiVersion"] = json!("example.com/v1");
    assert_eq!(testing::requests_within(&[start_orphans], [other], [], A_WHILE, THE_POD).await, 0);
}

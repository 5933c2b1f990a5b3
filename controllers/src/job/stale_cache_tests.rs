//! Tests of the Job controller with stale caches, failing requests and reused names.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::JOBS;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{COMPLETION_INDEX, TRACKING_FINALIZER, start, start_orphans};
use crate::{
    job::Context,
    run::wait_for_cache,
    testing::{self, stalled_list},
};

const PODS_PATH: &str = "/api/v1/namespaces/n/pods";
const POD_PATH: &str = "/api/v1/namespaces/n/pods/p";
const RUN_TIME: Duration = Duration::from_secs(30);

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
        "finalizers": [TRACKING_FINALIZER],
        "annotations": {COMPLETION_INDEX: "0"},
        "ownerReferences": [owner],
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"phase": phase}})
}

fn internal_error() -> Value {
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
    let responses = [("/api/v1/pods", stalled_list(&[]))];
    assert_eq!(
        testing::count_requests(&[start], [job("first")], responses, RUN_TIME, PODS_PATH).await,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn completed_index_is_not_rerun_with_stale_job_status() {
    let mut first = job("first");
    first["spec"]["completionMode"] = json!("Indexed");
    let responses = [("/apis/batch/v1/jobs", stalled_list(std::slice::from_ref(&first)))];
    assert_eq!(
        testing::count_requests(
            &[start],
            [first, pod("Succeeded")],
            responses,
            RUN_TIME,
            PODS_PATH
        )
        .await,
        0
    );
}

#[tokio::test(start_paused = true)]
async fn recreated_job_does_not_inherit_backoff() {
    let mut failed = pod("Failed");
    let finished = json!({
        "exitCode": 1,
        "finishedAt": crate::model::truncate_to_seconds(
            Timestamp::now() + SignedDuration::from_hours(1)
        ),
    });
    failed["status"]["containerStatuses"] =
        json!([{"name": "c", "state": {"terminated": finished}}]);
    assert_eq!(
        testing::count_requests(
            &[start, recreate_job],
            [job("first"), failed],
            [],
            RUN_TIME,
            PODS_PATH
        )
        .await,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn suspended_job_retries_pod_removal_and_reports_pods_active() {
    let objects = || {
        let mut suspended = job("first");
        suspended["spec"]["suspend"] = json!(true);
        [suspended, pod("Running")]
    };
    assert!(
        testing::count_requests(
            &[start],
            objects(),
            [(POD_PATH, internal_error())],
            RUN_TIME,
            POD_PATH
        )
        .await
            > 10
    );
    let is_active = |job: &Value| job["status"]["active"] == 1;
    testing::run_until_object_matches(
        &[start],
        objects(),
        [(POD_PATH, internal_error())],
        ("batch/v1/jobs", "n/j"),
        is_active,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_finalizer_removal_from_orphan_is_retried() {
    assert!(
        testing::count_requests(
            &[start_orphans],
            [pod("Running")],
            [(POD_PATH, internal_error())],
            RUN_TIME,
            POD_PATH
        )
        .await
            > 1
    );
}

#[tokio::test(start_paused = true)]
async fn recreating_a_job_removes_finalizers_from_its_old_pods() {
    let is_released = |pod: &Value| pod["metadata"]["finalizers"][0].is_null();
    let objects = [job("first"), pod("Running")];
    testing::run_until_object_matches(
        &[start_orphans, recreate_job],
        objects,
        [],
        ("v1/pods", "n/p"),
        is_released,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn pod_of_job_in_another_api_group_keeps_its_finalizer() {
    let mut other = pod("Running");
    other["metadata"]["ownerReferences"][0]["apiVersion"] = json!("example.com/v1");
    assert_eq!(testing::count_requests(&[start_orphans], [other], [], RUN_TIME, POD_PATH).await, 0);
}

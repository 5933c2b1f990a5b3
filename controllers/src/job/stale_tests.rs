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
    run::seen,
    testing::{self, frozen},
};

const ALL_PODS: &str = "/api/v1/namespaces/n/pods";
const THE_POD: &str = "/api/v1/namespaces/n/pods/p";
const A_WHILE: Duration = Duration::from_secs(30);

fn job(uid: &str) -> Value {
    let labels = json!({"job": "j"});
    let spec = json!({"completions": 1, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}});
    let metadata = json!({"name": "j", "namespace": "n", "uid": uid, "resourceVersion": "1"});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
}

/// A pod of the Job whose UID is `first`.
fn pod(phase: &str) -> Value {
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "first", "controller": true});
    let metadata = json!({"name": "p", "namespace": "n", "labels": {"job": "j"}, "finalizers": [TRACKING],
        "annotations": {COMPLETION_INDEX: "0"}, "ownerReferences": [owner]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"phase": phase}})
}

fn refusal() -> Value {
    json!({"kind": "Status", "code": 500, "reason": "InternalError"})
}

/// Puts another Job in the place of the first, in one change: once that has counted a failure, or else after a while.
fn make_anew(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
    let context = Arc::clone(context);
    Box::pin(async move {
        seen(|| context.jobs.get("n", "j").is_some_and(|first| first.status.failed > 0)).await;
        let second = job("second");
        assert!(context.client().create::<Value>(JOBS, "n", &second).await.is_ok());
    })
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_was_not_heard_of_yet_is_not_made_again() {
    let documents = [("/api/v1/pods", frozen(&[]))];
    assert_eq!(testing::requests_within(&[start], [job("first")], documents, A_WHILE, ALL_PODS).await, 1);
}

#[tokio::test(start_paused = true)]
async fn what_is_done_is_not_run_again_for_an_old_status() {
    let mut first = job("first");
    first["spec"]["completionMode"] = json!("Indexed");
    let documents = [("/apis/batch/v1/jobs", frozen(std::slice::from_ref(&first)))];
    assert_eq!(testing::requests_within(&[start], [first, pod("Succeeded")], documents, A_WHILE, ALL_PODS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_was_made_anew_does_not_wait_for_the_failures_of_the_one_before() {
    let mut failed = pod("Failed");
    let ended = json!({"exitCode": 1, "finishedAt": crate::model::second(Timestamp::now() + SignedDuration::from_hours(1))});
    failed["status"]["containerStatuses"] = json!([{"name": "c", "state": {"terminated": ended}}]);
    assert_eq!(testing::requests_within(&[start, make_anew], [job("first"), failed], [], A_WHILE, ALL_PODS).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_job_goes_on_trying_to_stop_its_pods_and_says_that_they_run() {
    let objects = || {
        let mut resting = job("first");
        resting["spec"]["suspend"] = json!(true);
        [resting, pod("Running")]
    };
    assert!(testing::requests_within(&[start], objects(), [(THE_POD, refusal())], A_WHILE, THE_POD).await > 10);
    let runs = |job: &Value| job["status"]["active"] == 1;
    testing::work_until_changed(&[start], objects(), [(THE_POD, refusal())], ("batch/v1/jobs", "n/j"), runs).await;
}

#[tokio::test(start_paused = true)]
async fn an_orphan_that_could_not_be_let_go_is_tried_again() {
    assert!(testing::requests_within(&[start_orphans], [pod("Running")], [(THE_POD, refusal())], A_WHILE, THE_POD).await > 1);
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_job_that_was_made_anew_are_let_go() {
    let is_free = |pod: &Value| pod["metadata"]["finalizers"][0].is_null();
    let objects = [job("first"), pod("Running")];
    testing::work_until_changed(&[start_orphans, make_anew], objects, [], ("v1/pods", "n/p"), is_free).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_of_a_job_of_another_group_keeps_its_finalizer() {
    let mut other = pod("Running");
    other["metadata"]["ownerReferences"][0]["apiVersion"] = json!("example.com/v1");
    assert_eq!(testing::requests_within(&[start_orphans], [other], [], A_WHILE, THE_POD).await, 0);
}

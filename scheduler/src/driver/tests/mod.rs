//! Tests of the scheduling loop against a stub API with fixed responses.
#![allow(clippy::unwrap_used)]
mod device_claims;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use kontiki_client::{
    Error,
    transport::{ResponseBody, Transport},
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{bind::BindError, *};
use crate::{
    cycle::tests::{cluster, node, pod},
    model::ZONE,
    plugins::node_resources_fit,
};

/// An API server that responds to every request with the same object, and records request paths and
/// bodies.
struct Echo {
    object: Value,
    requests: Mutex<Vec<(String, Value)>>,
}

#[async_trait]
impl Transport for Echo {
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error> {
        if let Ok(body) = serde_json::from_slice(request.body()) {
            self.requests.lock().push((request.uri().path().to_owned(), body));
        }
        let body = Full::new(Bytes::from(self.object.to_string()));
        Ok(http::Response::new(body.map_err(Into::into).boxed_unsync()))
    }
}

fn echo(object: Value) -> (Arc<Echo>, Client) {
    let api = Arc::new(Echo { object, requests: Mutex::default() });
    (Arc::clone(&api), Client::new(api, "test"))
}

/// Returns a driver with node `a` and a PVC `c` that is never provisioned.
fn without_volumes(
    amounts: Value,
    cancel: &CancellationToken,
) -> (Arc<Echo>, Driver, mpsc::Receiver<BindResult>) {
    let claim = json!({
        "metadata": {
            "name": "c",
            "namespace": "n",
            "uid": "c",
            "annotations": {"volume.kubernetes.io/selected-node": "a"},
        },
        "spec": {
            "storageClassName": "late",
            "accessModes": ["ReadWriteMany"],
            "resources": {"requests": {"storage": "1Gi"}},
        },
        "status": {"phase": "Pending"},
    });
    let (api, client) = echo(claim.clone());
    let (mut driver, bind_results) = Driver::new(Options::new(client, "test".to_owned()), cancel);
    driver.cluster = cluster([node("a", amounts, json!({}))]);
    driver
        .cluster
        .claims
        .insert(("n".into(), "c".into()), Arc::new(serde_json::from_value(claim).unwrap()));
    let class = json!({
        "metadata": {"name": "late"},
        "provisioner": "x.org/y",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    driver.cluster.classes.insert("late".into(), Arc::new(serde_json::from_value(class).unwrap()));
    driver.cluster.invalidate();
    (api, driver, bind_results)
}

#[tokio::test(start_paused = true)]
async fn pod_waiting_for_a_volume_is_preempted_without_deletion() {
    let cancel = CancellationToken::new();
    let (api, mut driver, mut bind_results) = without_volumes(json!({"cpu": "1"}), &cancel);
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    driver
        .queue
        .set(&pod("waits", json!({"cpu": "1"}), json!({"volumes": volumes})), Instant::now());
    while driver.schedule_batch(&cancel).await {}
    driver.queue.set(&pod("urgent", json!({"cpu": "1"}), json!({"priority": 10})), Instant::now());
    while driver.schedule_batch(&cancel).await {}
    let bind_result =
        tokio::time::timeout(Duration::from_secs(60), bind_results.recv()).await.unwrap().unwrap();
    assert!(bind_result.failed && bind_result.pod.metadata.name == "waits");
    driver.on_bind_done(&bind_result, Instant::now());
    assert_eq!(
        driver.cluster.node_name_of("waits"),
        None,
        "the preempted pod is removed from its node in the cache"
    );
    let recorded = api.requests.lock().clone();
    assert!(
        !recorded.iter().any(|(path, _)| path.ends_with("/pods/waits")),
        "the preempted pod must not be deleted: {recorded:?}"
    );
    cancel.cancel();
}

#[tokio::test(start_paused = true)]
async fn volume_wait_is_cancelled_when_the_node_or_pod_is_deleted() {
    let deletions: [fn(&mut Cluster); 2] =
        [|cluster| cluster.remove_node("a"), |cluster| assert!(cluster.delete_pod("waits"))];
    for delete in deletions {
        let cancel = CancellationToken::new();
        let (_, mut driver, mut bind_results) = without_volumes(json!({"cpu": "1"}), &cancel);
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        driver
            .queue
            .set(&pod("waits", json!({"cpu": "1"}), json!({"volumes": volumes})), Instant::now());
        while driver.schedule_batch(&cancel).await {}
        driver.cancel_orphaned_bindings();
        assert!(
            tokio::time::timeout(Duration::from_secs(60), bind_results.recv()).await.is_err(),
            "the binding keeps waiting while the pod and the node exist"
        );
        delete(&mut driver.cluster);
        driver.cancel_orphaned_bindings();
        assert!(
            tokio::time::timeout(Duration::from_secs(60), bind_results.recv())
                .await
                .unwrap()
                .unwrap()
                .failed
        );
        cancel.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn pods_waiting_for_volumes_do_not_block_other_bindings() {
    let cancel = CancellationToken::new();
    let (api, mut driver, _bind_results) = without_volumes(json!({"pods": "9999"}), &cancel);
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    let now = Instant::now();
    for index in 0..2_000 {
        driver.queue.set(
            &pod(&format!("waits-{index}"), json!({"cpu": "0"}), json!({"volumes": volumes})),
            now,
        );
    }
    driver.queue.set(&pod("plain", json!({"cpu": "0"}), json!({"priority": -1})), now);
    let is_bound =
        || api.requests.lock().iter().any(|(path, _)| path.ends_with("/pods/plain/binding"));
    let work = async {
        while driver.schedule_batch(&cancel).await {}
        while !is_bound() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(1), work).await.is_ok(),
        "the pod without volumes was not bound"
    );
    assert_eq!(
        api.requests.lock().iter().filter(|(path, _)| path.ends_with("/binding")).count(),
        1,
        "the pods with volumes are not bound yet"
    );
    let body = |(path, patch): &(String, Value)| {
        path.ends_with("/pods/waits-0/status") && patch["status"]["nominatedNodeName"] == "a"
    };
    assert!(api.requests.lock().iter().any(body), "the cluster autoscaler needs nominatedNodeName");
    cancel.cancel();
}

fn with_a_new_volume() -> Plan {
    Plan { bind: Vec::new(), provision: vec![Arc::new(json!({"metadata": {"name": "c"}}).into())] }
}

#[tokio::test(start_paused = true)]
async fn binding_fails_if_the_provisioned_volume_does_not_match_the_node() {
    let zone = |name: &str| json!({"key": ZONE, "operator": "In", "values": [name]});
    for (provisioned_zone, expected) in [
        ("a", None),
        (
            "b",
            Some("pv \"v\" node affinity doesn't match node \"n\": no matching NodeSelectorTerms"),
        ),
    ] {
        let (_, client) = echo(json!({
            "metadata": {
                "name": "v",
                "labels": {ZONE: "a"},
                "annotations": {"pv.kubernetes.io/bind-completed": "yes"},
            },
            "spec": {
                "volumeName": "v",
                "nodeAffinity": {
                    "required": {
                        "nodeSelectorTerms": [{"matchExpressions": [zone(provisioned_zone)]}],
                    },
                },
            },
        }));
        let result = bind::wait_for_volumes(&client, "n", &with_a_new_volume()).await;
        assert_eq!(result.err().map(|error| error.to_string()).as_deref(), expected);
    }
}

/// Runs a binding whose PVC is never provisioned, and returns the last status patch.
async fn status_after_failed_provisioning(api: &Echo, client: Client) -> Value {
    let cancel = CancellationToken::new();
    let cycle = BindingCycle {
        recorder: SeriesRecorder::start(client.clone(), "host", cancel.clone()),
        client,
        pod: pod("p", json!({}), json!({})),
        node: "a".to_owned(),
        volumes: with_a_new_volume(),
        devices: DevicePlan::default(),
        permits: Arc::new(Semaphore::new(1)),
        claim_locks: Arc::default(),
        written_claims: claims::WrittenClaims::default(),
        cancellation: Arc::default(),
    };
    assert!(cycle.run().await.is_err());
    cancel.cancel();
    let recorded = api.requests.lock().clone();
    let (_, patch) = recorded.iter().rfind(|(path, _)| path.ends_with("/pods/p/status")).unwrap();
    patch["status"].clone()
}

#[tokio::test(start_paused = true)]
async fn binding_failure_is_reported_unless_the_pod_is_bound() {
    let (api, client) = echo(json!({"metadata": {"name": "c"}}));
    let status = status_after_failed_provisioning(&api, client).await;
    assert_eq!(status["conditions"][0]["reason"], "SchedulerError");
    assert_eq!(status.get("nominatedNodeName"), Some(&Value::Null), "nominatedNodeName is cleared");
    let (api, client) = echo(json!({"metadata": {"name": "c"}, "spec": {"nodeName": "a"}}));
    let status = status_after_failed_provisioning(&api, client).await;
    assert_eq!(
        status,
        json!({"nominatedNodeName": "a"}),
        "no failure is reported for a pod that is already bound"
    );
}

/// Like `Echo`, but every PVC request fails with a conflict.
struct Contended(Arc<Echo>);

#[async_trait]
impl Transport for Contended {
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error> {
        let is_claim = request.uri().path().contains("/persistentvolumeclaims");
        let mut response = self.0.send(request).await?;
        if is_claim {
            *response.status_mut() = http::StatusCode::CONFLICT;
        }
        Ok(response)
    }
}

#[tokio::test(start_paused = true)]
async fn pvc_conflict_clears_the_nominated_node() {
    let (api, _) = echo(Value::Null);
    let client = Client::new(Arc::new(Contended(Arc::clone(&api))), "test");
    assert_eq!(
        status_after_failed_provisioning(&api, client).await,
        json!({"nominatedNodeName": null})
    );
}

#[tokio::test(start_paused = true)]
async fn failed_binding_requeues_pods_waiting_for_its_resources() {
    let (_, client) = echo(Value::Null);
    let (mut driver, _bind_results) =
        Driver::new(Options::new(client, "test".to_owned()), &CancellationToken::new());
    driver.cluster = cluster([node("a", json!({"cpu": "1"}), json!({}))]);
    let first = pod("first", json!({"cpu": "1"}), json!({}));
    let second = pod("second", json!({"cpu": "1"}), json!({}));
    let now = Instant::now();
    driver.queue.set(&first, now);
    assert!(driver.queue.pop(now).is_some());
    driver.cluster.place(Arc::clone(&first), "a");
    driver.queue.set(&second, now);
    assert!(driver.queue.pop(now).is_some());
    driver.queue.mark_unschedulable("second", BTreeSet::from([node_resources_fit::NAME]), now);
    let later = now + Duration::from_secs(60);
    assert!(driver.queue.pop(later).is_none());
    driver.on_bind_done(&failed_binding(first), later);
    assert_eq!(driver.queue.pop(later).unwrap().pod.metadata.name, "second");
}

fn failed_binding(pod: Arc<Pod>) -> BindResult {
    BindResult {
        pod,
        failed: true,
        assumed_volumes: Vec::new(),
        provisioned_claims: Vec::new(),
        claims: Vec::new(),
        written_claims: Vec::new(),
    }
}

/// An API server that responds 403 to every request.
struct Forbidding;

#[async_trait]
impl Transport for Forbidding {
    async fn send(&self, _: http::Request<Bytes>) -> Result<http::Response<ResponseBody>, Error> {
        let mut response =
            http::Response::new(Full::new(Bytes::from("null")).map_err(Into::into).boxed_unsync());
        *response.status_mut() = http::StatusCode::FORBIDDEN;
        Ok(response)
    }
}

#[tokio::test(start_paused = true)]
async fn preemptor_is_retried_if_eviction_fails() {
    for (client, is_retried) in
        [(Client::new(Arc::new(Forbidding), "test"), true), (echo(json!({})).1, false)]
    {
        let cancel = CancellationToken::new();
        let (mut driver, _bind_results) =
            Driver::new(Options::new(client, "test".to_owned()), &cancel);
        driver.cluster = cluster([node("a", json!({"cpu": "1"}), json!({}))]);
        driver.cluster.place(pod("low", json!({"cpu": "1"}), json!({})), "a");
        driver
            .queue
            .set(&pod("urgent", json!({"cpu": "1"}), json!({"priority": 10})), Instant::now());
        while driver.schedule_batch(&cancel).await {}
        let result = driver.report_tasks.join_next().await.unwrap();
        let now = Instant::now();
        driver.on_report_done(result, now);
        assert_eq!(driver.queue.pop(now + Duration::from_secs(60)).is_some(), is_retried);
        cancel.cancel();
    }
}

/// An API server that yields during each request and records the peak concurrency.
#[derive(Default)]
struct Slow {
    in_flight: AtomicUsize,
    peak: AtomicUsize,
}

#[async_trait]
impl Transport for Slow {
    async fn send(&self, _: http::Request<Bytes>) -> Result<http::Response<ResponseBody>, Error> {
        self.peak.fetch_max(self.in_flight.fetch_add(1, Relaxed) + 1, Relaxed);
        tokio::task::yield_now().await;
        self.in_flight.fetch_sub(1, Relaxed);
        let claim = Full::new(Bytes::from(json!({"status": {"allocation": {}}}).to_string()));
        Ok(http::Response::new(claim.map_err(Into::into).boxed_unsync()))
    }
}

#[tokio::test]
async fn writes_to_a_shared_claim_are_serialized() {
    let api = Arc::<Slow>::default();
    let client = Client::new(Arc::<Slow>::clone(&api), "test");
    let claim = json!({"metadata": {"name": "c", "namespace": "n", "uid": "c"}});
    let plan = DevicePlan {
        reserve: vec![serde_json::from_value(claim).unwrap()],
        ..DevicePlan::default()
    };
    let locks = claims::ClaimLocks::default();
    let written_claims = claims::WrittenClaims::default();
    let pods: Vec<_> =
        (0..20).map(|index| pod(&format!("p{index}"), json!({}), json!({}))).collect();
    let writes =
        pods.iter().map(|pod| claims::allocate(&client, pod, &plan, &locks, &written_claims));
    assert!(futures::future::join_all(writes).await.iter().all(Result::is_ok));
    assert_eq!(api.peak.load(Relaxed), 1);
}

#[test]
fn queue_metrics_are_updated_at_most_once_a_second() {
    let started_at = Instant::now();
    let mut metrics_timer = MetricsTimer(started_at);
    let counted = (0..2500)
        .filter(|after| {
            metrics_timer.time_until_due(started_at + Duration::from_millis(*after)).is_none()
        })
        .count();
    assert_eq!(counted, 3);
    assert_eq!(
        metrics_timer.time_until_due(started_at + Duration::from_millis(2500)),
        Some(Duration::from_millis(500)),
        "the delay until the next update is returned, so that the last changes are counted"
    );
}

#[tokio::test]
async fn repeated_failed_scheduling_events_form_a_series() {
    let (api, client) = echo(json!({}));
    let cancel = CancellationToken::new();
    let recorder = SeriesRecorder::start(client, "server-1", cancel.clone());
    for _ in 0..3 {
        recorder.record(report::pod_event(
            &pod("p", json!({}), json!({})),
            EventType::Warning,
            "FailedScheduling",
            "Scheduling",
            &"é".repeat(1000),
        ));
    }
    let all_reported = async {
        while api.requests.lock().len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), all_reported).await.unwrap();
    cancel.cancel();
    let recorded = api.requests.lock().clone();
    let (path, event) = &recorded[0];
    let (repeated, series) = &recorded[1];
    assert!(
        path.starts_with("/apis/events.k8s.io/v1/namespaces/") && path.ends_with("/events"),
        "{path}"
    );
    assert_eq!(
        (&event["reportingController"], &event["action"]),
        (&json!("default-scheduler"), &json!("Scheduling"))
    );
    assert_eq!(event["reportingInstance"], "default-scheduler-server-1");
    let note = event["note"].as_str().unwrap();
    assert!(
        note.len() <= 1024 && note.ends_with("é ..."),
        "the note is truncated to the API's limit of 1024 bytes"
    );
    assert_eq!(*repeated, format!("{path}/{}", event["metadata"]["name"].as_str().unwrap()));
    assert_eq!(series["series"]["count"], 2);
}

#[tokio::test(start_paused = true)]
async fn no_pod_of_a_gang_is_bound_while_one_lacks_its_volume() {
    let cancel = CancellationToken::new();
    let (api, mut driver, _bind_results) = without_volumes(json!({}), &cancel);
    let group = json!({"spec": {"schedulingPolicy": {"gang": {"minCount": 2}}}});
    driver.cluster.groups.set(("n".into(), "g".into()), Some(Arc::new(group.into())));
    for (name, volumes) in [
        ("plain", json!([])),
        ("waits", json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}])),
    ] {
        let member = pod(
            name,
            json!({}),
            json!({"volumes": volumes, "schedulingGroup": {"podGroupName": "g"}}),
        );
        driver.cluster.groups.set_pod(None, Some(&member));
    }
    driver.plan_gangs(true);
    assert_eq!(driver.cluster.node_name_of("plain"), Some("a"));
    let timed_out = driver.gang_tasks.join_next().await.unwrap();
    driver.on_gang_done(timed_out, Instant::now());
    assert_eq!(driver.cluster.node_name_of("plain"), None);
    assert!(!api.requests.lock().iter().any(|(path, _)| path.ends_with("/binding")));
    cancel.cancel();
}

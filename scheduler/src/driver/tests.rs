//! Tests of the scheduling loop against a stub API with fixed responses.
#![allow(clippy::unwrap_used)]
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
    let (mut driver, endings) = Driver::new(Options::new(client, "test".to_owned()), cancel);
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
    driver.cluster.touch();
    (api, driver, endings)
}

#[tokio::test(start_paused = true)]
async fn pod_waiting_for_a_volume_is_preempted_without_deletion() {
    let cancel = CancellationToken::new();
    let (api, mut driver, mut endings) = without_volumes(json!({"cpu": "1"}), &cancel);
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    driver
        .queue
        .set(&pod("waits", json!({"cpu": "1"}), json!({"volumes": volumes})), Instant::now());
    while driver.batch(&cancel).await {}
    driver.queue.set(&pod("urgent", json!({"cpu": "1"}), json!({"priority": 10})), Instant::now());
    while driver.batch(&cancel).await {}
    let ended =
        tokio::time::timeout(Duration::from_secs(60), endings.recv()).await.unwrap().unwrap();
    assert!(ended.failed && ended.pod.metadata.name == "waits");
    driver.end(&ended, Instant::now());
    assert_eq!(
        driver.cluster.place_of("waits"),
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
    let lost: [fn(&mut Cluster); 2] =
        [|cluster| cluster.remove_node("a"), |cluster| assert!(cluster.end("waits"))];
    for lose in lost {
        let cancel = CancellationToken::new();
        let (_, mut driver, mut endings) = without_volumes(json!({"cpu": "1"}), &cancel);
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        driver
            .queue
            .set(&pod("waits", json!({"cpu": "1"}), json!({"volumes": volumes})), Instant::now());
        while driver.batch(&cancel).await {}
        driver.cancel_orphaned_bindings();
        assert!(
            tokio::time::timeout(Duration::from_secs(60), endings.recv()).await.is_err(),
            "the binding keeps waiting while the pod and the node exist"
        );
        lose(&mut driver.cluster);
        driver.cancel_orphaned_bindings();
        assert!(
            tokio::time::timeout(Duration::from_secs(60), endings.recv())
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
    let (api, mut driver, _endings) = without_volumes(json!({"pods": "9999"}), &cancel);
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    let now = Instant::now();
    for number in 0..2_000 {
        driver.queue.set(
            &pod(&format!("waits-{number}"), json!({"cpu": "0"}), json!({"volumes": volumes})),
            now,
        );
    }
    driver.queue.set(&pod("plain", json!({"cpu": "0"}), json!({"priority": -1})), now);
    let is_bound =
        || api.requests.lock().iter().any(|(path, _)| path.ends_with("/pods/plain/binding"));
    let work = async {
        while driver.batch(&cancel).await {}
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
    let body = |(path, told): &(String, Value)| {
        path.ends_with("/pods/waits-0/status") && told["status"]["nominatedNodeName"] == "a"
    };
    assert!(api.requests.lock().iter().any(body), "the cluster autoscaler needs nominatedNodeName");
    cancel.cancel();
}

#[tokio::test(start_paused = true)]
async fn device_selector_error_is_reported_as_scheduler_error() {
    let (api, client) = echo(json!({}));
    let cancel = CancellationToken::new();
    let (mut driver, _endings) = Driver::new(Options::new(client, "test".to_owned()), &cancel);
    driver.cluster = cluster([node("a", json!({}), json!({}))]);
    let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 1});
    let slice = json!({
        "metadata": {"name": "s"},
        "spec": {"driver": "d.org", "pool": pool, "nodeName": "a", "devices": [{"name": "0"}]},
    });
    let selector = json!({"cel": {"expression": "device.attributes['d.org'].none == 1"}});
    let class = json!({"metadata": {"name": "mistaken"}, "spec": {"selectors": [selector]}});
    let request = json!({
        "name": "r",
        "exactly": {"deviceClassName": "mistaken", "allocationMode": "ExactCount", "count": 1},
    });
    let claim = json!({
        "metadata": {"name": "c", "namespace": "n", "uid": "c"},
        "spec": {"devices": {"requests": [request]}},
    });
    let stock = &mut driver.cluster.devices;
    stock.slices.insert("s".into(), Arc::new(serde_json::from_value(slice).unwrap()));
    stock.classes.insert("mistaken".into(), Arc::new(serde_json::from_value(class).unwrap()));
    stock.set_claim(
        ("n".into(), "c".into()),
        Some(Arc::new(serde_json::from_value(claim).unwrap())),
    );
    driver.cluster.touch();
    let claims = json!([{"name": "c", "resourceClaimName": "c"}]);
    driver.queue.set(&pod("p", json!({}), json!({"resourceClaims": claims})), Instant::now());
    let recorded = || {
        let recorded = api.requests.lock();
        let status = recorded.iter().find(|(path, _)| path.ends_with("/pods/p/status"));
        status.map(|(_, patch)| patch["status"]["conditions"][0]["reason"].clone())
    };
    let work = async {
        while driver.batch(&cancel).await {}
        while recorded().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(1), work).await.is_ok(),
        "the pod's status was not updated"
    );
    assert_eq!(recorded(), Some(json!("SchedulerError")));
    cancel.cancel();
}

fn with_a_new_volume() -> Plan {
    Plan { bind: Vec::new(), provision: vec![Arc::new(json!({"metadata": {"name": "c"}}).into())] }
}

#[tokio::test(start_paused = true)]
async fn binding_fails_if_the_provisioned_volume_does_not_match_the_node() {
    let zone = |name: &str| json!({"key": ZONE, "operator": "In", "values": [name]});
    for (made_in, wanted) in [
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
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [zone(made_in)]}]},
                },
            },
        }));
        let result = bind::volumes(&client, "n", &with_a_new_volume()).await;
        assert_eq!(result.err().map(|error| error.to_string()).as_deref(), wanted);
    }
}

/// Runs a binding whose PVC is never provisioned, and returns the last status patch.
async fn status_after_failed_provisioning(api: &Echo, client: Client) -> Value {
    let cancel = CancellationToken::new();
    let attempt = Attempt {
        recorder: SeriesRecorder::start(client.clone(), "host", cancel.clone()),
        client,
        pod: pod("p", json!({}), json!({})),
        node: "a".to_owned(),
        volumes: with_a_new_volume(),
        devices: Devices::default(),
        permits: Arc::new(Semaphore::new(1)),
        claims: Arc::default(),
        given: claims::Given::default(),
        cancellation: Arc::default(),
    };
    assert!(attempt.run().await.is_err());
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
    let (mut driver, _endings) =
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
    driver.queue.refused("second", BTreeSet::from([node_resources_fit::NAME]), now);
    let later = now + Duration::from_secs(60);
    assert!(driver.queue.pop(later).is_none());
    driver.end(&failure_of(first), later);
    assert_eq!(driver.queue.pop(later).unwrap().pod.metadata.name, "second");
}

fn failure_of(pod: Arc<Pod>) -> BindResult {
    BindResult {
        pod,
        failed: true,
        assumed_volumes: Vec::new(),
        selected: Vec::new(),
        claims: Vec::new(),
        given: Vec::new(),
    }
}

/// Stores claim `c` in the cache as unallocated at `version`.
fn observe_claim(driver: &mut Driver, version: &str) {
    let claim = json!({
        "metadata": {"name": "c", "namespace": "n", "uid": "c", "resourceVersion": version},
    });
    driver.cluster.devices.set_claim(
        ("n".into(), "c".into()),
        Some(Arc::new(serde_json::from_value(claim).unwrap())),
    );
}

#[tokio::test(start_paused = true)]
async fn written_allocation_stays_assumed_until_a_newer_version_is_observed() {
    let written = json!({"name": "c", "namespace": "n", "uid": "c", "resourceVersion": "10"});
    for (failed, seen, is_taken) in
        [(true, "9", true), (false, "9", true), (true, "11", false), (false, "11", false)]
    {
        let (_, client) = echo(Value::Null);
        let (mut driver, _endings) =
            Driver::new(Options::new(client, "test".to_owned()), &CancellationToken::new());
        driver.cluster.devices.promise("c", Vec::new());
        observe_claim(&mut driver, seen);
        let claims = vec!["c".to_owned()];
        let given = vec![serde_json::from_value(written.clone()).unwrap()];
        driver.end(
            &BindResult { failed, claims, given, ..failure_of(pod("p", json!({}), json!({}))) },
            Instant::now(),
        );
        assert_eq!(driver.cluster.devices.is_promised("c"), is_taken, "{failed} {seen}");
        observe_claim(&mut driver, "12");
        assert!(
            !driver.cluster.devices.is_promised("c"),
            "the devices were released before the allocation was observed"
        );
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
    for (client, is_tried) in
        [(Client::new(Arc::new(Forbidding), "test"), true), (echo(json!({})).1, false)]
    {
        let cancel = CancellationToken::new();
        let (mut driver, _endings) = Driver::new(Options::new(client, "test".to_owned()), &cancel);
        driver.cluster = cluster([node("a", json!({"cpu": "1"}), json!({}))]);
        driver.cluster.place(pod("low", json!({"cpu": "1"}), json!({})), "a");
        driver
            .queue
            .set(&pod("urgent", json!({"cpu": "1"}), json!({"priority": 10})), Instant::now());
        while driver.batch(&cancel).await {}
        let result = driver.report_tasks.join_next().await.unwrap();
        let now = Instant::now();
        driver.on_report_done(result, now);
        assert_eq!(driver.queue.pop(now + Duration::from_secs(60)).is_some(), is_tried);
        cancel.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn failed_device_binding_deallocates_claims_without_other_consumers() {
    let result = json!({
        "driver": "d",
        "pool": "p",
        "device": "x",
        "bindingConditions": ["Up"],
        "bindingFailureConditions": ["Broken"],
    });
    let status = |users: Value| {
        json!({
            "reservedFor": users,
            "allocation": {"devices": {"results": [result]}},
            "devices": [{
                "driver": "d",
                "pool": "p",
                "device": "x",
                "conditions": [{"type": "Broken", "status": "True"}],
            }],
        })
    };
    let asking = json!({
        "resourceClaims": [
            {"name": "a", "resourceClaimName": "c"},
            {"name": "b", "resourceClaimName": "other"},
        ],
    });
    let asking = pod("p", json!({}), asking);
    for (users, left) in [
        (json!([{"uid": "p"}]), json!({"allocation": null, "reservedFor": null, "devices": null})),
        (json!([{"uid": "p"}, {"uid": "q"}]), json!({"reservedFor": [{"uid": "q"}]})),
    ] {
        let claim = json!({
            "metadata": {"name": "c", "namespace": "n", "resourceVersion": "7"},
            "status": status(users),
        });
        let (api, client) = echo(claim.clone());
        let failed =
            claims::ready(&client, &asking, &[Arc::new(serde_json::from_value(claim).unwrap())])
                .await;
        assert!(matches!(failed, Err(BindError::Preparation(_))));
        let recorded = api.requests.lock().clone();
        let paths: Vec<_> =
            recorded.iter().map(|(path, _)| path.rsplit('/').nth(1).unwrap()).collect();
        assert_eq!(
            paths,
            ["c", "other"],
            "all of the pod's claims are released, so that none pins it to the node"
        );
        assert_eq!(recorded[0].1, json!({"metadata": {"resourceVersion": "7"}, "status": left}));
    }
}

/// An API server that yields during each request and records the peak concurrency.
#[derive(Default)]
struct Slow {
    now: AtomicUsize,
    most: AtomicUsize,
}

#[async_trait]
impl Transport for Slow {
    async fn send(&self, _: http::Request<Bytes>) -> Result<http::Response<ResponseBody>, Error> {
        self.most.fetch_max(self.now.fetch_add(1, Relaxed) + 1, Relaxed);
        tokio::task::yield_now().await;
        self.now.fetch_sub(1, Relaxed);
        let claim = Full::new(Bytes::from(json!({"status": {"allocation": {}}}).to_string()));
        Ok(http::Response::new(claim.map_err(Into::into).boxed_unsync()))
    }
}

#[tokio::test]
async fn writes_to_a_shared_claim_are_serialized() {
    let api = Arc::<Slow>::default();
    let client = Client::new(Arc::<Slow>::clone(&api), "test");
    let claim = json!({"metadata": {"name": "c", "namespace": "n", "uid": "c"}});
    let plan =
        Devices { share: vec![serde_json::from_value(claim).unwrap()], ..Devices::default() };
    let turns = claims::ClaimLocks::default();
    let given = claims::Given::default();
    let pods: Vec<_> =
        (0..20).map(|number| pod(&format!("p{number}"), json!({}), json!({}))).collect();
    let works = pods.iter().map(|pod| claims::allocate(&client, pod, &plan, &turns, &given));
    assert!(futures::future::join_all(works).await.iter().all(Result::is_ok));
    assert_eq!(api.most.load(Relaxed), 1);
}

#[test]
fn queue_metrics_are_updated_at_most_once_a_second() {
    let began = Instant::now();
    let mut pace = Pace(began);
    let counted = (0..2500)
        .filter(|after| pace.rest(began + Duration::from_millis(*after)).is_none())
        .count();
    assert_eq!(counted, 3);
    assert_eq!(
        pace.rest(began + Duration::from_millis(2500)),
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
    let (api, mut driver, _endings) = without_volumes(json!({}), &cancel);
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
    assert_eq!(driver.cluster.place_of("plain"), Some("a"));
    let timed_out = driver.gang_tasks.join_next().await.unwrap();
    driver.on_gang_done(timed_out, Instant::now());
    assert_eq!(driver.cluster.place_of("plain"), None);
    assert!(!api.requests.lock().iter().any(|(path, _)| path.ends_with("/binding")));
    cancel.cancel();
}

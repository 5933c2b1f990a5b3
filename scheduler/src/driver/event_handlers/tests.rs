//! Tests of how watch events change the cache and the queue.
#![allow(clippy::unwrap_used)]
use std::{collections::BTreeSet, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use kontiki_client::{
    Error,
    transport::{ResponseBody, Transport},
};
use serde_json::json;

use super::*;
use crate::{
    cycle::tests::{cluster, node, pod},
    plugins::{inter_pod_affinity, node_resources_fit, pod_topology_spread},
};

/// An empty API server that never responds to requests for one resource.
struct Silent(&'static str);

#[async_trait]
impl Transport for Silent {
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error> {
        let uri = request.uri();
        if uri.path().ends_with(&format!("/{}", self.0))
            || uri.query().is_some_and(|query| query.contains("watch=true"))
        {
            return std::future::pending().await;
        }
        let empty_list = json!({"metadata": {"resourceVersion": "1"}, "items": []}).to_string();
        Ok(http::Response::new(
            Full::new(Bytes::from(empty_list)).map_err(Into::into).boxed_unsync(),
        ))
    }
}

#[tokio::test(start_paused = true)]
async fn scheduling_waits_until_every_resource_is_synced() {
    let is_synced = async |silent| {
        let client = Client::new(Arc::new(Silent(silent)), "test");
        let cancel = CancellationToken::new();
        let informers = Informers::start(&client, &Arc::default(), &cancel);
        let is_synced =
            tokio::time::timeout(Duration::from_secs(60), informers.synced()).await.is_ok();
        cancel.cancel();
        is_synced
    };
    assert!(is_synced("none").await);
    let watched = [
        "pods nodes namespaces persistentvolumeclaims persistentvolumes storageclasses \
         csinodes csidrivers volumeattachments",
        "csistoragecapacities resourceclaims deviceclasses resourceslices \
         poddisruptionbudgets services",
        "replicationcontrollers replicasets statefulsets",
    ];
    for resource in watched.into_iter().flat_map(|names| names.split(' ')) {
        assert!(!is_synced(resource).await, "{resource}");
    }
}

#[test]
fn assumed_pod_is_not_also_counted_as_nominated() {
    let mut cluster = cluster([node("a", json!({}), json!({}))]);
    let mut queue = Queue::default();
    let waiting = |node: &str| pod("p", json!({}), json!({"nominated": node}));
    cluster.place(waiting(""), "a");
    let schedulers = ["default-scheduler".to_owned()];
    apply_pod_change(
        Some(waiting("")),
        Some(waiting("a")),
        &mut cluster,
        &mut queue,
        &schedulers,
        Instant::now(),
        &mut Vec::new(),
    );
    assert!(cluster.nominated("a").is_empty());
}

#[test]
fn removing_or_moving_a_nomination_requeues_waiting_pods() {
    let now = Instant::now();
    let schedulers = ["default-scheduler".to_owned()];
    let nominated = |node: &str| pod("awaited", json!({"cpu": "2"}), json!({"nominated": node}));
    for new in [None, Some(nominated("")), Some(nominated("b"))] {
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let mut queue = Queue::default();
        cluster.nominate(&nominated("a"), Some("a"));
        queue.set(&pod("waiting", json!({"cpu": "1"}), json!({})), now);
        assert!(queue.pop(now).is_some());
        queue.mark_unschedulable("waiting", BTreeSet::from([node_resources_fit::NAME]), now);
        let mut events = Vec::new();
        apply_pod_change(
            Some(nominated("a")),
            new,
            &mut cluster,
            &mut queue,
            &schedulers,
            now,
            &mut events,
        );
        events.iter().for_each(|event| queue.on_event(event, now));
        let mut requeued = std::iter::from_fn(|| queue.pop(now + Duration::from_secs(1)));
        assert!(requeued.any(|next| next.pod.metadata.name == "waiting"));
    }
}

#[test]
fn bound_pod_requeues_pods_with_affinity_to_it() {
    let now = Instant::now();
    let schedulers = ["default-scheduler".to_owned()];
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}});
    let affinity = json!({
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
    });
    let requeued = |app: &str| {
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let mut queue = Queue::default();
        queue.set(&pod("waiting", json!({}), affinity.clone()), now);
        assert!(queue.pop(now).is_some());
        queue.mark_unschedulable("waiting", BTreeSet::from([inter_pod_affinity::NAME]), now);
        let peer =
            |node: &str| pod("there", json!({}), json!({"nodeName": node, "labels": {"app": app}}));
        cluster.place(peer(""), "a");
        let mut events = Vec::new();
        apply_pod_change(
            Some(peer("")),
            Some(peer("a")),
            &mut cluster,
            &mut queue,
            &schedulers,
            now,
            &mut events,
        );
        events.iter().for_each(|event| queue.on_event(event, now));
        queue.pop(now + Duration::from_secs(1)).is_some()
    };
    assert!(requeued("web"));
    assert!(!requeued("other"));
}

#[test]
fn pod_label_change_requeues_pods_blocked_by_topology_spread() {
    let now = Instant::now();
    let schedulers = ["default-scheduler".to_owned()];
    let mut cluster = cluster([node("a", json!({}), json!({}))]);
    let mut queue = Queue::default();
    let placed =
        |app: &str| pod("there", json!({}), json!({"nodeName": "a", "labels": {"app": app}}));
    cluster.place(placed("web"), "a");
    let spread = json!({
        "maxSkew": 1,
        "topologyKey": "zone",
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}},
    });
    queue.set(&pod("waiting", json!({}), json!({"topologySpreadConstraints": [spread]})), now);
    assert!(queue.pop(now).is_some());
    queue.mark_unschedulable("waiting", BTreeSet::from([pod_topology_spread::NAME]), now);
    let mut events = Vec::new();
    apply_pod_change(
        Some(placed("web")),
        Some(placed("other")),
        &mut cluster,
        &mut queue,
        &schedulers,
        now,
        &mut events,
    );
    events.iter().for_each(|event| queue.on_event(event, now));
    assert!(queue.pop(now + Duration::from_secs(1)).is_some());
}

#[test]
fn in_place_scale_down_requeues_pods_waiting_for_resources() {
    let now = Instant::now();
    let schedulers = ["default-scheduler".to_owned()];
    let placed = |cpu: &str| pod("big", json!({"cpu": cpu}), json!({"nodeName": "a"}));
    let requeued = |old: &str, new: &str| {
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let mut queue = Queue::default();
        cluster.place(placed(old), "a");
        queue.set(&pod("waiting", json!({"cpu": "1"}), json!({})), now);
        assert!(queue.pop(now).is_some());
        queue.mark_unschedulable("waiting", BTreeSet::from([node_resources_fit::NAME]), now);
        let mut events = Vec::new();
        apply_pod_change(
            Some(placed(old)),
            Some(placed(new)),
            &mut cluster,
            &mut queue,
            &schedulers,
            now,
            &mut events,
        );
        events.iter().for_each(|event| queue.on_event(event, now));
        queue.pop(now + Duration::from_secs(1)).is_some()
    };
    assert!(requeued("2", "1"));
    assert!(!requeued("1", "2") && !requeued("1", "1"));
}

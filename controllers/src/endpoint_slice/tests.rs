//! Table tests of Service endpoints, and tests of the controller against the fake API server.
#![allow(clippy::unwrap_used)]

use super::{endpoint::desired_groups, *};
use crate::{node_lifecycle::Node, testing};

fn service(extra: Value) -> Service {
    let mut spec = json!({
        "selector": {"app": "web"},
        "ports": [{"name": "http", "protocol": "TCP", "port": 80, "targetPort": "http"}],
    });
    for (key, value) in extra.as_object().unwrap() {
        spec[key] = value.clone();
    }
    serde_json::from_value(
        json!({"metadata": {"name": "web", "namespace": "n", "labels": {"a": "b"}}, "spec": spec}),
    )
    .unwrap()
}

fn pod(name: &str, port: u16, ready: &str) -> Arc<Pod> {
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "n", "uid": name, "labels": {"app": "web"}},
            "spec": {
                "nodeName": "x",
                "containers": [{"ports": [{"name": "http", "containerPort": port}]}],
            },
            "status": {
                "phase": "Running",
                "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
                "conditions": [{"type": "Ready", "status": ready}],
            },
        }))
        .unwrap(),
    )
}

fn node(_: &str) -> Option<Arc<Node>> {
    Some(Arc::new(
        serde_json::from_value(
            json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "z"}}}),
        )
        .unwrap(),
    ))
}

#[test]
fn endpoint_conditions_reflect_pod_state() {
    let mut terminating = (*pod("c", 8080, "True")).clone();
    terminating.metadata.deletion_timestamp = Some(jiff::Timestamp::UNIX_EPOCH);
    let pods = [pod("a", 8080, "True"), pod("b", 8080, "False"), Arc::new(terminating)];
    let groups = desired_groups(&service(json!({})), &pods, &node);
    assert_eq!((groups.len(), &groups[0].ports[0]["port"]), (1, &json!(8080)));
    let show = |endpoint: &Value| {
        let conditions = &endpoint["conditions"];
        (
            conditions["ready"] == true,
            conditions["serving"] == true,
            conditions["terminating"] == true,
        )
    };
    let actual: Vec<_> = groups[0].endpoints.iter().map(show).collect();
    assert_eq!(actual, [(true, true, false), (false, false, false), (false, true, true)]);
    let published =
        desired_groups(&service(json!({"publishNotReadyAddresses": true})), &pods, &node);
    let actual: Vec<_> = published[0].endpoints.iter().map(show).collect();
    assert_eq!(
        actual,
        [(true, true, false), (true, false, false), (true, true, true)],
        "publishNotReadyAddresses overrides only the ready condition"
    );
}

#[test]
fn endpoints_are_grouped_by_ports_and_ip_family() {
    let a = pod("a", 8080, "True");
    let b = pod("b", 9090, "True");
    assert_eq!(
        desired_groups(&service(json!({})), &[Arc::clone(&a), b], &node).len(),
        2,
        "different named ports"
    );
    let dual =
        desired_groups(&service(json!({"ipFamilies": ["IPv4", "IPv6"]})), &[Arc::clone(&a)], &node);
    let addresses: Vec<_> = dual
        .iter()
        .map(|group| (group.address_type.as_str(), &group.endpoints[0]["addresses"][0]))
        .collect();
    assert_eq!(addresses, [("IPv4", &json!("10.0.0.1")), ("IPv6", &json!("fd00::1"))]);
    let none = desired_groups(&service(json!({})), &[], &node);
    assert_eq!((none.len(), none[0].endpoints.len(), &none[0].ports), (1, 0, &json!([])));
}

#[test]
fn traffic_distribution_sets_hints() {
    let hints = |distribution: &str| {
        let groups = desired_groups(
            &service(json!({"trafficDistribution": distribution})),
            &[pod("a", 80, "True")],
            &node,
        );
        groups[0].endpoints[0]["hints"].clone()
    };
    assert_eq!(hints(""), Value::Null);
    assert_eq!(hints("PreferClose"), json!({"forZones": [{"name": "z"}]}));
    assert_eq!(
        hints("PreferSameNode"),
        json!({"forZones": [{"name": "z"}], "forNodes": [{"name": "x"}]})
    );
}

#[test]
fn headless_service_slices_get_headless_label() {
    assert!(!labels(&service(json!({}))).contains_key(HEADLESS));
    assert_eq!(
        labels(&service(json!({"clusterIP": "None"}))),
        Labels::from([("a".into(), "b".into()), (HEADLESS.into(), String::new())])
    );
}

#[tokio::test(start_paused = true)]
async fn metrics_count_slices_and_endpoints() {
    let service = |name: &str| {
        let spec = json!({
            "selector": {"app": name},
            "ipFamilies": ["IPv4"],
            "ports": [{"port": 80, "targetPort": 80, "protocol": "TCP"}],
        });
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name, "namespace": "n", "uid": name},
            "spec": spec,
        })
    };
    let pod = |name: &str, app: &str, address: &str| {
        let status = json!({
            "phase": "Running",
            "podIPs": [{"ip": address}],
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        let metadata = json!({"name": name, "namespace": "n", "uid": name, "labels": {"app": app}});
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": metadata,
            "spec": {"nodeName": "x"},
            "status": status,
        })
    };
    let slice = |service: &str, owner: &str| {
        let labels = json!({SERVICE_NAME: service, MANAGED_BY: CONTROLLER_NAME});
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "addressType": "IPv4",
            "metadata": {
                "name": format!("{service}-1"),
                "namespace": "n",
                "labels": labels,
                "ownerReferences": [{"uid": owner}],
            },
            "ports": [{"name": "", "port": 80, "protocol": "TCP"}],
            "endpoints": [{"addresses": ["10.0.0.9"], "targetRef": {"uid": "gone"}}],
        })
    };
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "x"}});
    let pods =
        [pod("a", "old", "10.0.0.1"), pod("b", "new", "10.0.0.2"), pod("c", "new", "10.0.0.3")];
    // The second slice belongs to an earlier Service with the same name, so it is deleted and
    // replaced.
    let slices = [slice("old", "old"), slice("new", "before")];
    let objects = [service("old"), service("new"), node].into_iter().chain(slices).chain(pods);
    let lines = [
        "# TYPE endpoint_slice_controller_syncs counter",
        "endpoint_slice_controller_changes{operation=\"create\"} 1",
        "endpoint_slice_controller_changes{operation=\"update\"} 1",
        "endpoint_slice_controller_endpoints_added_per_sync_sum 3.0",
        "endpoint_slice_controller_endpoints_removed_per_sync_sum 1.0",
        "endpoint_slice_controller_endpoints_desired 3",
        "endpoint_slice_controller_num_endpoint_slices 2",
        "endpoint_slice_controller_desired_endpoint_slices 2",
    ];
    let after = testing::run_until_metrics_match(&[start], objects, &lines).await;
    assert!(
        after.contains("\nendpoint_slice_controller_num_endpoint_slices 0\n"),
        "the gauges are reset when leadership ends: {after}"
    );
}

#[tokio::test(start_paused = true)]
async fn terminating_service_drops_stale_endpoints_and_gets_no_new_slices() {
    let metadata = json!({
        "name": "web",
        "namespace": "n",
        "uid": "web",
        "deletionTimestamp": "2026-01-01T00:00:00Z",
    });
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {"selector": {"app": "web"}},
    });
    let time = std::time::Duration::from_secs(3);
    let path = "/apis/discovery.k8s.io/v1/namespaces/n/endpointslices";
    assert_eq!(testing::count_requests(&[start], [service.clone()], [], time, path).await, 0);
    let labels = json!({SERVICE_NAME: "web", MANAGED_BY: CONTROLLER_NAME});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "metadata": {
            "name": "web-1",
            "namespace": "n",
            "labels": labels,
            "ownerReferences": [{"uid": "web"}],
        },
        "endpoints": [{"addresses": ["10.0.0.9"]}],
    });
    let is_empty = |slice: &Value| slice["endpoints"][0].is_null();
    let object_key = ("discovery.k8s.io/v1/endpointslices", "n/web-1");
    testing::run_until_object_matches(&[start], [service, slice], [], object_key, is_empty).await;
}

#[test]
fn only_large_clusters_batch_their_writes() {
    for (nodes, milliseconds) in
        [(0, 0), (99, 0), (100, 20), (500, 100), (5000, 1000), (usize::MAX, 1000)]
    {
        assert_eq!(batch_period(nodes), std::time::Duration::from_millis(milliseconds), "{nodes}");
    }
}

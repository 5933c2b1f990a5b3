//! Tests of topology spread constraints, explicit and default.

use super::*;

fn zones() -> Cluster {
    let zoned = |name: &str, zone: &str| node(name, json!({}), json!({"labels": {ZONE: zone}}));
    cluster([zoned("a1", "a"), zoned("a2", "a"), zoned("b1", "b")])
}

fn spread(extra: Value) -> Value {
    let mut constraint = json!({
        "maxSkew": 1,
        "topologyKey": ZONE,
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "x"}},
    });
    for (key, value) in extra.as_object().unwrap() {
        constraint[key] = value.clone();
    }
    json!({"labels": {"app": "x"}, "topologySpreadConstraints": [constraint]})
}

#[test]
fn pods_are_spread_over_domains() {
    let mut cluster = zones();
    cluster.place(pod("1", json!({}), spread(json!({}))), "a1");
    assert_eq!(outcome(&cluster, &pod("2", json!({}), spread(json!({})))), "b1");
    let third = outcome(&cluster, &pod("3", json!({}), spread(json!({"minDomains": 3}))));
    assert_eq!(
        third, "b1",
        "an empty domain satisfies maxSkew even if there are fewer domains than minDomains"
    );
    cluster.place(pod("2", json!({}), spread(json!({}))), "b1");
    let third = outcome(&cluster, &pod("3", json!({}), spread(json!({"minDomains": 3}))));
    assert!(
        third.starts_with(
            "0/3 nodes are available: 3 node(s) didn't match pod topology spread constraints."
        ),
        "{third}"
    );
    let unlabelled = plain(&["a"]);
    let result = outcome(&unlabelled, &pod("3", json!({}), spread(json!({}))));
    assert!(
        result.contains(
            "1 node(s) didn't match pod topology spread constraints (missing required label)"
        ),
        "{result}"
    );
    assert_eq!(
        outcome(
            &unlabelled,
            &pod("3", json!({}), spread(json!({"whenUnsatisfiable": "ScheduleAnyway"})))
        ),
        "a"
    );
}

#[test]
fn node_taints_policy_excludes_tainted_spread_domains() {
    let zoned = |name: &str, zone: &str, extra: Value| {
        let mut fields = json!({"labels": {ZONE: zone}});
        fields["taints"] = extra["taints"].clone();
        node(name, json!({}), fields)
    };
    let mut cluster = cluster([zoned("a", "a", json!({})), zoned("b", "b", control_plane())]);
    cluster.place(pod("1", json!({}), spread(json!({}))), "a");
    assert!(
        outcome(&cluster, &pod("2", json!({}), spread(json!({})))).starts_with("0/2"),
        "the empty, tainted zone b counts toward the skew by default"
    );
    assert_eq!(
        outcome(&cluster, &pod("2", json!({}), spread(json!({"nodeTaintsPolicy": "Honor"})))),
        "a"
    );
}

#[test]
fn replicas_spread_over_nodes() {
    let mut cluster = plain(&["a", "b", "c"]);
    let set = json!({
        "metadata": {"name": "set", "namespace": "n"},
        "spec": {"selector": {"matchLabels": {"app": "x"}}},
    });
    cluster.set_workload(
        "ReplicaSet",
        "n",
        "set",
        Some(Arc::new(serde_json::from_value(set).unwrap())),
    );
    let mut scheduler = Scheduler::default();
    for index in 0..6 {
        let next = pod(
            &index.to_string(),
            json!({"cpu": "100m"}),
            json!({"labels": {"app": "x"}, "owner": "set"}),
        );
        let Decision::Node { name, .. } = scheduler.decide(&next, &cluster, &mut |_, _| {}) else {
            panic!("there is room")
        };
        cluster.place(next, &name);
    }
    assert_eq!(cluster.nodes().map(|(_, info)| info.pods.len()).collect::<Vec<_>>(), [2, 2, 2]);
}

#[test]
fn new_service_invalidates_the_cached_default_spread_constraints() {
    let mut cluster = cluster([
        node("large", json!({"cpu": "64"}), json!({})),
        node("small", json!({}), json!({})),
    ]);
    let replica = |name: &str| pod(name, json!({"cpu": "500m"}), json!({"labels": {"app": "x"}}));
    ["1", "2", "3"].into_iter().for_each(|name| cluster.place(replica(name), "large"));
    let mut scheduler = Scheduler::default();
    let mut chosen =
        |cluster: &Cluster| match scheduler.decide(&replica("4"), cluster, &mut |_, _| {}) {
            Decision::Node { name, .. } => name,
            Decision::Unschedulable(failure) => failure.message,
        };
    assert_eq!(chosen(&cluster), "large");
    let service =
        json!({"metadata": {"name": "x", "namespace": "n"}, "spec": {"selector": {"app": "x"}}});
    cluster.set_workload(
        "Service",
        "n",
        "x",
        Some(Arc::new(serde_json::from_value(service).unwrap())),
    );
    assert_eq!(chosen(&cluster), "small");
}

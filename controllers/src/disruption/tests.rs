//! Tests of the disruptions that budgets allow, and of their events and conditions.
#![allow(clippy::unwrap_used)]

use serde_json::Value;

use super::{
    status::DesiredCounts,
    workloads::{ScaleError, WorkloadScale},
    *,
};
use crate::testing;

fn budget(spec: Value, status: Value) -> PodDisruptionBudget {
    serde_json::from_value(
        json!({"metadata": {"name": "b", "generation": 3}, "spec": spec, "status": status}),
    )
    .unwrap()
}

fn pods(healthy: usize, unhealthy: usize) -> Vec<Arc<Pod>> {
    let pod = |(index, ready): (usize, bool)| {
        let ready = json!([{"type": "Ready", "status": if ready { "True" } else { "False" }}]);
        Arc::new(
            serde_json::from_value(json!({
                "metadata": {"name": format!("p{index}")},
                "status": {"conditions": ready},
            }))
            .unwrap(),
        )
    };
    (0..healthy + unhealthy).map(|index| (index, index < healthy)).map(pod).collect()
}

fn decide(spec: Value, healthy: usize, unhealthy: usize, replicas: i64) -> (i64, i64, i64, i64) {
    let budget = budget(spec, json!({}));
    let pods = pods(healthy, unhealthy);
    let desired = desired_counts(&budget.spec, &pods, &|_| {
        Ok(Some(WorkloadScale { uid: "w".to_owned(), replicas }))
    })
    .unwrap();
    let status = status(&budget, &pods, desired, &BTreeMap::new(), Timestamp::UNIX_EPOCH);
    let number = |name: &str| status[name].as_i64().unwrap();
    (
        number("expectedPods"),
        number("desiredHealthy"),
        number("currentHealthy"),
        number("disruptionsAllowed"),
    )
}

#[test]
fn allowed_disruptions_follow_min_available_and_max_unavailable() {
    let cases = [
        (json!({"minAvailable": 2}), (3, 0, 3), (3, 2, 3, 1)),
        (json!({"minAvailable": 2}), (1, 1, 2), (2, 2, 1, 0)),
        (json!({"minAvailable": "50%"}), (3, 0, 3), (3, 2, 3, 1)),
        (json!({"maxUnavailable": 1}), (3, 0, 3), (3, 2, 3, 1)),
        (json!({"maxUnavailable": 1}), (2, 1, 3), (3, 2, 2, 0)),
        (json!({"maxUnavailable": "30%"}), (10, 0, 10), (10, 7, 10, 3)),
        (json!({"maxUnavailable": 5}), (3, 0, 3), (3, 0, 3, 3)),
        (json!({"minAvailable": 0}), (0, 0, 0), (0, 0, 0, 0)),
        (json!({}), (3, 0, 3), (0, 0, 3, 0)),
    ];
    for (spec, (healthy, unhealthy, replicas), actual) in cases {
        assert_eq!(decide(spec.clone(), healthy, unhealthy, replicas), actual, "{spec}");
    }
}

#[test]
fn granted_evictions_count_as_disruptions_until_they_time_out() {
    let at = |second: i64| Timestamp::from_second(second).unwrap();
    let budget = budget(
        json!({"minAvailable": 1}),
        json!({"disruptedPods": {"p0": at(100), "p1": at(0), "gone": at(100)}}),
    );
    let pods = pods(3, 0);
    let DisruptedPods { pending, timed_out, requeue_after } =
        classify_disrupted_pods(&budget.status, &pods, at(130));
    assert_eq!(
        (pending.len(), timed_out[0].metadata.name.as_str(), requeue_after),
        (1, "p1", Some(Duration::from_secs(90)))
    );
    let actual =
        status(&budget, &pods, DesiredCounts { expected: 3, healthy: 1 }, &pending, at(130));
    assert_eq!((&actual["currentHealthy"], &actual["disruptionsAllowed"]), (&json!(2), &json!(1)));
    assert_eq!(actual["disruptedPods"], json!({"p0": at(100), "p1": null, "gone": null}));
    assert_eq!(
        (&actual["conditions"][0]["reason"], &actual["conditions"][0]["observedGeneration"]),
        (&json!("SufficientPods"), &json!(3))
    );
}

#[test]
fn unknown_scale_is_an_error_and_expected_pods_excludes_unmanaged_pods() {
    let spec = budget(json!({"maxUnavailable": 1}), json!({})).spec;
    assert!(
        desired_counts(&spec, &pods(1, 0), &|_| Err(ScaleError::NoController("p0".to_owned())))
            .is_err()
    );
    assert_eq!(
        desired_counts(&spec, &pods(1, 0), &|_| Ok(None)).unwrap().expected,
        0,
        "the pod has no controller"
    );
}

#[test]
fn pod_matching_two_pdbs_gets_a_warning() {
    let first = Arc::new(budget(json!({"selector": {}}), json!({})));
    let pod = Meta { namespace: "n".into(), name: "p".into(), ..Meta::default() };
    assert_eq!(multiple_budgets_warning(&[Arc::clone(&first)], &pod), None);
    let message =
        "Pod \"n\"/\"p\" matches multiple PodDisruptionBudgets.  Chose \"b\" arbitrarily.";
    assert_eq!(
        multiple_budgets_warning(&[Arc::clone(&first), first], &pod).as_deref(),
        Some(message)
    );
}

#[tokio::test(start_paused = true)]
async fn unmanaged_pods_cause_a_warning_only_if_pdb_needs_workload_scale() {
    let metadata = json!({"name": "a", "namespace": "n", "labels": {"app": "web"}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
    let expressions = json!([{"key": "app", "operator": "In", "values": ["web", "api"]}]);
    let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": expressions});
    let message = unmanaged_pods_warning(&serde_json::from_value(selector.clone()).unwrap());
    let formatted = "(selector: &LabelSelector{MatchLabels:map[string]string{app: web,},\
                 MatchExpressions:[]LabelSelectorRequirement{LabelSelectorRequirement{Key:app,\
                 Operator:In,Values:[web api],},},})";
    assert!(message.contains(formatted), "{message}");
    for (field, is_warned) in [("maxUnavailable", true), ("minAvailable", false)] {
        let metadata = json!({"name": "b", "namespace": "n"});
        let spec = json!({field: 1, "selector": selector});
        let budget = json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": metadata,
            "spec": spec,
        });
        assert_eq!(
            testing::records_event(&[start], [budget, pod.clone()], &message).await,
            is_warned,
            "{field}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_custom_workload_are_counted_by_its_scale() {
    let pod = |name: &str| {
        let owner = json!({
            "apiVersion": "example.com/v1",
            "kind": "CloneSet",
            "name": "web",
            "uid": "w",
            "controller": true,
        });
        let metadata = json!({
            "name": name,
            "namespace": "n",
            "labels": {"app": "web"},
            "ownerReferences": [owner],
        });
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status})
    };
    let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}});
    let metadata = json!({"name": "b", "namespace": "n"});
    let budget = json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata,
        "spec": spec,
    });
    let responses = [
        (
            "/apis/example.com/v1",
            json!({"resources": [{"name": "clonesets", "kind": "CloneSet", "namespaced": true}]}),
        ),
        (
            "/apis/example.com/v1/namespaces/n/clonesets/web/scale",
            json!({"metadata": {"uid": "w"}, "spec": {"replicas": 3}}),
        ),
    ];
    let objects = [budget, pod("a"), pod("b"), pod("c")];
    let allows_one = |budget: &Value| {
        budget["status"]["expectedPods"] == 3 && budget["status"]["disruptionsAllowed"] == 1
    };
    testing::run_until_object_matches(
        &[start],
        objects,
        responses,
        ("policy/v1/poddisruptionbudgets", "n/b"),
        allows_one,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn pdb_sync_fails_if_a_pods_controller_is_missing() {
    let owner = json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": "web",
        "uid": "before",
        "controller": true,
    });
    let metadata = json!({"name": "a", "namespace": "n", "ownerReferences": [owner]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
    let metadata = json!({"name": "b", "namespace": "n"});
    let spec = json!({"maxUnavailable": 1, "selector": {}});
    let budget = json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata,
        "spec": spec,
    });
    let has_reason = |budget: &Value| {
        budget["status"]["conditions"][0]["message"] == "found no controllers for pod \"a\""
    };
    for name in ["web", "other"] {
        let metadata = json!({"name": name, "namespace": "n", "uid": "now"});
        let set = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": metadata,
            "spec": {"replicas": 1},
        });
        let objects = [budget.clone(), pod.clone(), set];
        testing::run_until_object_matches(
            &[start],
            objects,
            [],
            ("policy/v1/poddisruptionbudgets", "n/b"),
            has_reason,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn terminating_pdb_is_still_reconciled() {
    let metadata =
        json!({"name": "b", "namespace": "n", "deletionTimestamp": "2026-01-01T00:00:00Z"});
    let budget = json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata,
        "spec": {"minAvailable": 2, "selector": {}},
        "status": {"disruptionsAllowed": 1},
    });
    let allows_none =
        |budget: &Value| budget["status"]["conditions"][0]["reason"] == "InsufficientPods";
    testing::run_until_object_matches(
        &[start],
        [budget],
        [],
        ("policy/v1/poddisruptionbudgets", "n/b"),
        allows_none,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn owner_name_cannot_inject_a_request_path() {
    let owner = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "name": "s/proxy/admin?",
        "uid": "s",
        "controller": true,
    });
    let metadata = json!({"name": "a", "namespace": "n", "ownerReferences": [owner]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
    let metadata = json!({"name": "b", "namespace": "n"});
    let spec = json!({"maxUnavailable": 1, "selector": {}});
    let budget = json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata,
        "spec": spec,
    });
    let path = "/api/v1/namespaces/n/services/s/proxy/admin";
    assert_eq!(
        testing::count_requests(&[start], [budget, pod], [], Duration::from_secs(1), path).await,
        0
    );
}

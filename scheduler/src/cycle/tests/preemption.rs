//! Tests of preemption and nominated pods.

use super::*;

#[test]
fn preemption_prefers_low_priority_victims_and_respects_pdbs() {
    let mut cluster = plain(&["a", "b"]);
    let victim = |name: &str, cpu: &str, priority: i64| {
        pod(name, json!({"cpu": cpu}), json!({"priority": priority, "labels": {"app": name}}))
    };
    cluster.place(victim("low", "1", 1), "a");
    cluster.place(victim("lower", "1", 0), "a");
    cluster.place(victim("high", "2", 5), "b");
    let incoming = pod("p", json!({"cpu": "1"}), json!({"priority": 10}));
    let result = expect_failure(&cluster, &incoming);
    assert_eq!(result.message, "0/2 nodes are available: 2 Insufficient cpu.");
    let preemption = result.preemption.unwrap();
    assert_eq!(
        (
            preemption.node.as_str(),
            preemption.victims[0].metadata.name.as_str(),
            preemption.victims.len()
        ),
        ("a", "lower", 1)
    );
    let budget = json!({
        "metadata": {"name": "b", "namespace": "n"},
        "spec": {"selector": {"matchLabels": {"app": "lower"}}},
        "status": {"disruptionsAllowed": 0},
    });
    cluster
        .budgets
        .insert(("n".into(), "b".into()), Arc::new(serde_json::from_value(budget).unwrap()));
    let preemption = expect_failure(&cluster, &incoming).preemption.unwrap();
    assert_eq!(
        preemption.victims[0].metadata.name, "low",
        "the PDB protects the lowest-priority pod"
    );
    let low_priority = expect_failure(&cluster, &pod("weak", json!({"cpu": "1"}), json!({})));
    assert_eq!(low_priority.preemption, None);
}

#[test]
fn unstarted_pods_are_preempted_before_running_pods() {
    let mut cluster = plain(&["a"]);
    let half =
        |name: &str, started: Value| pod(name, json!({"cpu": "1"}), json!({"started": started}));
    cluster.place(half("runs", json!("2024-01-01T00:00:00Z")), "a");
    cluster.place(half("begins", Value::Null), "a");
    let result = expect_failure(&cluster, &pod("p", json!({"cpu": "1"}), json!({"priority": 10})));
    let victims: Vec<_> =
        result.preemption.unwrap().victims.iter().map(|pod| pod.metadata.name.clone()).collect();
    assert_eq!(victims, ["begins"]);
}

#[test]
fn capacity_is_reserved_for_a_nominated_pod() {
    let mut cluster = plain(&["a"]);
    cluster.place(pod("half", json!({"cpu": "1"}), json!({})), "a");
    let preemptor = pod("waits", json!({"cpu": "1"}), json!({"priority": 10, "nominated": "a"}));
    cluster.nominate(&preemptor, Some("a"));
    assert!(
        outcome(&cluster, &pod("other", json!({"cpu": "1"}), json!({})))
            .contains("1 Insufficient cpu")
    );
    assert_eq!(
        outcome(&cluster, &pod("higher", json!({"cpu": "1"}), json!({"priority": 11}))),
        "a"
    );
    assert_eq!(outcome(&cluster, &preemptor), "a");
    let condition =
        json!([{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]);
    cluster.place(
        pod(
            "going",
            json!({"cpu": "1"}),
            json!({"deleted": "2024-01-01T00:00:00Z", "conditions": condition}),
        ),
        "a",
    );
    let result = expect_failure(&cluster, &preemptor);
    assert!(
        result
            .message
            .ends_with("preemption: not eligible due to a terminating pod on the nominated node."),
        "{}",
        result.message
    );
    assert!(!result.clears_nomination);
}

#[test]
fn no_preemption_if_affinity_depends_on_a_nominated_pod() {
    let mut cluster = plain(&["a"]);
    cluster.place(pod("low", json!({"cpu": "2"}), json!({})), "a");
    let nominated = pod("awaited", json!({}), json!({"priority": 10, "labels": {"app": "db"}}));
    cluster.nominate(&nominated, Some("a"));
    let mut extra = required_term(
        "podAffinity",
        json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": HOSTNAME}),
    );
    extra["priority"] = json!(10);
    let incoming = pod("p", json!({"cpu": "1"}), extra);
    assert_eq!(expect_failure(&cluster, &incoming).preemption, None);
    cluster.nominate(&nominated, None);
    cluster.place(nominated, "a");
    assert_eq!(
        expect_failure(&cluster, &incoming).preemption.unwrap().victims[0].metadata.name,
        "low"
    );
}

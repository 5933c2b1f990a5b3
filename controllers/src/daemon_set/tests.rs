//! Table tests of DaemonSet plans and status.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use super::{placement::Eligibility, plan::*, status::status, *};

const READY: &str = "2026-01-01T00:00:00Z";

fn set(strategy: Value) -> DaemonSet {
    serde_json::from_value(
        json!({"metadata": {"name": "ds", "uid": "ds"}, "spec": {"updateStrategy": strategy}}),
    )
    .unwrap()
}

fn rolling(rolling: Value) -> DaemonSet {
    set(json!({"type": "RollingUpdate", "rollingUpdate": rolling}))
}

/// Parses `name@node:hash`. Suffixes: `+` ready, `!` failed, `-` being deleted, `?` not bound yet.
fn pod(text: &str) -> Arc<Pod> {
    let (name, rest) = text.split_once('@').unwrap();
    let flags =
        rest.trim_start_matches(|character: char| character.is_alphanumeric() || character == ':');
    let (node, hash) = rest[..rest.len() - flags.len()].split_once(':').unwrap();
    let has = |flag: char| flags.contains(flag);
    let mut pod = json!({
        "metadata": {"name": name, "uid": name, "labels": {REVISION_HASH: hash}},
        "spec": {"nodeName": node},
        "status": {
            "phase": if has('!') { "Failed" } else { "Running" },
            "conditions": [{
                "type": "Ready",
                "status": if has('+') { "True" } else { "False" },
                "lastTransitionTime": READY,
            }],
        },
    });
    if has('-') {
        pod["metadata"]["deletionTimestamp"] = json!(READY);
    }
    if has('?') {
        placement::pin_to_node(&mut pod, node);
        pod["spec"]["nodeName"] = json!("");
    }
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn nodes(names: &str) -> BTreeMap<String, Eligibility> {
    let eligibility = |name: &str| match name.strip_suffix('x') {
        Some(name) => {
            (name.to_owned(), Eligibility { should_run: false, should_continue_running: false })
        }
        None => (name.to_owned(), Eligibility { should_run: true, should_continue_running: true }),
    };
    names.split(' ').map(eligibility).collect()
}

fn pods(texts: &str) -> PodsByNode {
    group_by_node(texts.split(' ').filter(|text| !text.is_empty()).map(pod).collect())
}

fn now() -> Timestamp {
    "2026-01-01T00:01:00Z".parse().unwrap()
}

fn show(plan: &Plan) -> String {
    let delete: Vec<_> = plan.delete.iter().map(|pod| pod.metadata.name.as_str()).collect();
    format!("+{} -{}", plan.create.join(","), delete.join(","))
}

#[test]
fn each_eligible_node_gets_exactly_one_pod() {
    let cases = [
        ("a b", "", "+a,b -"),
        ("a b", "p@a:1+", "+b -"),
        ("a bx", "p@a:1+ q@b:1+", "+ -q"),
        ("a", "p@a:1+ q@a:1+", "+ -q"),
        ("a", "p@a:1!", "+ -p"),
        ("a", "p@a:1-", "+ -"),
        ("a", "p@a:1+ q@z:1?", "+ -q"),
        ("a", "p@a:1+ q@z:1", "+ -"),
    ];
    for (names, existing, expected) in cases {
        let set = rolling(json!({}));
        let nodes = nodes(names);
        let pods = pods(existing);
        let observed = Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1" };
        assert_eq!(show(&manage(&observed, now(), |_| None)), expected, "{names} | {existing}");
    }
}

#[test]
fn repeatedly_failing_pod_is_replaced_with_backoff() {
    let set = rolling(json!({}));
    let nodes = nodes("a");
    let pods = pods("p@a:1!");
    let observed = Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1" };
    let plan = manage(&observed, now(), |_| Some(Duration::from_secs(4)));
    assert_eq!((show(&plan), plan.requeue_after), ("+ -".to_owned(), Some(Duration::from_secs(4))));
    let failures = FailedPodBackoff::default();
    assert_eq!(failures.remaining("ds", "a", now()), None);
    failures.record_failure("ds", "a", now());
    failures.record_failure("ds", "a", now());
    assert_eq!(failures.remaining("ds", "a", now()), Some(Duration::from_secs(2)));
}

#[test]
fn rolling_update_respects_max_unavailable_and_max_surge() {
    let one_unavailable = json!({"maxUnavailable": 1});
    let surge = json!({"maxSurge": 1, "maxUnavailable": 0});
    let cases = [
        (&one_unavailable, "a b c", "p@a:0+ q@b:0+ r@c:0+", "+ -p"),
        (&one_unavailable, "a b c", "p@a:1 q@b:0+ r@c:0+", "+ -"),
        (&one_unavailable, "a b c", "p@a:1+ q@b:0+ r@c:0+", "+ -q"),
        (&one_unavailable, "a b", "p@a:0 q@b:0+", "+ -p"),
        (&one_unavailable, "a b", "p@a:1- q@b:0+", "+ -"),
        (&surge, "a b", "p@a:0+ q@b:0+", "+a -"),
        (&surge, "a b", "p@a:0+ n@a:1 q@b:0+", "+ -"),
        (&surge, "a b", "p@a:0+ n@a:1+ q@b:0+", "+b -p"),
        (&surge, "a b", "p@a:0 q@b:0+", "+a,b -"),
    ];
    for (strategy, names, existing, expected) in cases {
        let set = rolling(strategy.clone());
        let nodes = nodes(names);
        let pods = pods(existing);
        let observed = Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1" };
        assert_eq!(
            show(&rolling_update(&observed, now())),
            expected,
            "{strategy} {names} | {existing}"
        );
    }
    let set = set(json!({"type": "OnDelete"}));
    let nodes = nodes("a");
    let pods = pods("p@a:0+");
    assert_eq!(
        show(&rolling_update(
            &Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1" },
            now()
        )),
        "+ -"
    );
}

#[test]
fn percentage_limits_delete_no_pod_when_no_node_is_eligible() {
    let nodes = BTreeMap::from([(
        "a".to_owned(),
        Eligibility { should_run: false, should_continue_running: true },
    )]);
    let surge = json!({"maxSurge": "10%", "maxUnavailable": 0});
    let cases = [
        (json!({"maxUnavailable": "10%"}), "p@a:0+"),
        (surge.clone(), "p@a:0+"),
        (surge, "p@a:0+ q@a:1"),
    ];
    for (strategy, existing) in cases {
        let set = rolling(strategy);
        let pods = pods(existing);
        let observed = Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1" };
        assert_eq!(
            [show(&manage(&observed, now(), |_| None)), show(&rolling_update(&observed, now()))],
            ["+ -", "+ -"],
            "{existing}"
        );
    }
}

#[test]
fn status_counts_scheduled_ready_and_updated_nodes() {
    let set = rolling(json!({}));
    let nodes = nodes("a b c dx");
    let pods = pods("p@a:1+ q@b:0 r@d:1+");
    let (actual, _) =
        status(&Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1" }, 0, now());
    let count = |name: &str| actual[name].as_i64();
    assert_eq!(
        (count("desiredNumberScheduled"), count("currentNumberScheduled")),
        (Some(3), Some(2))
    );
    assert_eq!((count("numberMisscheduled"), count("numberReady")), (Some(1), Some(1)));
    assert_eq!((count("updatedNumberScheduled"), count("numberUnavailable")), (Some(1), Some(2)));
    assert!(status::differs(&Value::Null, &actual) && !status::differs(&actual, &actual));
}

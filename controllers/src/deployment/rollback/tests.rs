//! Tests of automatic rollback decisions. The current time is second 1000, and the stabilization
//! time is 60 seconds.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::{
    annotations::{AVAILABLE, FAILED, GOOD},
    settings::{ENABLED, STABILIZATION},
    *,
};
use crate::{deployment::REVISION, model::ConditionStatus};

const SETTINGS: Settings = Settings { stabilization_seconds: 60 };

fn ago(seconds: i64) -> Timestamp {
    Timestamp::from_second(1000 - seconds).unwrap()
}

fn deployment(annotations: &Value) -> Workload {
    let metadata = json!({"generation": 4, "annotations": annotations});
    let spec = json!({"replicas": 2, "progressDeadlineSeconds": 600});
    serde_json::from_value(
        json!({"metadata": metadata, "spec": spec, "status": {"observedGeneration": 4}}),
    )
    .unwrap()
}

fn set(revision_number: i64, annotations: &[(&str, &str)]) -> Arc<Workload> {
    let mut set = json!({
        "metadata": {
            "name": format!("web-{revision_number}"),
            "annotations": {REVISION: revision_number.to_string()},
        },
        "spec": {"replicas": 2},
        "status": {"availableReplicas": 2},
    });
    annotations
        .iter()
        .for_each(|(name, value)| set["metadata"]["annotations"][name] = json!(value));
    Arc::new(serde_json::from_value(set).unwrap())
}

/// A pod whose readiness changed `changed` seconds ago.
fn pod(container: &Value, is_ready: bool, changed: i64) -> Pod {
    let status = if is_ready { "True" } else { "False" };
    let conditions = ["Ready", "ContainersReady"]
        .map(|name| json!({"type": name, "status": status, "lastTransitionTime": ago(changed)}));
    let status = json!({"conditions": conditions, "containerStatuses": [container]});
    serde_json::from_value(json!({"metadata": {"name": "p"}, "status": status})).unwrap()
}

fn running(seconds: i64) -> Value {
    json!({"state": {"running": {"startedAt": ago(seconds)}}})
}

fn waiting(reason: &str) -> Value {
    json!({"state": {"waiting": {"reason": reason}}})
}

fn restarted(mut container: Value, count: i64, reason: &str, seconds: i64) -> Value {
    container["restartCount"] = json!(count);
    container["lastState"] = json!({"terminated": {"reason": reason, "finishedAt": ago(seconds)}});
    container
}

fn as_init(mut pod: Pod) -> Pod {
    pod.status.init_container_statuses = std::mem::take(&mut pod.status.container_statuses);
    pod
}

fn on_lost_node() -> Pod {
    let mut pod = pod(&running(900), true, 800);
    pod.status.conditions[0].status = ConditionStatus::False;
    pod
}

fn reason(deployment: &Workload, pod: Pod, attempts: i64) -> String {
    let attempts = CreateAttempts::from([("p".to_owned(), attempts)]);
    find_failure(deployment, &set(3, &[]), &[Arc::new(pod)], &attempts, SETTINGS, ago(0))
        .map(|failure| failure.reason)
        .unwrap_or_default()
}

#[test]
fn a_revision_is_good_only_after_the_stabilization_time() {
    let mark = |set: &Workload, replicas, second: Pod| {
        next_health_annotation(
            set,
            replicas,
            &[Arc::new(pod(&running(500), true, 500)), Arc::new(second)],
            SETTINGS,
            ago(0),
        )
    };
    let fresh = set(1, &[]);
    let available = set(1, &[(AVAILABLE, "true")]);
    assert_eq!(mark(&fresh, 2, pod(&running(1), true, 1)), Some((AVAILABLE, true)));
    assert_eq!(mark(&available, 2, pod(&running(99), true, 59)), None);
    assert_eq!(
        mark(&available, 2, pod(&running(3), true, 500)),
        None,
        "restarted without becoming unready"
    );
    assert_eq!(mark(&available, 2, pod(&running(99), false, 99)), None);
    assert_eq!(mark(&available, 2, pod(&running(60), true, 60)), Some((GOOD, true)));
    assert_eq!(
        mark(&available, 2, pod(&waiting("CrashLoopBackOff"), false, 1)),
        Some((AVAILABLE, false))
    );
    assert_eq!(
        mark(&set(1, &[(AVAILABLE, "false")]), 2, pod(&running(1), true, 1)),
        None,
        "a pod that is ready between two crashes does not restore the mark"
    );
    assert_eq!(mark(&fresh, 3, pod(&running(60), true, 60)), None, "a replica is missing");
    assert_eq!(mark(&fresh, 0, pod(&running(60), true, 60)), None);
}

#[test]
fn persistent_pod_failures_fail_the_revision_and_transient_ones_do_not() {
    let crash = "CrashLoopBackOff";
    let completed = json!({"state": {"terminated": {"exitCode": 0}}});
    for (case, pod, attempts, expected) in [
        ("third exit", pod(&restarted(waiting(crash), 2, "Error", 1), false, 1), 0, crash),
        ("second exit", pod(&restarted(waiting(crash), 1, "Error", 1), false, 1), 0, ""),
        (
            "OOM, in a long backoff",
            pod(&restarted(waiting(crash), 7, "OOMKilled", 200), false, 200),
            0,
            crash,
        ),
        (
            "liveness, ready in between",
            pod(&restarted(running(1), 3, "Error", 1), true, 1),
            0,
            crash,
        ),
        ("recovered", pod(&restarted(running(90), 3, "Error", 90), true, 90), 0, ""),
        (
            "node restarts",
            pod(&restarted(running(1), 3, "ContainerStatusUnknown", 1), true, 1),
            0,
            "",
        ),
        ("init", as_init(pod(&restarted(waiting(crash), 2, "Error", 1), false, 20)), 0, crash),
        ("init, completed", as_init(pod(&restarted(completed, 3, "Error", 1), false, 40)), 0, ""),
        ("invalid image", pod(&waiting("InvalidImageName"), false, 0), 0, "InvalidImageName"),
        ("slow second pull", pod(&waiting("ErrImagePull"), false, 300), 1, ""),
        ("third pull", pod(&waiting("ImagePullBackOff"), false, 30), 3, "ImagePullBackOff"),
        ("pulled at last", pod(&running(1), true, 1), 3, ""),
        (
            "missing Secret",
            as_init(pod(&waiting("CreateContainerConfigError"), false, 20)),
            3,
            "CreateContainerConfigError",
        ),
        ("briefly unready", pod(&running(70), false, 59), 0, ""),
        ("lost readiness", pod(&running(70), false, 60), 0, "PodNotReady"),
        ("slow start", pod(&running(599), false, 700), 0, ""),
        ("never ready", pod(&running(600), false, 700), 0, "PodNotReady"),
        ("unschedulable after scaling", Pod::default(), 0, ""),
        ("node loss", on_lost_node(), 0, ""),
    ] {
        assert_eq!(reason(&deployment(&json!({})), pod, attempts), expected, "{case}");
    }
}

#[test]
fn creation_attempts_are_counted_per_container_excluding_backoff_events() {
    let event = |container: &str, message: &str, count: i64| {
        json!({
            "involvedObject": {"fieldPath": container},
            "message": message,
            "count": count,
        })
    };
    let events = [
        event("a", "Error: ErrImagePull", 2),
        event("a", "Failed to pull image", 2),
        event("a", "Error: ImagePullBackOff", 9),
        event("b", "Error: ErrImagePull", 1),
    ];
    let events = events.map(|event| serde_json::from_value(event).unwrap());
    assert_eq!(health::count_attempts(&events), 2);
}

#[test]
fn exceeded_progress_deadline_fails_revision_unless_caused_by_node_loss() {
    let timed_out = |name: &str| {
        let mut deployment = deployment(&json!({}));
        let message = format!("ReplicaSet \"{name}\" has timed out progressing.");
        deployment.status.conditions = serde_json::from_value(json!([{
            "type": "Progressing",
            "reason": "ProgressDeadlineExceeded",
            "message": message,
        }]))
        .unwrap();
        deployment
    };
    assert_eq!(reason(&timed_out("web-3"), Pod::default(), 0), "ProgressDeadlineExceeded");
    assert_eq!(reason(&timed_out("web-2"), Pod::default(), 0), "");
    assert_eq!(reason(&timed_out("web-3"), on_lost_node(), 0), "");
}

#[test]
fn rollback_targets_and_retains_the_last_good_revision() {
    let good = [(GOOD, "true")];
    let available = [(AVAILABLE, "true")];
    let old = [
        set(1, &good),
        set(2, &good),
        set(3, &available),
        set(4, &[available[0], (FAILED, "4")]),
        set(5, &[]),
    ];
    let targets = [0, 2, 3].map(|first| target(&old[first..]).map(|set| revision(set)));
    assert_eq!(targets, [Some(2), Some(3), None]);

    let retained_revisions = |enabled: &str, new: &Workload| -> Vec<_> {
        retained_replica_sets(&deployment(&json!({ENABLED: enabled})), Some(new), &old)
            .into_iter()
            .map(|set| revision(set))
            .collect()
    };
    assert_eq!(retained_revisions("true", &set(6, &available)), [2, 4]);
    assert_eq!(retained_revisions("true", &set(6, &good)), [4]);
    assert!(retained_revisions("false", &set(6, &available)).is_empty());
}

#[test]
fn good_reapplied_paused_and_unobserved_revisions_are_not_rolled_back() {
    let mut deployment = deployment(&json!({}));
    assert!(is_rollback_candidate(&deployment, &set(3, &[(AVAILABLE, "true")])));
    assert!(
        is_rollback_candidate(&deployment, &set(3, &[(FAILED, "3")])),
        "the rollback was interrupted"
    );
    assert!(
        !is_rollback_candidate(&deployment, &set(5, &[(FAILED, "3")])),
        "a reapplied failed revision is not rolled back again"
    );
    assert!(!is_rollback_candidate(&deployment, &set(3, &[(GOOD, "true")])));
    deployment.spec.paused = true;
    assert!(!is_rollback_candidate(&deployment, &set(3, &[])));
    deployment.spec.paused = false;
    deployment.metadata.generation = 5;
    assert!(
        !is_rollback_candidate(&deployment, &set(3, &[])),
        "the current generation has not been observed yet"
    );
}

#[test]
fn rolled_back_condition_remains_until_a_later_edit() {
    let failed = set(2, &[(FAILED, "2")]);
    assert!(!is_superseded(&set(3, &[(AVAILABLE, "true")]), &[&failed], true));
    assert!(!is_superseded(&set(4, &[]), &[&failed], false));
    assert!(is_superseded(&set(4, &[]), &[&failed], true));
    assert!(is_superseded(&set(4, &[(FAILED, "2")]), &[], false));
}

#[test]
fn invalid_annotations_are_reported() {
    for (annotations, seconds, named) in [
        (json!({}), None, None),
        (json!({ENABLED: "true"}), Some(60), None),
        (json!({ENABLED: "true", STABILIZATION: "0"}), Some(0), None),
        (json!({ENABLED: "false", STABILIZATION: "5"}), None, None),
        (json!({ENABLED: "yes"}), None, Some(ENABLED)),
        (json!({ENABLED: "true", STABILIZATION: "2m"}), Some(60), Some(STABILIZATION)),
        (json!({ENABLED: "true", STABILIZATION: "-1"}), Some(60), Some(STABILIZATION)),
        (json!({STABILIZATION: "5"}), None, Some(STABILIZATION)),
    ] {
        let ParsedSettings { settings, errors } =
            Settings::parse(&deployment(&annotations).metadata);
        assert_eq!(
            settings.map(|settings| settings.stabilization_seconds),
            seconds,
            "{annotations}"
        );
        assert_eq!(
            errors.iter().map(|error| error.split([':', ' ']).next().unwrap()).collect::<Vec<_>>(),
            Vec::from_iter(named)
        );
    }
}

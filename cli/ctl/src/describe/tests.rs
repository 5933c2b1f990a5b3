//! Tests of time-dependent output and of untrusted data in descriptions. End-to-end tests compare
//! the layouts with kubectl's.

use jiff::tz::offset;
use serde_json::json;

use super::*;

fn describe_object(object: &Value, related: &Related) -> String {
    render(
        Document::new("2026-01-02T03:10:00Z".parse().unwrap(), TimeZone::fixed(offset(2))),
        object,
        related,
    )
}

#[test]
fn events_are_sorted_and_counted() {
    let events = vec![
        json!({
            "type": "Warning",
            "reason": "BackOff",
            "message": "again\n",
            "count": 7,
            "source": { "component": "kubelet" },
            "firstTimestamp": "2026-01-02T03:00:00Z",
            "lastTimestamp": "2026-01-02T03:09:55Z",
        }),
        json!({
            "type": "Normal",
            "reason": "Scheduled",
            "message": "assigned",
            "reportingComponent": "scheduler",
            "eventTime": "2026-01-02T02:59:00.000000Z",
        }),
    ];
    let text = describe_object(
        &json!({ "kind": "Widget" }),
        &Related { events: Some(events), ..Related::default() },
    );
    let expected = "\
Events:
  Type     Reason     Age               From       Message
  ----     ------     ----              ----       -------
  Normal   Scheduled  11m               scheduler  assigned
  Warning  BackOff    5s (x7 over 10m)  kubelet    again
";
    assert!(text.ends_with(expected), "{text}");
}

#[test]
fn terminating_pod_shows_local_time_dates_and_last_container_state() {
    let terminated =
        json!({ "exitCode": 137, "reason": "OOMKilled", "finishedAt": "2026-01-02T03:05:00Z" });
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "deletionTimestamp": "2026-01-02T03:09:00Z",
            "deletionGracePeriodSeconds": 30,
        },
        "spec": { "containers": [{ "name": "main" }] },
        "status": {
            "containerStatuses": [{ "name": "main", "lastState": { "terminated": terminated } }],
        },
    });
    let text = describe_object(&pod, &Related::default());
    for part in [
        "Terminating (lasts 60s)",
        "Grace Period:  30s",
        "OOMKilled",
        "Finished:     Fri, 02 Jan 2026 05:05:00 +0200",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn describe_escapes_control_characters_and_tolerates_missing_fields() {
    let untrusted = format!("\u{1b}]0;title\u{7}\r\u{9b}{}", "é".repeat(200));
    let core = [
        "ConfigMap",
        "Namespace",
        "Node",
        "PersistentVolumeClaim",
        "Pod",
        "Secret",
        "Service",
        "Other",
    ];
    let kinds = (core.map(|kind| ("v1", kind)).into_iter())
        .chain(
            ["DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"].map(|kind| ("apps/v1", kind)),
        )
        .chain(["CronJob", "Job"].map(|kind| ("batch/v1", kind)));
    for (version, kind) in kinds {
        let metadata = json!({ "name": untrusted, "annotations": { "a": untrusted } });
        let object = json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": metadata,
            "data": { &untrusted: untrusted },
        });
        let related = Related {
            events: Some(vec![json!({ "message": untrusted })]),
            pods: Some(vec![json!({})]),
            ..Related::default()
        };
        let text = describe_object(&object, &related);
        assert!(
            !text.chars().any(|character| character.is_control() && character != '\n'),
            "{kind}: {text:?}"
        );
    }
}

#[test]
fn a_secret_shows_sizes_only() {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/service-account-token",
        "data": { "token": "aHVudGVyMg==" },
        "metadata": {
            "annotations": { "kubectl.kubernetes.io/last-applied-configuration": "hunter2" },
        },
    });
    let text = describe_object(&secret, &Related::default());
    assert!(
        text.ends_with("token:  7 bytes\n") && !text.contains("hunter2") && !text.contains("aHVud"),
        "{text}"
    );
}

//! Tests that common validation errors have the same messages as in kube-apiserver 1.36.
#![allow(clippy::unwrap_used)]
use serde_json::{Value, json};

use crate::registry;

/// Returns the validation errors for creating `object`.
fn create_errors(version: &str, kind: &str, mut object: Value) -> Vec<String> {
    let strategy = registry::find_kind(version, kind).unwrap().strategy;
    object["metadata"]["name"] = json!("a");
    strategy.set_defaults(&mut object);
    strategy.prepare_for_create(&mut object, jiff::Timestamp::UNIX_EPOCH);
    strategy.validate(&object).iter().map(ToString::to_string).collect()
}

#[test]
fn validation_messages_match_kube_apiserver() {
    let rbac = "rbac.authorization.k8s.io/v1";
    let role = |name: &str| {
        json!({
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": name,
        })
    };
    let service_account =
        |name: &str| json!([{"kind": "ServiceAccount", "namespace": "n", "name": name}]);
    let subdomain = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric \
                     characters, '-' or '.', and must start and end with an alphanumeric character \
                     (e.g. 'example.com', regex used for validation is \
                     '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
    let template = json!({
        "metadata": {"labels": {"a": "b"}},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    });
    let workload = |field: &str| {
        json!({
            "spec": {
                "selector": {"matchLabels": {"a": "b"}},
                "template": template,
                field: {"type": "Foo"},
            },
        })
    };
    let queuing = json!({"queues": 0, "handSize": 0, "queueLengthLimit": 0});
    let level = |response: Value| {
        json!({
            "spec": {"type": "Limited", "limited": {"limitResponse": response}},
        })
    };
    let port = |name: &str| json!({"name": name, "port": 80});
    let cases = [
        (
            rbac,
            "ClusterRoleBinding",
            json!({"roleRef": role("a/b")}),
            vec!["roleRef.name: Invalid value: \"a/b\": may not contain '/'".to_owned()],
        ),
        (
            rbac,
            "RoleBinding",
            json!({"roleRef": role("view"), "subjects": service_account("A")}),
            vec![format!("subjects[0].name: Invalid value: \"A\": {subdomain}")],
        ),
        (
            "apps/v1",
            "Deployment",
            workload("strategy"),
            vec![
                "spec.strategy: Unsupported value: {\"Type\":\"Foo\",\"RollingUpdate\":null}: \
                 supported values: \"Recreate\", \"RollingUpdate\""
                    .to_owned(),
            ],
        ),
        (
            "apps/v1",
            "DaemonSet",
            workload("updateStrategy"),
            vec![
                "spec.updateStrategy: Unsupported value: \
                 {\"Type\":\"Foo\",\"RollingUpdate\":null}: supported values: \"RollingUpdate\", \
                 \"OnDelete\""
                    .to_owned(),
            ],
        ),
        (
            "flowcontrol.apiserver.k8s.io/v1",
            "PriorityLevelConfiguration",
            level(json!({"type": "Queue", "queuing": queuing})),
            vec![],
        ),
        (
            "flowcontrol.apiserver.k8s.io/v1",
            "PriorityLevelConfiguration",
            level(json!({})),
            vec![
                "spec.limited.limitResponse.type: Unsupported value: \"\": supported values: \
                 \"Queue\", \"Reject\""
                    .to_owned(),
            ],
        ),
        (
            "networking.k8s.io/v1",
            "Ingress",
            json!({
                "spec": {
                    "defaultBackend": {"service": {"name": "s", "port": {"number": 80}}},
                    "tls": [{"hosts": [""]}],
                },
            }),
            vec![format!("spec.tls[0].hosts[0]: Invalid value: \"\": {subdomain}")],
        ),
        (
            "networking.k8s.io/v1",
            "IngressClass",
            json!({"spec": {}}),
            vec!["spec.controller: Required value".to_owned()],
        ),
        (
            "v1",
            "Service",
            json!({"spec": {"ports": [port("a"), port("b")]}}),
            vec![
                "spec.ports[1]: Duplicate value: {\"Name\":\"\",\"Protocol\":\"TCP\",\
                 \"AppProtocol\":null,\"Port\":80,\"TargetPort\":0,\"NodePort\":0}"
                    .to_owned(),
            ],
        ),
    ];
    for (version, kind, object, expected) in cases {
        assert_eq!(create_errors(version, kind, object), expected, "{kind}");
    }
}

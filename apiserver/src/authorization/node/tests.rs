//! Tests of which objects a node may and may not access.
use kontiki_api::{
    object::{Encoded, Templates},
    selector::FieldSelector,
};
use serde_json::{Value, json};

use super::*;

/// Reduces an object to the fields that the graph receives.
fn graph_fields(object: &Value) -> Option<Value> {
    Graph::PARTS.decode(object.to_string().as_bytes()).ok()
}

fn graph() -> Graph {
    let mut graph = Graph::default();
    let pod = json!({
        "metadata": {"name": "p"},
        "spec": {
            "nodeName": "n",
            "serviceAccountName": "account",
            "containers": [{
                "env": [{"valueFrom": {"secretKeyRef": {"name": "key"}}}],
                "envFrom": [{"configMapRef": {"name": "all"}}],
            }],
            "volumes": [
                {"name": "a", "secret": {"secretName": "file"}},
                {
                    "name": "b",
                    "projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]},
                },
                {"name": "c", "persistentVolumeClaim": {"claimName": "claim"}},
                {"name": "d", "ephemeral": {}},
            ],
        },
        "status": {
            "resourceClaimStatuses": [{"resourceClaimName": "made"}],
            "extendedResourceClaimStatus": {"resourceClaimName": "extended"},
        },
    });
    let volume = json!({
        "spec": {
            "claimRef": {"namespace": "a", "name": "claim"},
            "csi": {"nodeStageSecretRef": {"namespace": "s", "name": "stage"}},
        },
    });
    graph.set("pods", "a", "p", graph_fields(&pod).as_ref());
    graph.set("persistentvolumes", "", "volume", graph_fields(&volume).as_ref());
    graph.set("volumeattachments", "", "attachment", Some(&json!({"spec": {"nodeName": "n"}})));
    graph
}

fn check_access(
    graph: &Graph,
    path: &str,
    verb: &str,
    namespace: &str,
    name: &str,
    fields: &str,
) -> Result<(), String> {
    let (group, resource) = path.split_once('/').unwrap_or(("", path));
    let (resource, subresource) = resource.split_once('.').unwrap_or((resource, ""));
    let request = Attributes {
        verb: verb.into(),
        group: group.into(),
        resource: resource.into(),
        subresource: subresource.into(),
        namespace: namespace.into(),
        name: name.into(),
        field_selector: FieldSelector::parse(fields).unwrap_or_default(),
        ..Attributes::default()
    };
    let rule = PolicyRule::resources(&["get", "list", "watch"], &[""], &["services"]);
    match authorize(graph, &[&rule], "n", &request) {
        Decision::Allow(_) => Ok(()),
        Decision::NoOpinion(reason) => Err(reason),
        other => panic!("unexpected decision: {other:?}"),
    }
}

#[test]
fn node_lists_no_secrets_but_the_routing_table() {
    let table = kontiki_routes::FIELD_SELECTOR;
    for (verb, namespace, name, fields, is_allowed) in [
        ("list", "kube-system", "", table, true),
        ("watch", "kube-system", "", table, true),
        ("watch", "kube-system", "other", table, false),
        ("deletecollection", "kube-system", "", table, false),
        ("list", "", "", table, false),
        ("list", "kube-system", "", "type!=kontiki.io/routes", false),
        ("list", "kube-system", "", "type=kontiki.io/token", false),
    ] {
        assert_eq!(
            check_access(&graph(), "secrets", verb, namespace, name, fields).is_ok(),
            is_allowed,
            "{verb} {namespace} {fields}"
        );
    }
}

#[test]
fn graph_skips_only_writes_that_cannot_change_references() {
    let mut templates = Templates::default();
    let mut pod = |node: &str, status: Value| {
        let pod = json!({"spec": {"nodeName": node}, "status": status});
        Encoded::from_value(&pod, 1).unwrap().split(&mut templates, None).unwrap()
    };
    let old = pod("n", json!({"phase": "Pending"}));
    assert!(Graph::is_unchanged(&pod("n", json!({"phase": "Running"})), &old));
    assert!(!Graph::is_unchanged(&pod("m", json!({"phase": "Pending"})), &old));
    assert!(!Graph::is_unchanged(
        &pod("n", json!({"resourceClaimStatuses": [{"resourceClaimName": "a"}]})),
        &old
    ));
    assert!(!Graph::is_unchanged(
        &pod("n", json!({"extendedResourceClaimStatus": {"resourceClaimName": "a"}})),
        &old
    ));
}

#[test]
fn node_can_access_objects_referenced_by_its_pods() {
    let graph = graph();
    for (path, verb, namespace, name, fields) in [
        ("secrets", "get", "a", "key", ""),
        ("secrets", "watch", "a", "file", ""),
        ("secrets", "get", "s", "stage", ""),
        ("configmaps", "get", "a", "all", ""),
        ("configmaps", "list", "a", "kube-root-ca.crt", ""),
        ("persistentvolumeclaims", "get", "a", "claim", ""),
        ("persistentvolumeclaims", "get", "a", "p-d", ""),
        ("persistentvolumeclaims.status", "patch", "a", "claim", ""),
        ("persistentvolumes", "get", "", "volume", ""),
        ("storage.k8s.io/volumeattachments", "get", "", "attachment", ""),
        ("serviceaccounts", "get", "a", "account", ""),
        ("serviceaccounts.token", "create", "a", "account", ""),
        ("pods", "get", "a", "p", ""),
        ("pods", "watch", "", "", "spec.nodeName=n"),
        ("nodes", "get", "", "n", ""),
        ("coordination.k8s.io/leases", "update", "kube-node-lease", "n", ""),
        ("services", "list", "", "", ""),
    ] {
        assert_eq!(
            check_access(&graph, path, verb, namespace, name, fields),
            Ok(()),
            "{verb} {path} {namespace}/{name}"
        );
    }
}

#[test]
fn node_cannot_access_unrelated_objects() {
    let graph = graph();
    let no_relationship = "no relationship found between node 'n' and this object";
    for (path, verb, namespace, name, reason) in [
        ("secrets", "get", "b", "key", no_relationship),
        ("secrets", "list", "a", "", "No Object name found"),
        ("secrets", "list", "", "", "can only read namespaced object of this type"),
        ("secrets", "delete", "a", "key", "can only read resources of this type"),
        ("persistentvolumes", "get", "", "other", no_relationship),
        ("persistentvolumes", "list", "", "", "can only get individual resources of this type"),
        ("serviceaccounts.token", "create", "a", "other", no_relationship),
        ("pods", "list", "", "", "can only list/watch pods with spec.nodeName field selector"),
        ("pods", "get", "a", "q", no_relationship),
        ("nodes", "list", "", "", "node 'n' cannot read all nodes, only its own Node object"),
        ("nodes", "get", "", "m", "node 'n' cannot read 'm', only its own Node object"),
        (
            "coordination.k8s.io/leases",
            "get",
            "kube-node-lease",
            "m",
            "can only access node lease with the same name as the requesting node",
        ),
        ("namespaces", "list", "", "", ""),
    ] {
        assert_eq!(
            check_access(&graph, path, verb, namespace, name, ""),
            Err(reason.to_owned()),
            "{verb} {path} {namespace}/{name}"
        );
    }
}

#[test]
fn access_is_revoked_when_last_referencing_pod_is_deleted() {
    let mut graph = graph();
    let second = json!({
        "metadata": {"name": "q"},
        "spec": {"nodeName": "n", "imagePullSecrets": [{"name": "key"}]},
    });
    graph.set("pods", "a", "q", Some(&second));
    graph.set("pods", "a", "p", None);
    assert!(graph.has_path("n", Kind::Secret, "a", "key"));
    assert!(!graph.has_path("n", Kind::Secret, "a", "file"));
    assert!(!graph.has_path("n", Kind::PersistentVolume, "", "volume"));
    graph.set("pods", "a", "q", None);
    assert!(!graph.has_path("n", Kind::Secret, "a", "key"));
    let mirror = json!({
        "metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}},
        "spec": {"nodeName": "n", "serviceAccountName": "s"},
    });
    graph.set("pods", "a", "mirror", graph_fields(&mirror).as_ref());
    assert!(!graph.has_path("n", Kind::ServiceAccount, "a", "s"));
    assert!(graph.has_path("n", Kind::Pod, "a", "mirror"));
}

#[test]
fn generated_resource_claims_are_read_from_pod_status() {
    let graph = graph();
    assert_eq!(
        ["made", "extended", "other"].map(|claim| graph.has_path(
            "n",
            Kind::ResourceClaim,
            "a",
            claim
        )),
        [true, true, false]
    );
}

#[test]
fn node_with_empty_name_cannot_list_nodes_or_unscheduled_pods() {
    for (resource, fields) in [("nodes", ""), ("pods", "spec.nodeName=")] {
        let fields = FieldSelector::parse(fields).unwrap_or_default();
        let request = Attributes {
            verb: "list".into(),
            resource: resource.into(),
            field_selector: fields,
            ..Attributes::default()
        };
        let rejection = Decision::NoOpinion(r#"unknown node for user "system:node:""#.to_owned());
        assert_eq!(authorize(&graph(), &[], "", &request), rejection, "{resource}");
    }
}

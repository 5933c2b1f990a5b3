//! Tests of the writes that `NodeRestriction` allows and rejects.
#![allow(clippy::unwrap_used)]
use kontiki_api::registry;
use serde_json::json;

use super::*;
use crate::auth::UserInfo;

fn check(
    path: (&str, &str, &str),
    operation: Operation,
    name: &str,
    object: &Value,
    old: &Value,
) -> Result<(), String> {
    let user = UserInfo::authenticated("system:node:n", ["system:nodes"]);
    let (group, plural, subresource) = path;
    let resource = registry::find(group, "v1", plural).unwrap();
    let namespace = if plural == "leases" { "kube-node-lease" } else { "a" };
    let mut request = Request::new(&user, resource, operation, namespace, name);
    request.subresource = subresource;
    let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"nodeName": "n"}});
    let node_object = json!({"metadata": {"name": "n", "uid": "1"}});
    let node_context = NodeContext { node: "n", pod: Some(&pod), node_object: Some(&node_object) };
    node_context.check(&request, object, old).map_err(|rejection| match rejection {
        Rejection::Forbidden(message) => message,
        Rejection::NotFound(resource, name) => format!("{resource} {name} not found"),
    })
}

#[test]
fn node_may_write_only_its_own_node_lease_and_pods() {
    use Operation::{Create, Delete, Update};
    let none = Value::Null;
    let local_pod = json!({"spec": {"nodeName": "n"}});
    let remote_pod = json!({"spec": {"nodeName": "m"}});
    let token = |uid: &str| {
        json!({
            "spec": {
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid},
            },
        })
    };
    let tainted = json!({"spec": {"taints": [{"key": "a"}]}});
    let cases = [
        (("", "nodes", ""), Create, "n", json!({}), none.clone(), Ok(())),
        (
            ("", "nodes", ""),
            Create,
            "m",
            json!({}),
            none.clone(),
            Err("node \"n\" is not allowed to modify node \"m\""),
        ),
        (
            ("", "nodes", ""),
            Update,
            "n",
            json!({}),
            tainted,
            Err("node \"n\" is not allowed to modify taints"),
        ),
        (("coordination.k8s.io", "leases", ""), Update, "n", json!({}), json!({}), Ok(())),
        (
            ("coordination.k8s.io", "leases", ""),
            Update,
            "m",
            json!({}),
            json!({}),
            Err("can only access node lease with the same name as the requesting node"),
        ),
        (("", "pods", ""), Delete, "p", none.clone(), local_pod.clone(), Ok(())),
        (
            ("", "pods", ""),
            Delete,
            "p",
            none.clone(),
            remote_pod.clone(),
            Err("node \"n\" can only delete pods with spec.nodeName set to itself"),
        ),
        (("", "pods", "status"), Update, "p", local_pod.clone(), local_pod.clone(), Ok(())),
        (
            ("", "pods", "status"),
            Update,
            "p",
            remote_pod.clone(),
            remote_pod,
            Err("node \"n\" can only update pod status for pods with spec.nodeName set to itself"),
        ),
        (
            ("", "pods", ""),
            Create,
            "p",
            local_pod,
            none.clone(),
            Err("pod does not have \"kubernetes.io/config.mirror\" annotation, node \"n\" can \
                 only create mirror pods"),
        ),
        (("", "serviceaccounts", "token"), Create, "s", token("u"), none.clone(), Ok(())),
        (
            ("", "serviceaccounts", "token"),
            Create,
            "s",
            json!({}),
            none.clone(),
            Err("node requested token not bound to a pod"),
        ),
        (
            ("", "serviceaccounts", "token"),
            Create,
            "s",
            token(""),
            none,
            Err("node requested token with a pod binding without a uid"),
        ),
    ];
    for (path, operation, name, object, old, expected) in cases {
        let result = check(path, operation, name, &object, &old);
        assert_eq!(result, expected.map_err(str::to_owned), "{path:?} {operation:?} {name}");
    }
}

#[test]
fn node_may_set_only_kubelet_and_unreserved_labels() {
    let create = |label: &str| {
        check(
            ("", "nodes", ""),
            Operation::Create,
            "n",
            &json!({"metadata": {"labels": {label: "x"}}}),
            &Value::Null,
        )
    };
    for allowed in [
        "kubernetes.io/hostname",
        "a.kubelet.kubernetes.io/b",
        "example.com/a",
        "disk",
        "topology.kubernetes.io/zone",
    ] {
        assert_eq!(create(allowed), Ok(()), "{allowed}");
    }
    for rejected in [
        "node-restriction.kubernetes.io/a",
        "x.node-restriction.kubernetes.io/a",
        "k8s.io/a",
        "node-role.kubernetes.io/x",
    ] {
        assert!(
            create(rejected)
                .unwrap_err()
                .ends_with(&format!("set the following labels: {rejected}")),
            "{rejected}"
        );
    }
}

#[test]
fn node_cannot_set_config_source() {
    let node = |source: Value| json!({"metadata": {"name": "n"}, "spec": {"configSource": source}});
    let with_source = node(json!({"configMap": {"name": "a"}}));
    let none = node(Value::Null);
    let write = |operation: Operation, new: &Value, old: &Value| {
        check(("", "nodes", ""), operation, "n", new, old).is_ok()
    };
    assert!(
        !write(Operation::Create, &with_source, &Value::Null)
            && write(Operation::Create, &none, &Value::Null)
    );
    assert!(
        !write(Operation::Update, &with_source, &none)
            && write(Operation::Update, &with_source, &with_source)
    );
    assert!(write(Operation::Update, &none, &with_source));
}

#[test]
fn mirror_pod_cannot_reference_api_objects() {
    let owner =
        json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "1", "controller": true});
    let pod = |volumes: Value, owner: &Value| {
        json!({
            "metadata": {
                "annotations": {"kubernetes.io/config.mirror": "x"},
                "ownerReferences": [owner],
            },
            "spec": {"nodeName": "n", "containers": [{"name": "a"}], "volumes": volumes},
        })
    };
    let create = |pod: &Value| check(("", "pods", ""), Operation::Create, "p", pod, &Value::Null);
    assert_eq!(create(&pod(json!([{"hostPath": {"path": "/"}}]), &owner)), Ok(()));
    for source in [
        json!({"projected": {"sources": [{"secret": {"name": "s"}}]}}),
        json!({"rbd": {"secretRef": {"name": "s"}}}),
    ] {
        let rejected = create(&pod(json!([source]), &owner)).unwrap_err();
        assert_eq!(rejected, "node \"n\" can not create pods that reference secrets");
    }
    for source in [
        json!({"projected": {"sources": [{"configMap": {"name": "c"}}]}}),
        json!({"configMap": {"name": "c"}}),
    ] {
        let rejected = create(&pod(json!([source]), &owner)).unwrap_err();
        assert_eq!(rejected, "node \"n\" can not create pods that reference configmaps");
    }
    let mut wrong_owner = owner;
    wrong_owner["uid"] = json!("2");
    assert_eq!(
        create(&pod(json!([]), &wrong_owner)).unwrap_err(),
        "node n UID mismatch: expected 2 got 1"
    );
}

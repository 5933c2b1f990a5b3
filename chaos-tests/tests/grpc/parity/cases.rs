//! The table of parity test requests. Each case depends on the state that earlier cases left in the
//! namespace.

use std::fmt;

use kontiki_proto::api::{Outcome, PatchType};
use serde_json::{Value, json};

use self::Verb::{Apply, Create, Delete, DeleteCollection, Get, List, Patch, Update};

pub const MAPS: &str = "v1 configmaps";
pub const WIDGETS: &str = "example.com/v1 widgets";
const SETS: &str = "apps/v1 statefulsets";
const PODS: &str = "v1 pods";
const MERGE: Verb = Patch(PatchType::MergePatch);
const JSON_PATCH: Verb = Patch(PatchType::JsonPatch);
const STRATEGIC: Verb = Patch(PatchType::StrategicMergePatch);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verb {
    Get,
    List,
    Create,
    Update,
    Patch(PatchType),
    Apply,
    Delete,
    DeleteCollection,
}

pub struct Case {
    pub verb: Verb,
    pub resource: &'static str,
    pub is_namespaced: bool,
    pub name: &'static str,
    /// The object, the patch, or the DeleteOptions.
    pub body: Value,
    /// The REST query, from which the fields of the gRPC request are derived.
    pub query: &'static str,
    pub user: &'static str,
    /// The expected HTTP status code.
    pub code: u16,
    /// The expected outcome of a write, where the code does not imply it.
    pub outcome: Outcome,
}

impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:?} {} {:?} ?{} by {:?}",
            self.verb, self.resource, self.name, self.query, self.user
        )
    }
}

fn case(verb: Verb, resource: &'static str, name: &'static str, body: Value, code: u16) -> Case {
    let outcome = match verb {
        Delete => Outcome::Deleted,
        _ if code == 201 => Outcome::Created,
        _ => Outcome::Updated,
    };
    let query = if verb == Apply { "fieldManager=test" } else { "" };
    Case { verb, resource, is_namespaced: true, name, body, query, user: "admin", code, outcome }
}

impl Case {
    fn query(self, query: &'static str) -> Self {
        Self { query, ..self }
    }

    fn by(self, user: &'static str) -> Self {
        Self { user, ..self }
    }

    fn outcome(self, outcome: Outcome) -> Self {
        Self { outcome, ..self }
    }

    fn unchanged(self) -> Self {
        self.outcome(Outcome::Unchanged)
    }

    fn cluster_scoped(self) -> Self {
        Self { is_namespaced: false, ..self }
    }
}

/// Builds an object by adding the type, namespace and name to `fields`.
pub fn object(
    api_version: &str,
    kind: &str,
    namespace: &str,
    name: &str,
    mut fields: Value,
) -> Value {
    (fields["apiVersion"], fields["kind"], fields["metadata"]["name"]) =
        (api_version.into(), kind.into(), name.into());
    if !namespace.is_empty() {
        fields["metadata"]["namespace"] = namespace.into();
    }
    fields
}

pub fn crd(plural: &str, kind: &str) -> Value {
    let scale =
        json!({ "specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas" });
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "subresources": { "status": {}, "scale": scale },
        "schema": {
            "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
        },
        "additionalPrinterColumns": [{
            "name": "Replicas",
            "type": "integer",
            "jsonPath": ".spec.replicas",
        }],
    });
    let names = json!({ "plural": plural, "kind": kind, "shortNames": [&plural[..3]] });
    let spec = json!({
        "group": "example.com",
        "scope": "Namespaced",
        "names": names,
        "versions": [version],
    });
    object(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "",
        &format!("{plural}.example.com"),
        json!({ "spec": spec }),
    )
}

/// A CRD, and a priority level without seats for the user `jailed`.
pub fn cluster_objects() -> [Value; 3] {
    let limited = json!({
        "nominalConcurrencyShares": 0,
        "borrowingLimitPercent": 0,
        "limitResponse": { "type": "Reject" },
    });
    let resources =
        json!([{ "verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"] }]);
    let rule = json!({
        "subjects": [{ "kind": "User", "user": { "name": "jailed" } }],
        "resourceRules": resources,
    });
    let schema = json!({
        "priorityLevelConfiguration": { "name": "jail" },
        "matchingPrecedence": 100,
        "rules": [rule],
    });
    let flow_control = |kind, spec: Value| {
        object("flowcontrol.apiserver.k8s.io/v1", kind, "", "jail", json!({ "spec": spec }))
    };
    [
        flow_control(
            "PriorityLevelConfiguration",
            json!({ "type": "Limited", "limited": limited }),
        ),
        flow_control("FlowSchema", schema),
        crd("widgets", "Widget"),
    ]
}

/// A Role with one rule for `ann`, and its binding.
pub fn grant(namespace: &str, rule: &Value) -> [Value; 2] {
    let binding = json!({
        "roleRef": { "kind": "Role", "name": "ann" },
        "subjects": [{ "kind": "User", "name": "ann" }],
    });
    let rbac =
        |kind, fields| object("rbac.authorization.k8s.io/v1", kind, namespace, "ann", fields);
    [rbac("Role", json!({ "rules": [rule] })), rbac("RoleBinding", binding)]
}

/// `ann` may get and patch ConfigMaps, and containers may request at most one CPU.
pub fn namespace_objects(namespace: &str) -> Vec<Value> {
    let limits = json!({ "spec": { "limits": [{ "type": "Container", "max": { "cpu": "1" } }] } });
    let mut objects = vec![object("v1", "LimitRange", namespace, "cpu", limits)];
    objects.extend(grant(
        namespace,
        &json!({ "apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "patch"] }),
    ));
    objects
}

fn map(name: &str, value: &str) -> Value {
    object(
        "v1",
        "ConfigMap",
        "",
        name,
        json!({ "metadata": { "labels": { "test": "yes" } }, "data": { "key": value } }),
    )
}

fn with(mut object: Value, path: &[&str], value: Value) -> Value {
    *path.iter().fold(&mut object, |parent, name| &mut parent[name]) = value;
    object
}

fn options(fields: Value) -> Value {
    with(with(fields, &["kind"], "DeleteOptions".into()), &["apiVersion"], "v1".into())
}

pub fn all() -> Vec<Case> {
    [writes(), reads(), access(), workloads(), custom_resources(), deletions()]
        .into_iter()
        .flatten()
        .collect()
}

fn writes() -> Vec<Case> {
    let data = |value: &str| json!({ "data": { "key": value } });
    let unknown = |name| with(map(name, "1"), &["color"], "rød".into());
    vec![
        case(Create, MAPS, "", map("a", "1"), 201).query("dryRun=All"),
        case(Get, MAPS, "a", Value::Null, 404),
        case(Create, MAPS, "", map("a", "1"), 201),
        case(Create, MAPS, "", map("a", "1"), 409),
        case(Create, MAPS, "", map("Not Valid", "1"), 422),
        case(Create, MAPS, "", with(map("x", "1"), &["data"], 7.into()), 400),
        case(
            Create,
            MAPS,
            "",
            with(map("x", "1"), &["metadata", "namespace"], "default".into()),
            400,
        ),
        case(Create, MAPS, "", map("x", &"x".repeat(3 << 20)), 413),
        case(Create, MAPS, "", unknown("x"), 400).query("fieldValidation=Strict"),
        case(Create, MAPS, "", unknown("x"), 422).query("fieldValidation=Sometimes"),
        case(Create, MAPS, "", unknown("warned"), 201).query("fieldManager=other"),
        case(Create, MAPS, "", unknown("warned"), 409),
        case(Update, MAPS, "a", map("a", "2"), 200).query("dryRun=All"),
        case(Update, MAPS, "a", map("a", "1"), 200).query("dryRun=All").unchanged(),
        case(Update, MAPS, "a", map("a", "1"), 200).unchanged(),
        case(Update, MAPS, "a", map("a", "2"), 200),
        case(
            Update,
            MAPS,
            "a",
            with(map("a", "3"), &["metadata", "resourceVersion"], "1".into()),
            409,
        ),
        case(Update, MAPS, "a", map("b", "3"), 400),
        case(Update, MAPS, "x", map("x", "3"), 404),
        case(MERGE, MAPS, "a", data("3"), 200),
        case(MERGE, MAPS, "a", data("3"), 200).unchanged(),
        case(MERGE, MAPS, "a", data("4"), 200).query("dryRun=All"),
        case(MERGE, MAPS, "x", data("3"), 404),
        case(
            JSON_PATCH,
            MAPS,
            "a",
            json!([{ "op": "add", "path": "/data/more", "value": "é" }]),
            200,
        ),
        case(
            JSON_PATCH,
            MAPS,
            "a",
            json!([{ "op": "test", "path": "/data/key", "value": "no" }]),
            422,
        ),
        case(STRATEGIC, MAPS, "a", json!({ "data": { "more": null } }), 200),
        case(Apply, MAPS, "b", map("b", "1"), 422).query(""),
        case(Apply, MAPS, "b", map("b", "1"), 201).query("dryRun=All&fieldManager=test"),
        case(Apply, MAPS, "b", map("b", "1"), 201),
        case(Apply, MAPS, "b", map("b", "1"), 200).unchanged(),
        case(Apply, MAPS, "b", map("b", "1"), 200)
            .query("dryRun=All&fieldManager=test")
            .unchanged(),
        case(Apply, MAPS, "b", map("b", "2"), 200).query("dryRun=All&fieldManager=test"),
        case(Apply, MAPS, "b", map("b", "2"), 409).query("fieldManager=other"),
        case(Apply, MAPS, "b", map("b", "2"), 200).query("fieldManager=other&force=true"),
    ]
}

fn reads() -> Vec<Case> {
    let read = |verb, resource, name, code| case(verb, resource, name, Value::Null, code);
    vec![
        read(Get, MAPS, "a", 200),
        read(Get, MAPS, "a", 500).query("resourceVersion=x"),
        read(Get, "v1 configmaps/status", "a", 404),
        read(Get, "v1 namespaces", "default", 200).cluster_scoped(),
        read(Get, "v1 nothings", "a", 404),
        read(List, MAPS, "", 200).query("labelSelector=test"),
        read(List, MAPS, "", 200).query("labelSelector=test&limit=2"),
        read(List, MAPS, "", 200).query("fieldSelector=metadata.name%3Db"),
        read(List, MAPS, "", 400).query("labelSelector=%3D%3D"),
        read(List, MAPS, "", 400).query("continue=x"),
        read(List, MAPS, "", 422).query("resourceVersionMatch=Exact"),
        read(List, "v1 endpoints", "", 200),
        read(List, "metrics.k8s.io/v1beta1 pods", "", 200),
        read(Get, "metrics.k8s.io/v1beta1 nodes", "x", 404).cluster_scoped(),
        read(List, "authorization.k8s.io/v1 selfsubjectaccessreviews", "", 405).cluster_scoped(),
    ]
}

fn access() -> Vec<Case> {
    let review =
        json!({ "spec": { "resourceAttributes": { "verb": "list", "resource": "nodes" } } });
    let review = object("authorization.k8s.io/v1", "SelfSubjectAccessReview", "", "", review);
    vec![
        case(Get, MAPS, "a", Value::Null, 200).by("ann"),
        case(Get, MAPS, "a", Value::Null, 401).by("nobody"),
        case(Get, MAPS, "a", Value::Null, 403).by(""),
        case(Get, MAPS, "a", Value::Null, 429).by("jailed"),
        case(Get, MAPS, "a", Value::Null, 200).by("admin as ann"),
        case(Get, MAPS, "a", Value::Null, 403).by("ann as admin"),
        case(List, MAPS, "", Value::Null, 403).by("admin as ann"),
        case(Create, MAPS, "", map("x", "1"), 403).by("ann"),
        case(Create, MAPS, "", map("x", "1"), 403).by(""),
        case(Update, MAPS, "a", map("a", "5"), 403).by("ann"),
        case(MERGE, MAPS, "a", json!({ "data": { "key": "5" } }), 200).by("ann"),
        case(MERGE, "v1 secrets", "a", json!({}), 403).by("ann"),
        case(Apply, MAPS, "x", map("x", "1"), 403).by("ann"),
        case(Delete, MAPS, "a", Value::Null, 403).by("ann"),
        case(DeleteCollection, MAPS, "", Value::Null, 403).by("ann"),
        case(Create, "authorization.k8s.io/v1 selfsubjectaccessreviews", "", review, 201)
            .cluster_scoped()
            .by("ann"),
    ]
}

fn workloads() -> Vec<Case> {
    let containers = |cpu| {
        let cpu = json!({ "cpu": cpu });
        json!([{
            "name": "main",
            "image": "tiny:1",
            "resources": { "requests": cpu, "limits": cpu },
        }])
    };
    let spec = |cpu| {
        json!({
            "schedulerName": "none",
            "automountServiceAccountToken": false,
            "containers": containers(cpu),
        })
    };
    let pod = |name, cpu| object("v1", "Pod", "", name, json!({ "spec": spec(cpu) }));
    let labels = json!({ "app": "set" });
    let template = json!({ "metadata": { "labels": labels }, "spec": spec("100m") });
    let set = json!({
        "spec": { "replicas": 0, "selector": { "matchLabels": labels }, "template": template },
    });
    let image = json!({
        "spec": {
            "template": { "spec": { "containers": [{ "name": "main", "image": "tiny:2" }] } },
        },
    });
    let scale = |replicas: i32| {
        object("autoscaling/v1", "Scale", "", "set", json!({ "spec": { "replicas": replicas } }))
    };
    let binding = || {
        object("v1", "Binding", "", "pod", json!({ "target": { "kind": "Node", "name": "node" } }))
    };
    let eviction = |name| object("policy/v1", "Eviction", "", name, json!({}));
    let token = || {
        object(
            "authentication.k8s.io/v1",
            "TokenRequest",
            "",
            "",
            json!({ "spec": { "audiences": ["test"] } }),
        )
    };
    vec![
        case(Create, SETS, "", object("apps/v1", "StatefulSet", "", "set", set), 201),
        case(STRATEGIC, SETS, "set", image, 200),
        case(Get, "apps/v1 statefulsets/scale", "set", Value::Null, 200),
        case(Update, "apps/v1 statefulsets/scale", "set", scale(1), 200).query("dryRun=All"),
        case(Update, "apps/v1 statefulsets/scale", "set", scale(-1), 422),
        case(Update, "apps/v1 statefulsets/scale", "set", scale(1), 200),
        case(Create, PODS, "", pod("large", "2"), 403),
        case(Create, PODS, "", pod("pod", "100m"), 201),
        case(MERGE, "v1 pods/status", "pod", json!({ "status": { "reason": "Test" } }), 200),
        case(
            STRATEGIC,
            "v1 pods/resize",
            "pod",
            json!({ "spec": { "containers": containers("200m") } }),
            200,
        ),
        case(Create, "v1 pods/binding", "pod", binding(), 201),
        case(Create, "v1 pods/binding", "pod", binding(), 409),
        case(Create, "v1 pods/eviction", "pod", eviction("pod"), 403).by("ann"),
        case(Create, "v1 pods/eviction", "x", eviction("x"), 404),
        case(Create, "v1 pods/eviction", "pod", eviction("pod"), 201),
        case(Create, "v1 serviceaccounts/token", "default", token(), 201),
        case(Create, "v1 serviceaccounts/token", "default", token(), 403).by("ann"),
    ]
}

fn custom_resources() -> Vec<Case> {
    let widget = |name, fields| object("example.com/v1", "Widget", "", name, fields);
    let spec = || json!({ "spec": { "replicas": 1, "ratio": 0.5, "list": [true, "a", {}] } });
    let replicas = || json!({ "spec": { "replicas": 3 } });
    vec![
        case(Apply, WIDGETS, "w", widget("w", spec()), 201),
        case(Apply, WIDGETS, "w", widget("w", spec()), 200)
            .query("dryRun=All&fieldManager=test")
            .unchanged(),
        case(Create, WIDGETS, "", widget("v", spec()), 201),
        case(STRATEGIC, WIDGETS, "w", replicas(), 415),
        case(
            Apply,
            "example.com/v1 widgets/status",
            "w",
            widget("w", json!({ "status": { "replicas": 2 } })),
            200,
        ),
        case(MERGE, "example.com/v1 widgets/scale", "w", replicas(), 200),
        case(MERGE, "example.com/v1 widgets/scale", "w", replicas(), 200).unchanged(),
        case(MERGE, "example.com/v1 widgets/scale", "w", replicas(), 200)
            .query("dryRun=All")
            .unchanged(),
        case(Get, "example.com/v1 widgets/status", "w", Value::Null, 200),
        case(List, WIDGETS, "", Value::Null, 200).query("limit=1"),
        case(Delete, WIDGETS, "v", Value::Null, 200),
    ]
}

fn deletions() -> Vec<Case> {
    let finalizers = |list: Value| json!({ "metadata": { "finalizers": list } });
    vec![
        case(Delete, MAPS, "x", Value::Null, 404),
        case(Delete, MAPS, "a", options(json!({ "preconditions": { "uid": "other" } })), 409),
        case(
            Delete,
            MAPS,
            "a",
            options(json!({ "preconditions": { "resourceVersion": "1" } })),
            409,
        ),
        case(Delete, MAPS, "a", options(json!({ "propagationPolicy": "Sideways" })), 422),
        case(Delete, MAPS, "a", options(json!({ "dryRun": ["All"] })), 200),
        case(MERGE, MAPS, "a", finalizers(json!(["example.com/hold"])), 200),
        case(Delete, MAPS, "a", options(json!({ "gracePeriodSeconds": 0 })), 200),
        case(MERGE, MAPS, "a", finalizers(Value::Null), 200)
            .query("dryRun=All")
            .outcome(Outcome::Deleted),
        case(MERGE, MAPS, "a", finalizers(Value::Null), 200).outcome(Outcome::Deleted),
        case(Get, MAPS, "a", Value::Null, 404),
        case(Delete, SETS, "set", options(json!({ "propagationPolicy": "Foreground" })), 200),
        case(DeleteCollection, MAPS, "", options(json!({ "dryRun": ["All"] })), 200)
            .query("labelSelector=test"),
        case(DeleteCollection, MAPS, "", Value::Null, 200)
            .query("labelSelector=test&fieldSelector=metadata.name%3Db"),
        case(List, MAPS, "", Value::Null, 200).query("labelSelector=test"),
    ]
}

//! Tests that field management matches a v1.36 server: the entries after each kind of write,
//! merges, removals and conflicts.
#![allow(clippy::unwrap_used)]
use jiff::Timestamp;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{schema, status::Status};

mod version_tests;

const DEPLOYMENT: &str = "io.k8s.api.apps.v1.Deployment";
const CONFIG_MAP: &str = "io.k8s.api.core.v1.ConfigMap";

fn schema_for(type_: &str) -> ObjectSchema<'static> {
    ObjectSchema::for_type(schema::find(type_).unwrap())
}

fn run_update(type_: &str, live: &Value, new: &mut Value, writer: &Writer<'_>) {
    let object_schema = schema_for(type_);
    update(&object_schema, &SingleVersion(&object_schema), live, new, &FieldSet::default(), writer);
}

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap()
}

fn writer(manager: &str, now: i64) -> Writer<'_> {
    Writer { manager, api_version: "apps/v1", subresource: "", now: at(now) }
}

fn apply_as(
    live: Option<&Value>,
    config: &Value,
    manager: &str,
    now: i64,
    force: bool,
) -> Result<Value, Status> {
    let status = FieldSet::from_paths(&[&["status"]]);
    let request = ApplyParams {
        config,
        writer: writer(manager, now),
        kind: "Deployment",
        force,
        ignored: &status,
    };
    let object_schema = schema_for(DEPLOYMENT);
    apply(&object_schema, &SingleVersion(&object_schema), live, &request)
}

fn deployment(spec: Value) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "a"},
        "spec": spec,
    })
}

fn containers(list: Value) -> Value {
    deployment(json!({"template": {"spec": {"containers": list}}}))
}

/// Returns `("<manager> <operation>", fieldsV1)` for each entry.
fn owners(object: &Value) -> Vec<(String, Value)> {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let name = |entry: &Value| {
        format!("{} {}", entry["manager"].as_str().unwrap(), entry["operation"].as_str().unwrap())
    };
    entries.iter().map(|entry| (name(entry), entry["fieldsV1"].clone())).collect()
}

#[test]
fn managed_fields_after_create_match_kube_apiserver() {
    let mut object = deployment(json!({
        "replicas": 3,
        "selector": {"matchLabels": {"app": "web"}},
        "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {
                "containers": [{
                    "name": "c",
                    "image": "i",
                    "ports": [{"containerPort": 80, "protocol": "TCP"}],
                }],
            },
        },
    }));
    object["metadata"]["labels"] = json!({"app": "web"});
    object["status"] = json!({"replicas": 1});
    create(
        &schema_for(DEPLOYMENT),
        &mut object,
        &FieldSet::from_paths(&[&["status"]]),
        &writer("kubectl-create", 5),
    );
    let port = json!({".": {}, "f:containerPort": {}, "f:protocol": {}});
    let ports = json!({".": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": port});
    let container = json!({".": {}, "f:image": {}, "f:name": {}, "f:ports": ports});
    let expected = json!([{
        "apiVersion": "apps/v1",
        "fieldsType": "FieldsV1",
        "fieldsV1": {
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {
                "f:replicas": {},
                "f:selector": {},
                "f:template": {
                    "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                    "f:spec": {"f:containers": {"k:{\"name\":\"c\"}": container}},
                },
            },
        },
        "manager": "kubectl-create",
        "operation": "Update",
        "time": "1970-01-01T00:00:05Z",
    }]);
    assert_eq!(object["metadata"]["managedFields"], expected);
}

#[test]
fn update_takes_ownership_of_changed_fields_only() {
    let mut first = deployment(json!({"replicas": 1, "paused": true}));
    create(&schema_for(DEPLOYMENT), &mut first, &FieldSet::default(), &writer("one", 1));
    let mut second = first.clone();
    second["spec"]["replicas"] = json!(2);
    run_update(DEPLOYMENT, &first, &mut second, &writer("two", 2));
    let expected = [
        ("one Update", json!({"f:spec": {"f:paused": {}}})),
        ("two Update", json!({"f:spec": {"f:replicas": {}}})),
    ];
    assert_eq!(owners(&second), expected.map(|(name, fields)| (name.to_owned(), fields)));
    let mut same = second.clone();
    run_update(DEPLOYMENT, &second, &mut same, &writer("three", 3));
    assert_eq!(same, second);
    // Omitted or invalid `managedFields` preserve ownership. An empty list clears it.
    for (sent, count) in [
        (None, 2),
        (Some(json!([])), 0),
        (Some(json!([{}])), 0),
        (Some(json!([{"operation": "?"}])), 2),
    ] {
        let mut new = second.clone();
        crate::object::meta::remove(&mut new, "managedFields");
        if let Some(sent) = sent {
            new["metadata"]["managedFields"] = sent;
        }
        run_update(DEPLOYMENT, &second, &mut new, &writer("three", 3));
        assert_eq!(owners(&new).len(), count);
    }
}

#[test]
fn oldest_update_entries_are_merged_above_the_limit() {
    let object_schema = schema_for(CONFIG_MAP);
    let mut object = json!({"metadata": {"name": "x"}, "data": {"k0": ""}});
    create(&object_schema, &mut object, &FieldSet::default(), &writer("m0", 0));
    for number in 1..14 {
        let mut next = object.clone();
        next["data"][format!("k{number}")] = json!("");
        update(
            &object_schema,
            &SingleVersion(&object_schema),
            &object,
            &mut next,
            &FieldSet::default(),
            &writer(&format!("m{number}"), number),
        );
        object = next;
    }
    let owners = owners(&object);
    assert_eq!(owners.len(), 10);
    assert_eq!(owners[0].0, "ancient-changes Update");
    assert_eq!(
        owners[0].1,
        json!({"f:data": {".": {}, "f:k0": {}, "f:k1": {}, "f:k2": {}, "f:k3": {}, "f:k4": {}}})
    );
}

#[test]
fn create_keeps_submitted_managed_fields_for_fields_it_does_not_set() {
    let mut object = deployment(json!({"replicas": 3}));
    object["status"] = json!({"replicas": 3});
    let submitted_entry = |manager: &str, fields: Value| {
        json!({
            "manager": manager,
            "operation": "Update",
            "apiVersion": "apps/v1",
            "fieldsType": "FieldsV1",
            "fieldsV1": fields,
        })
    };
    object["metadata"]["managedFields"] = json!([
        submitted_entry("controller", json!({"f:status": {"f:replicas": {}}})),
        submitted_entry("first", json!({"f:spec": {"f:replicas": {}}})),
    ]);
    create(
        &schema_for(DEPLOYMENT),
        &mut object,
        &FieldSet::from_paths(&[&["status"]]),
        &writer("restore", 5),
    );
    let managers = object["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["manager"].clone());
    assert_eq!(managers.collect::<Vec<_>>(), ["controller", "restore"]);
}

#[test]
fn empty_list_is_owned_but_null_list_is_not() {
    let fields = |rules: Value| {
        let mut role = json!({"metadata": {"name": "a"}, "rules": rules});
        create(
            &schema_for("io.k8s.api.rbac.v1.ClusterRole"),
            &mut role,
            &FieldSet::default(),
            &writer("me", 1),
        );
        role["metadata"]["managedFields"][0]["fieldsV1"].clone()
    };
    assert_eq!((fields(json!([])), fields(Value::Null)), (json!({"f:rules": {}}), Value::Null));
}

#[test]
fn apply_creates_merges_and_prunes_omitted_fields() {
    let config = containers(
        json!([{"name": "a", "image": "1", "env": [{"name": "X", "value": "1"}]}, {"name": "b"}]),
    );
    let live = apply_as(None, &config, "me", 1, false).unwrap();
    assert_eq!(live["spec"], config["spec"]);
    let mut changed = live.clone();
    changed["spec"]["template"]["spec"]["containers"][0]["tty"] = json!(true);
    changed["spec"]["replicas"] = json!(4);
    run_update(DEPLOYMENT, &live, &mut changed, &writer("other", 2));
    let fewer_containers = containers(json!([{"name": "a", "image": "1"}]));
    let object = apply_as(Some(&changed), &fewer_containers, "me", 3, false).unwrap();
    assert_eq!(
        object["spec"]["template"]["spec"]["containers"],
        json!([{"name": "a", "image": "1", "tty": true}])
    );
    assert_eq!(object["spec"]["replicas"], 4);
    // A repeated apply is a no-op and keeps the timestamp.
    assert_eq!(apply_as(Some(&object), &fewer_containers, "me", 9, false).unwrap(), object);
    // An omitted item is pruned with all its fields, unless another manager owns the item itself.
    let none = deployment(json!({"template": {"spec": {"containers": []}}}));
    let object = apply_as(Some(&object), &none, "me", 4, false).unwrap();
    assert_eq!(object["spec"], json!({"replicas": 4}));
}

#[test]
fn conflict_reports_owner_and_force_takes_ownership() {
    let live = apply_as(None, &deployment(json!({"replicas": 1})), "first", 1, false).unwrap();
    let config = deployment(json!({"replicas": 2}));
    let error = apply_as(Some(&live), &config, "second", 2, false).unwrap_err();
    assert_eq!((error.code, error.reason.as_str()), (409, "Conflict"));
    assert_eq!(
        error.message,
        "Apply failed with 1 conflict: conflict with \"first\": .spec.replicas"
    );
    let cause = &error.details.unwrap().causes[0];
    assert_eq!(
        (cause.reason.as_str(), cause.message.as_str(), cause.field.as_str()),
        ("FieldManagerConflict", "conflict with \"first\"", ".spec.replicas")
    );
    let forced = apply_as(Some(&live), &config, "second", 2, true).unwrap();
    assert_eq!(
        owners(&forced),
        [("second Apply".to_owned(), json!({"f:spec": {"f:replicas": {}}}))]
    );
    // Applying the same value results in shared ownership instead of a conflict.
    let shared =
        apply_as(Some(&live), &deployment(json!({"replicas": 1})), "second", 2, false).unwrap();
    assert_eq!(owners(&shared).len(), 2);
    // Several conflicts are listed by manager.
    let mut updated = live.clone();
    updated["spec"]["paused"] = json!(true);
    run_update(DEPLOYMENT, &live, &mut updated, &writer("tool", 3));
    let error = apply_as(
        Some(&updated),
        &deployment(json!({"replicas": 5, "paused": false})),
        "x",
        4,
        false,
    )
    .unwrap_err();
    assert_eq!(
        error.message,
        "Apply failed with 2 conflicts: conflicts with \"first\":\n\
         - .spec.replicas\n\
         conflicts with \"tool\" using apps/v1:\n\
         - .spec.paused"
    );
}

#[test]
fn kubectl_takes_over_from_its_client_side_apply() {
    let mut live = deployment(json!({"replicas": 1, "paused": true}));
    let text = deployment(json!({"replicas": 1})).to_string();
    live["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/last-applied-configuration": text});
    create(
        &schema_for(DEPLOYMENT),
        &mut live,
        &FieldSet::default(),
        &writer("kubectl-client-side-apply", 1),
    );
    let config = deployment(json!({"replicas": 2}));
    assert_eq!(apply_as(Some(&live), &config, "another", 2, false).unwrap_err().code, 409);
    let taken_over = apply_as(Some(&live), &config, "kubectl", 2, false).unwrap();
    assert_eq!(taken_over["spec"]["replicas"], 2);
    let annotation =
        taken_over["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"]
            .as_str()
            .unwrap();
    assert_eq!(serde_json::from_str::<Value>(annotation).unwrap(), config);
    // Fields that are not in the annotation still conflict.
    assert_eq!(
        apply_as(Some(&live), &deployment(json!({"paused": false})), "kubectl", 2, false)
            .unwrap_err()
            .code,
        409
    );
}

#[test]
fn list_items_are_identified_by_defaulted_keys() {
    let port = |list: Value| containers(json!([{"name": "a", "ports": list}]));
    let live =
        apply_as(None, &port(json!([{"containerPort": 80, "protocol": "TCP"}])), "one", 1, false)
            .unwrap();
    let both = apply_as(
        Some(&live),
        &port(json!([{"containerPort": 80}, {"containerPort": 80, "protocol": "UDP"}])),
        "two",
        2,
        false,
    );
    let both = both.unwrap();
    assert_eq!(
        both["spec"]["template"]["spec"]["containers"][0]["ports"],
        json!([{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 80, "protocol": "UDP"}])
    );
    let twice = apply_as(None, &containers(json!([{"name": "a"}, {"name": "a"}])), "one", 1, false)
        .unwrap_err();
    assert_eq!(
        twice.message,
        "failed to create typed patch object (a/web; apps/v1, Kind=Deployment): \
         .spec.template.spec.containers: duplicate entries for key [name=\"a\"]"
    );
}

/// Apply accepts a list item without a name. Validation rejects the item later if the name is
/// required.
#[test]
fn missing_name_key_defaults_to_empty_string() {
    let nameless = apply_as(None, &containers(json!([{"image": "a"}])), "one", 1, false).unwrap();
    let fields = &nameless["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"]["f:template"]["f:spec"]
        ["f:containers"];
    assert!(fields.get(r#"k:{"name":""}"#).is_some(), "{fields}");
    // Helm charts render this when no pull secret is configured.
    let secrets = deployment(json!({"template": {"spec": {"imagePullSecrets": [{}]}}}));
    let nameless = apply_as(None, &secrets, "one", 1, false).unwrap();
    let fields = &nameless["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"]["f:template"]["f:spec"]
        ["f:imagePullSecrets"];
    assert!(fields.get(r#"k:{"name":""}"#).is_some(), "{fields}");
}

#[test]
fn invalid_apply_configurations_are_rejected() {
    let mut other = deployment(json!({}));
    other["kind"] = json!("Pod");
    let mut managed = deployment(json!({}));
    managed["metadata"]["managedFields"] = json!([{}]);
    for (config, code, message) in [
        (other, 400, "invalid object type: apps/v1, Kind=Pod"),
        (managed, 400, "metadata.managedFields must be nil"),
        (
            deployment(json!({"foo": 1})),
            500,
            "failed to create typed patch object (a/web; apps/v1, Kind=Deployment): .spec.foo: \
             field not declared in schema",
        ),
        (
            deployment(json!({"replicas": "1"})),
            500,
            "failed to create typed patch object (a/web; apps/v1, Kind=Deployment): \
             .spec.replicas: expected numeric (int or float), got string",
        ),
    ] {
        let error = apply_as(None, &config, "me", 1, false).unwrap_err();
        assert_eq!((error.code, error.message.as_str()), (code, message));
    }
}

#[test]
fn list_merge_uses_applied_order_and_keeps_live_only_items_in_place() {
    let list = |names: &str| -> Value {
        names.chars().map(|name| json!({"name": name.to_string()})).collect()
    };
    for (live, config, expected) in [
        ("ab", "c", "abc"),
        ("abc", "ca", "bca"),
        ("axb", "ba", "xba"),
        ("ab", "xb", "axb"),
        ("", "ab", "ab"),
        ("abc", "abc", "abc"),
    ] {
        let base = apply_as(None, &containers(list(live)), "one", 1, false).unwrap();
        let merged = apply_as(Some(&base), &containers(list(config)), "two", 2, false).unwrap();
        let found = merged["spec"]["template"]["spec"]["containers"].as_array().unwrap();
        let names: String = found.iter().map(|item| item["name"].as_str().unwrap()).collect();
        assert_eq!(names, expected, "{live} {config}");
    }
}

#[test]
fn scale_subresource_shares_ownership_of_replicas() {
    let live = apply_as(None, &deployment(json!({"replicas": 1, "paused": true})), "me", 1, false)
        .unwrap();
    let mut scale = json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": {"name": "web"},
        "spec": {"replicas": 1},
    });
    to_scale(&live, "spec.replicas", &mut scale);
    assert_eq!(owners(&scale), [("me Apply".to_owned(), json!({"f:spec": {"f:replicas": {}}}))]);
    let before = scale.clone();
    scale["spec"]["replicas"] = json!(3);
    let by_scale =
        Writer { manager: "hpa", api_version: "autoscaling/v1", subresource: "scale", now: at(2) };
    run_update("io.k8s.api.autoscaling.v1.Scale", &before, &mut scale, &by_scale);
    let mut object = live.clone();
    from_scale(&scale, &mut object, "spec.replicas", "apps/v1");
    let expected = [
        ("me Apply", json!({"f:spec": {"f:paused": {}}})),
        ("hpa Update", json!({"f:spec": {"f:replicas": {}}})),
    ];
    assert_eq!(owners(&object), expected.map(|(name, fields)| (name.to_owned(), fields)));
}

fn any_data() -> impl proptest::strategy::Strategy<Value = Value> {
    proptest::collection::btree_map("[a-d]", "[xy]", 0..4).prop_map(|data| json!(data))
}

fn config_map(data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}, "data": data})
}

proptest! {
    /// After a forced apply, the object has every applied value and has lost only fields that the
    /// same manager applied earlier.
    #[test]
    fn forced_apply_sets_all_values_and_prunes_only_own_fields(before in any_data(), mine in any_data(), then in any_data()) {
        let object_schema = schema_for(CONFIG_MAP);
        let none = FieldSet::default();
        let run = |live: Option<&Value>, data: &Value, manager: &'static str| {
            let config = config_map(data);
            let writer = Writer { manager, api_version: "v1", subresource: "", now: at(1) };
            let request = ApplyParams { config: &config, writer, kind: "ConfigMap", force: true, ignored: &none };
            apply(&object_schema, &SingleVersion(&object_schema), live, &request).unwrap()
        };
        let live = run(None, &before, "other");
        let live = run(Some(&live), &mine, "me");
        let object = run(Some(&live), &then, "me");
        for (key, value) in then.as_object().unwrap() {
            prop_assert_eq!(&object["data"][key], value);
        }
        for (key, value) in before.as_object().unwrap() {
            if mine.get(key).is_none_or(|other| other == value) && then.get(key).is_none() {
                prop_assert_eq!(&object["data"][key], value, "{}", key);
            }
        }
        for key in object["data"].as_object().into_iter().flatten().map(|(key, _)| key) {
            prop_assert!(then.get(key).is_some() || before.get(key).is_some());
        }
    }
}

#[test]
fn apply_replaces_list_stored_as_null() {
    let role = |rules: Value| {
        let version = "rbac.authorization.k8s.io/v1";
        let metadata = json!({"name": "all"});
        json!({"apiVersion": version, "kind": "ClusterRole", "metadata": metadata, "rules": rules})
    };
    let object_schema = schema_for("io.k8s.api.rbac.v1.ClusterRole");
    let ignored = FieldSet::default();
    for rules in [json!([]), json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}])]
    {
        let config = role(rules.clone());
        let writer = Writer {
            api_version: "rbac.authorization.k8s.io/v1",
            ..writer("clusterrole-aggregation-controller", 1)
        };
        let request = ApplyParams {
            config: &config,
            writer,
            kind: "ClusterRole",
            force: true,
            ignored: &ignored,
        };
        let applied = apply(
            &object_schema,
            &SingleVersion(&object_schema),
            Some(&role(Value::Null)),
            &request,
        )
        .unwrap();
        assert_eq!(applied["rules"], rules);
    }
}

#[test]
fn apply_of_long_lists_is_not_quadratic() {
    let finalizers = |range: std::ops::Range<usize>| {
        range.map(|index| format!("example.com/{index:06}")).collect::<Vec<_>>()
    };
    let map = |finalizers: &[String]| {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "a", "finalizers": finalizers},
        })
    };
    let object_schema = schema_for(CONFIG_MAP);
    let apply = |live: Option<&Value>, config: &Value, manager: &str| {
        let writer = Writer { api_version: "v1", ..writer(manager, 1) };
        let request = ApplyParams {
            config,
            writer,
            kind: "ConfigMap",
            force: false,
            ignored: &FieldSet::default(),
        };
        apply(&object_schema, &SingleVersion(&object_schema), live, &request).unwrap()
    };
    let live = apply(None, &map(&finalizers(0..40_000)), "one");
    let both = apply(Some(&live), &map(&finalizers(20_000..60_000)), "other");
    // A quadratic merge would take minutes.
    assert_eq!(both["metadata"]["finalizers"], json!(finalizers(0..60_000)));
}

#[test]
fn compare_handles_type_change_of_schemaless_value() {
    let any = ObjectSchema { node: shape::Node::ANY, implicit: Arc::default() };
    let changed = |from: Value, to: Value| {
        let found = any.compare(&json!({ "f": from }), &json!({ "f": to }));
        (found.removed.encode(), found.added.union(&found.modified).encode())
    };
    assert_eq!(
        changed(json!({"x": 1}), json!(7)),
        (json!({"f:f": {"f:x": {}}}), json!({"f:f": {}}))
    );
    assert_eq!(
        changed(json!(7), json!({"x": 1})),
        (json!({}), json!({"f:f": {".": {}, "f:x": {}}}))
    );
    assert_eq!(changed(json!(7), json!("a")), (json!({}), json!({"f:f": {}})));
}

//! Tests that each patch type gives the same results and errors as a v1.36 server.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::registry;
use proptest::prelude::*;
use serde_json::json;

fn type_of(kind: &str) -> &'static Type {
    registry::all().iter().find(|resource| resource.key.kind == kind).unwrap().type_().unwrap()
}

fn patched(patch_type: PatchType, object: &Value, patch: &Value) -> Result<Value, Status> {
    let kind = object["kind"].as_str().unwrap();
    apply(patch_type, object, patch.to_string().as_bytes(), type_of(kind), FieldValidation::Strict)
        .map(|patched| patched.object)
}

fn pod(containers: Value) -> Value {
    json!({"kind": "Pod", "apiVersion": "v1", "spec": {"containers": containers}})
}

/// Applies a strategic patch to the containers of a pod.
fn containers(server: Value, patch: Value) -> Value {
    patched(PatchType::Strategic, &pod(server), &json!({"spec": patch})).unwrap()["spec"]["containers"].take()
}

fn names(list: &Value) -> String {
    list.as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect()
}

fn named(names: &str) -> Value {
    names.chars().map(|name| json!({"name": name.to_string(), "image": "old"})).collect()
}

#[test]
fn lists_of_maps_merge_by_key() {
    let merged = containers(
        json!([{"name": "a", "image": "1", "args": ["x"]}, {"name": "b", "image": "1"}]),
        json!({"containers": [{"name": "a", "image": "2"}]}),
    );
    assert_eq!(
        merged,
        json!([{"name": "a", "image": "2", "args": ["x"]}, {"name": "b", "image": "1"}])
    );
}

#[test]
fn merged_list_order_matches_kubernetes() {
    for (server, patch, expected) in [
        // New items precede server-only items, unless `$setElementOrder` specifies otherwise.
        ("ab", json!({"containers": named("c")}), "cab"),
        ("ab", json!({"containers": named("bc")}), "abc"),
        ("ab", json!({"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}), "ba"),
        ("abc", json!({"$setElementOrder/containers": [{"name": "c"}, {"name": "a"}]}), "bca"),
        (
            "ab",
            json!({
                "$setElementOrder/containers": [{"name": "a"}, {"name": "x"}, {"name": "b"}],
                "containers": named("x"),
            }),
            "axb",
        ),
        (
            "",
            json!({"$setElementOrder/containers": [{"name": "a"}], "containers": named("a")}),
            "a",
        ),
    ] {
        assert_eq!(names(&containers(named(server), patch.clone())), expected, "{server} {patch}");
    }
}

#[test]
fn patch_directive_deletes_or_replaces_list_items_and_maps() {
    for (patch, expected) in [
        (json!({"containers": [{"$patch": "delete", "name": "a"}]}), named("b")),
        (json!({"containers": [{"$patch": "replace"}, {"name": "z"}]}), json!([{"name": "z"}])),
        (
            json!({
                "containers": [{"name": "a", "$patch": "delete"}, {"name": "c", "image": "old"}],
            }),
            named("cb"),
        ),
        (
            json!({
                "$setElementOrder/containers": [{"name": "b"}],
                "containers": [{"name": "a", "$patch": "delete"}],
            }),
            named("b"),
        ),
        (json!({"$patch": "replace", "containers": [{"name": "z"}]}), json!([{"name": "z"}])),
    ] {
        assert_eq!(containers(named("ab"), patch.clone()), expected, "{patch}");
    }
    let removed =
        patched(PatchType::Strategic, &pod(named("a")), &json!({"spec": {"$patch": "delete"}}))
            .unwrap();
    assert_eq!(removed["spec"], json!({}));
}

#[test]
fn lists_without_a_key_are_replaced_and_sets_merge() {
    let server = pod(json!([{"name": "a", "args": ["x", "y"], "command": ["c"]}]));
    let patch = json!({
        "spec": {
            "containers": [{"name": "a", "args": ["z"], "command": null}],
            "tolerations": [{"key": "k"}],
        },
    });
    let merged = patched(PatchType::Strategic, &server, &patch).unwrap();
    assert_eq!(
        merged["spec"],
        json!({"containers": [{"name": "a", "args": ["z"]}], "tolerations": [{"key": "k"}]})
    );
    let server = json!({"kind": "Pod", "metadata": {"finalizers": ["a/a", "b/b", "c/c"]}});
    for (patch, expected) in [
        (json!({"finalizers": ["d/d"]}), json!(["d/d", "a/a", "b/b", "c/c"])),
        (json!({"$deleteFromPrimitiveList/finalizers": ["b/b"]}), json!(["a/a", "c/c"])),
        (
            json!({
                "$setElementOrder/finalizers": ["c/c", "a/a"],
                "$deleteFromPrimitiveList/finalizers": ["b/b"],
            }),
            json!(["c/c", "a/a"]),
        ),
        (json!({"finalizers": null}), Value::Null),
    ] {
        let merged = patched(PatchType::Strategic, &server, &json!({"metadata": patch})).unwrap();
        assert_eq!(merged["metadata"]["finalizers"], expected, "{patch}");
    }
}

#[test]
fn merging_long_lists_is_not_quadratic() {
    let finalizers = |range: std::ops::Range<usize>| {
        range.map(|index| format!("example.com/{index:06}")).collect::<Vec<_>>()
    };
    let items = |range: std::ops::Range<usize>| {
        range.map(|index| json!({"name": index.to_string()})).collect::<Vec<_>>()
    };
    let server = json!({
        "kind": "Pod",
        "apiVersion": "v1",
        "metadata": {"finalizers": finalizers(0..40_000)},
        "spec": {"containers": items(0..20_000)},
    });
    let deleted = (0..10_000).map(|index| json!({"name": index.to_string(), "$patch": "delete"}));
    let changes: Vec<Value> = deleted.chain(items(15_000..30_000)).collect();
    let patch = json!({
        "metadata": {"finalizers": finalizers(20_000..60_000)},
        "spec": {"containers": changes},
    });
    let merged = patched(PatchType::Strategic, &server, &patch).unwrap();
    // A quadratic merge would take minutes.
    assert_eq!(merged["metadata"]["finalizers"], json!(finalizers(0..60_000)));
    assert_eq!(merged["spec"]["containers"].as_array().map(Vec::len), Some(20_000));
}

#[test]
fn strategic_patch_repeating_a_large_item_is_rejected() {
    let repeat = |arguments: usize| {
        let server = pod(json!([{"name": "a", "args": vec!["x"; arguments]}]));
        let items: Vec<Value> =
            (0..200).map(|number| json!({"name": "a", "image": number.to_string()})).collect();
        patched(PatchType::Strategic, &server, &json!({"spec": {"containers": items}}))
    };
    assert_eq!(repeat(100).unwrap()["spec"]["containers"][0]["image"], "199");
    assert_eq!(repeat(10_000).err().map(|status| status.code), Some(413));
}

/// `kubectl apply` sends this patch when a manifest changes from RollingUpdate to Recreate.
#[test]
fn retain_keys_removes_unlisted_keys() {
    let server = json!({
        "kind": "Deployment",
        "spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}},
    });
    let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}});
    let merged = patched(PatchType::Strategic, &server, &patch).unwrap();
    assert_eq!(merged["spec"]["strategy"], json!({"type": "Recreate"}));
    let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "rollingUpdate": {}}}});
    let error = patched(PatchType::Strategic, &server, &patch).unwrap_err();
    assert_eq!((error.code, error.message.as_str()), (400, "invalid patch format of retainKeys"));
}

#[test]
fn maps_are_merged_and_null_deletes_a_key() {
    let server = json!({"kind": "Pod", "metadata": {"labels": {"a": "1", "b": "2"}}});
    for patch_type in [PatchType::Strategic, PatchType::Merge] {
        let merged =
            patched(patch_type, &server, &json!({"metadata": {"labels": {"a": null, "c": "3"}}}))
                .unwrap();
        assert_eq!(merged["metadata"]["labels"], json!({"b": "2", "c": "3"}));
    }
    let merged = patched(
        PatchType::Merge,
        &pod(named("ab")),
        &json!({"spec": {"containers": [{"name": "c"}]}}),
    )
    .unwrap();
    assert_eq!(merged["spec"]["containers"], json!([{"name": "c"}]));
}

#[test]
fn json_patches_follow_the_rfc() {
    let server = pod(named("ab"));
    for (patch, expected) in [
        (json!([{"op": "remove", "path": "/spec/containers/0"}]), "b"),
        (json!([{"op": "add", "path": "/spec/containers/-", "value": {"name": "c"}}]), "abc"),
        (json!([{"op": "test", "path": "/spec/nodeName", "value": null}]), "ab"),
        (json!([{"op": "move", "from": "/spec/containers/1", "path": "/spec/containers/0"}]), "ba"),
        (json!([{"op": "replace", "path": "/spec/containers/0/name", "value": "x"}]), "xb"),
    ] {
        assert_eq!(
            names(&patched(PatchType::Json, &server, &patch).unwrap()["spec"]["containers"]),
            expected,
            "{patch}"
        );
    }
    for patch in [
        json!([{"op": "test", "path": "/spec/nodeName", "value": "n"}]),
        json!([{"op": "remove", "path": "/spec/nodeName"}]),
        json!([{"op": "fly", "path": "/spec"}]),
    ] {
        let error = patched(PatchType::Json, &server, &patch).unwrap_err();
        assert_eq!(
            (error.code, error.reason.as_str(), error.message.as_str()),
            (422, "Invalid", "the server rejected our request due to an error in our request"),
        );
    }
    assert_eq!(patched(PatchType::Json, &server, &json!({"op": "add"})).unwrap_err().code, 400);
}

#[test]
fn json_patch_supports_kubernetes_extensions_to_the_rfc() {
    let server = json!({"data": {"a": "1"}, "list": [1, 2, 3]});
    let patch = |operation: Value| {
        apply_untyped(PatchType::Json, &server, json!([operation]).to_string().as_bytes())
    };
    for (operation, path, expected) in [
        (json!({"op": "replace", "path": "/data/new", "value": "x"}), "/data/new", json!("x")),
        (json!({"op": "copy", "from": "/data/none", "path": "/data/b"}), "/data/b", json!(null)),
        (json!({"op": "replace", "path": "/list/-1", "value": 4}), "/list", json!([1, 2, 4])),
        (json!({"op": "add", "path": "/list/-1", "value": 4}), "/list", json!([1, 2, 3, 4])),
        (json!({"op": "add", "path": "/list/0", "value": 0}), "/list", json!([0, 1, 2, 3])),
        (json!({"op": "remove", "path": "/list/-3"}), "/list", json!([2, 3])),
        (
            json!({"op": "move", "from": "/data/a", "path": "/list/-"}),
            "/list",
            json!([1, 2, 3, "1"]),
        ),
        (json!({"op": "test", "path": "/data/none", "value": null}), "/data/a", json!("1")),
    ] {
        assert_eq!(patch(operation.clone()).unwrap().pointer(path), Some(&expected), "{operation}");
    }
    for operation in [
        json!({"op": "replace", "path": "/none/new", "value": "x"}),
        json!({"op": "test", "path": "/none/new", "value": null}),
        json!({"op": "test", "path": "/data/a", "value": null}),
        json!({"op": "remove", "path": "/data/none"}),
        json!({"op": "move", "from": "/data/none", "path": "/data/b"}),
        json!({"op": "replace", "path": "/list/3", "value": 4}),
        json!({"op": "remove", "path": "/list/-4"}),
        json!({"op": "add", "path": "/data/a/b", "value": 4}),
        json!({"op": "replace", "path": "", "value": 4}),
    ] {
        assert_eq!(patch(operation.clone()).unwrap_err().code, 422, "{operation}");
    }
}

#[test]
fn json_patch_accepts_null_body_and_missing_value() {
    let node = json!({"spec": {"unschedulable": true}});
    let patch = |body: &str| json::json_patch(&node, body.as_bytes());
    assert_eq!(patch("null").unwrap(), node);
    let unset = patch(r#"[{"op": "replace", "path": "/spec/unschedulable"}]"#).unwrap();
    assert_eq!(unset, json!({"spec": {"unschedulable": null}}));
    for (body, expected_message) in
        [("[1]", "number into Go value of type "), ("\"x\"", "string into Go value of type []")]
    {
        let error = Status::from(patch(body).unwrap_err());
        assert_eq!(
            error.message,
            format!(
                "error decoding patch: json: cannot unmarshal \
                 {expected_message}handlers.jsonPatchOp"
            ),
            "{body}"
        );
    }
}

#[test]
fn json_patch_exceeding_max_depth_is_rejected() {
    let chain =
        |levels: usize| -> Value { (0..levels).fold(json!(1), |inner, _| json!({ "a": inner })) };
    let patch = |operations: Value| {
        apply_untyped(PatchType::Json, &json!({"data": {}}), operations.to_string().as_bytes())
    };
    // Copying a value into its own deepest leaf doubles the depth. A dozen copies would overflow
    // the stack.
    let mut operations = vec![json!({"op": "add", "path": "/x", "value": chain(100)})];
    for times in 0..12 {
        operations.push(
            json!({"op": "copy", "from": "/x", "path": format!("/x{}", "/a".repeat(100 << times))}),
        );
    }
    assert_eq!(patch(operations.into()).unwrap_err().code, 422);

    let at = |levels: usize, operation: &str| {
        let path = format!("/data{}", "/a".repeat(100));
        patch(json!([
            {"op": "add", "path": "/data", "value": chain(100)},
            {"op": operation, "path": path, "value": chain(levels)},
        ]))
    };
    for operation in ["add", "replace"] {
        let deepest = at(26, operation).unwrap().to_string();
        assert!(serde_json::from_str::<Value>(&deepest).is_ok(), "{operation}");
        assert_eq!(at(27, operation).unwrap_err().code, 422, "{operation}");
    }
}

#[test]
fn undecodable_result_is_rejected_with_kubernetes_message() {
    for (patch_type, patch, message) in [
        (
            PatchType::Strategic,
            json!({"spec": {"foo": [1, null, {"b": true, "a": "x"}]}}),
            " \"\" is invalid: patch: Invalid value: \"map[spec:map[foo:[1 <nil> map[a:x \
             b:true]]]]\": strict decoding error: unknown field \"spec.foo\"",
        ),
        (
            PatchType::Strategic,
            json!({"spec": {"nodeName": 5}}),
            " \"\" is invalid: patch: Invalid value: \"map[spec:map[nodeName:5]]\": cannot \
             convert int64 to string",
        ),
        (
            PatchType::Merge,
            json!({"spec": {"nodeName": 5}}),
            " \"\" is invalid: patch: Invalid value: \"{\\\"apiVersion\\\":\\\"v1\\\",\
             \\\"kind\\\":\\\"Pod\\\",\\\"spec\\\":{\\\"containers\\\":[],\\\"nodeName\\\":5}}\": \
             json: cannot unmarshal number into Go struct field PodSpec.spec.nodeName of type \
             string",
        ),
    ] {
        let error = patched(patch_type, &pod(json!([])), &patch).unwrap_err();
        assert_eq!((error.code, error.reason.as_str()), (422, "Invalid"));
        assert_eq!(error.message, message);
    }
}

#[test]
fn malformed_patches_are_rejected() {
    for (patch, code, message) in [
        (
            json!({"spec": {"containers": [{"image": "x"}]}}),
            500,
            "map: map[image:x] does not contain declared merge key: name",
        ),
        (
            json!({"spec": {"$patch": "fly"}}),
            500,
            "unknown patch type: fly in map: map[$patch:fly]",
        ),
        (
            json!({
                "spec": {
                    "$setElementOrder/containers": [{"name": "b"}],
                    "containers": [{"name": "a"}],
                },
            }),
            500,
            "The order in patch list:\n\
             [map[name:a]]\n doesn't match $setElementOrder list:\n\
             [map[name:b]]\n",
        ),
        (
            json!([]),
            400,
            "json: cannot unmarshal array into Go value of type map[string]interface {}",
        ),
    ] {
        let error = patched(PatchType::Strategic, &pod(named("a")), &patch).unwrap_err();
        assert_eq!((error.code, error.message.as_str()), (code, message), "{patch}");
    }
}

fn container_list() -> impl Strategy<Value = Vec<Value>> {
    let item = ("[a-f]", "[0-9]", proptest::option::of("[xy]"));
    proptest::collection::vec(item, 0..5).prop_map(|items| {
        let mut list: Vec<Value> = Vec::new();
        for (name, image, term) in items {
            if list.iter().all(|other| other["name"] != json!(name)) {
                let mut item = json!({"name": name, "image": image});
                if let Some(term) = term {
                    item["workingDir"] = term.into();
                }
                list.push(item);
            }
        }
        list
    })
}

proptest! {
    #[test]
    fn strategic_patches_are_idempotent(server in container_list(), patch in container_list()) {
        let patch = json!({"spec": {"containers": patch}});
        let once = strategic_merge(pod(server.into()), patch.clone(), type_of("Pod")).unwrap();
        let twice = strategic_merge(once.clone(), patch, type_of("Pod")).unwrap();
        prop_assert_eq!(once, twice);
    }

    /// A kubectl-style patch (changed items, deletions and element order) produces exactly the
    /// target list.
    #[test]
    fn diff_with_element_order_produces_the_target_list(server in container_list(), target in container_list()) {
        let mut items: Vec<Value> = target.clone();
        for old in &server {
            match target.iter().position(|item| item["name"] == old["name"]) {
                None => items.push(json!({"$patch": "delete", "name": old["name"]})),
                Some(index) if target[index].get("workingDir").is_none() => items[index]["workingDir"] = Value::Null,
                Some(_) => {}
            }
        }
        let order: Vec<Value> = target.iter().map(|item| json!({"name": item["name"]})).collect();
        let patch = json!({"spec": {"$setElementOrder/containers": order, "containers": items}});
        prop_assume!(!server.is_empty() || !target.is_empty());
        let merged = strategic_merge(pod(server.into()), patch, type_of("Pod")).unwrap();
        prop_assert_eq!(&merged["spec"]["containers"], &Value::from(target));
    }

    /// A strategic merge patch that sets only scalars and maps is equivalent to a JSON merge patch.
    #[test]
    fn strategic_patch_without_lists_equals_json_merge_patch(a in "[a-z]{0,3}", b in proptest::option::of("[a-z]{0,3}")) {
        let server = json!({"kind": "Pod", "metadata": {"labels": {"a": "1", "b": "1"}}});
        let patch = json!({"metadata": {"labels": {"a": a, "b": b}, "name": "n"}});
        prop_assert_eq!(
            patched(PatchType::Strategic, &server, &patch).unwrap(),
            patched(PatchType::Merge, &server, &patch).unwrap(),
        );
    }
}

#[test]
fn patch_cannot_change_kind_or_api_version() {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    for (patch_type, patch, expected) in [
        (PatchType::Strategic, json!({"kind": "Pod", "apiVersion": null}), Ok(())),
        (PatchType::Merge, json!({"kind": null}), Ok(())),
        (
            PatchType::Merge,
            json!({"kind": "Pod"}),
            Err("converting (v1.Pod) to (core.ConfigMap): unknown conversion"),
        ),
        (
            PatchType::Merge,
            json!({"kind": "Zz"}),
            Err("no kind \"Zz\" is registered for version \"v1\" in scheme"),
        ),
        (
            PatchType::Merge,
            json!({"kind": 5}),
            Err("cannot unmarshal number into Go struct field .kind of type string"),
        ),
        (
            PatchType::Merge,
            json!({"apiVersion": null}),
            Err("the name of the object (a based on URL) was undeterminable"),
        ),
        (
            PatchType::Json,
            json!([{"op": "replace", "path": "/kind", "value": "Secret"}]),
            Err("(v1.Secret) to (core.ConfigMap)"),
        ),
    ] {
        let found = patched(patch_type, &map, &patch);
        match (found, expected) {
            (Ok(found), Ok(())) => assert_eq!(found, map, "{patch}"),
            (Err(status), Err(expected)) => {
                assert!(status.message.contains(expected), "{}", status.message);
            }
            (found, expected) => panic!("{patch}: {found:?}, not {expected:?}"),
        }
    }
}

#[test]
fn json_patch_repeatedly_shifting_a_long_list_is_rejected() {
    let object = json!({"kind": "Pod", "x": vec![0; 500_000]});
    let patch =
        |path: &str| Value::from(vec![json!({"op": "add", "path": path, "value": 0}); 9_900]);
    assert_eq!(
        apply_untyped(PatchType::Json, &object, patch("/x/0").to_string().as_bytes())
            .unwrap_err()
            .code,
        413
    );
    let patched =
        apply_untyped(PatchType::Json, &object, patch("/x/-").to_string().as_bytes()).unwrap();
    assert_eq!(patched["x"].as_array().unwrap().len(), 509_900);
}

#[test]
fn json_patch_repeatedly_moving_a_large_value_is_rejected() {
    let object = json!({"kind": "Pod", "x": vec![0; 500_000]});
    let moves = [("/x", "/y"), ("/y", "/x")]
        .map(|(from, path)| json!({"op": "move", "from": from, "path": path}));
    let patch: Value = moves.iter().cycle().take(300).cloned().collect();
    assert_eq!(
        apply_untyped(PatchType::Json, &object, patch.to_string().as_bytes())
            .err()
            .map(|status| status.code),
        Some(413)
    );
}

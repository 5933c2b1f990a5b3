//! Tests of the whole CRD lifecycle, through the handlers of an API server with an in-memory store.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use http::{Method, StatusCode};
use kontiki_api::{registry, resources::CUSTOM_RESOURCE_DEFINITIONS};
use serde_json::{Value, json};

use crate::{
    auth::UserInfo,
    service::Handle,
    testing::{call, eventually, send, server},
};

mod changes;
mod conversion;
mod deletion;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const FOOS: &str = "/apis/example.com/v1/namespaces/default/foos";

async fn request_as_admin(
    handle: &Handle,
    method: Method,
    path: &str,
    body: Value,
) -> (u16, Value) {
    let user = UserInfo::authenticated("admin", ["system:masters"]);
    let (code, body) = call(handle, &user, method, path, &body).await;
    (StatusCode::as_u16(&code), body)
}

fn foo_crd() -> Value {
    let spec = json!({
        "type": "object",
        "required": ["size"],
        "properties": {
            "size": {
                "type": "integer",
                "maximum": 5,
                "x-kubernetes-validations": [{
                    "rule": "self >= oldSelf",
                    "message": "may only grow",
                }],
            },
            "finalizers": {"type": "array", "items": {"type": "string"}},
            "color": {"type": "string", "default": "red"},
        },
    });
    let schema = json!({
        "openAPIV3Schema": {
            "type": "object",
            "properties": {
                "spec": spec,
                "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            },
        },
    });
    let version = |name: &str, storage: bool| {
        json!({
            "name": name,
            "served": true,
            "storage": storage,
            "schema": schema,
            "subresources": {
                "status": {},
                "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"},
            },
            "selectableFields": [{"jsonPath": ".spec.color"}],
            "additionalPrinterColumns": [{
                "name": "Size",
                "type": "integer",
                "jsonPath": ".spec.size",
            }],
        })
    };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "foos.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "foos", "kind": "Foo", "shortNames": ["fo"]},
            "versions": [version("v1", true), version("v1beta1", false)],
        },
    })
}

/// Waits until the CRD satisfies `predicate`, checking at every revision.
async fn wait_for_crd(handle: &Handle, predicate: impl Fn(Option<&Value>) -> bool) {
    let storage = &handle.server().storage;
    let resource = registry::find_by_key(&CUSTOM_RESOURCE_DEFINITIONS).unwrap();
    let mut revision = storage.caches.revision();
    let wait = async {
        loop {
            let found = storage
                .get_cached(resource, "", "foos.example.com")
                .ok()
                .map(|object| object.encoded.value());
            if predicate(found.as_ref()) {
                return;
            }
            revision.changed().await.unwrap();
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), wait).await.unwrap();
}

async fn server_with_crd() -> Handle {
    let handle = server().await;
    let (code, body) = request_as_admin(&handle, Method::POST, CRDS, foo_crd()).await;
    assert_eq!(code, 201, "{body}");
    wait_for_crd(&handle, |found| {
        found.is_some_and(|found| kontiki_api::custom::crd::has_condition(found, "Established"))
    })
    .await;
    handle
}

fn foo(spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": {"name": "a"}, "spec": spec})
}

#[tokio::test]
async fn custom_objects_are_pruned_defaulted_and_validated() {
    let handle = server_with_crd().await;
    let (code, body) =
        request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1, "unknown": 1}))).await;
    assert_eq!(code, 201, "{body}");
    assert_eq!(body["spec"], json!({"size": 1, "color": "red"}), "pruned and defaulted");
    assert_eq!(body["metadata"]["generation"], 1);
    let named = |spec: Value| {
        json!({
            "apiVersion": "example.com/v1",
            "kind": "Foo",
            "metadata": {"name": "b"},
            "spec": spec,
        })
    };
    let (code, body) =
        request_as_admin(&handle, Method::POST, FOOS, named(json!({"size": 9}))).await;
    assert_eq!(code, 422);
    assert_eq!(
        body["message"],
        "Foo.example.com \"b\" is invalid: spec.size: Invalid value: 9: spec.size in body should \
         be less than or equal to 5"
    );
    let (code, body) = request_as_admin(&handle, Method::POST, FOOS, named(json!({}))).await;
    assert_eq!(
        (code, &body["details"]["causes"][0]["message"]),
        (422, &json!("Required value")),
        "{body}"
    );
}

#[tokio::test]
async fn nulls_are_dropped_on_create_and_rejected_on_apply() {
    let handle = server_with_crd().await;
    let spec = |field: &str| json!({"size": 1, (field): null});
    let (code, sent) = request_as_admin(&handle, Method::POST, FOOS, foo(spec("finalizers"))).await;
    assert_eq!((code, &sent["spec"]), (201, &json!({"size": 1, "color": "red"})));
    let apply = async |field: &str| {
        let headers = [("content-type", "application/apply-patch+yaml")];
        let path = format!("{FOOS}/a?fieldManager=me&force=true");
        send(&handle, Method::PATCH, &path, &headers, foo(spec(field)).to_string()).await.json()
    };
    assert_eq!(apply("color").await["spec"]["color"], "red");
    let rejected = apply("finalizers").await["message"].as_str().unwrap().to_owned();
    let message = "spec.finalizers: Invalid value: \"null\": spec.finalizers in body must be of \
                   type array: \"null\"";
    assert!(rejected.contains(message), "{rejected}");
}

#[tokio::test]
async fn update_requires_resource_version() {
    let handle = server_with_crd().await;
    let (_, created) = request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    for subresource in ["", "/status"] {
        let (code, body) = request_as_admin(
            &handle,
            Method::PUT,
            &format!("{FOOS}/a{subresource}"),
            foo(json!({"size": 2})),
        )
        .await;
        assert_eq!(
            (code, &body["message"]),
            (
                422,
                &json!(
                    "foos.example.com \"a\" is invalid: metadata.resourceVersion: Invalid value: \
                     0: must be specified for an update"
                )
            )
        );
    }
    assert_eq!(request_as_admin(&handle, Method::PUT, &format!("{FOOS}/a"), created).await.0, 200);
}

#[tokio::test]
async fn unsupported_subresources_and_verbs_are_rejected() {
    let handle = server_with_crd().await;
    for (method, subresource, expected) in [
        (Method::GET, "log", (404, "foos.example.com \"a\" not found")),
        (
            Method::DELETE,
            "status",
            (405, "delete is not supported on resources of kind \"foos.example.com\""),
        ),
    ] {
        let (code, body) =
            request_as_admin(&handle, method, &format!("{FOOS}/a/{subresource}"), Value::Null)
                .await;
        assert_eq!((code, body["message"].as_str().unwrap()), expected);
    }
}

#[tokio::test]
async fn custom_resources_support_protobuf_only_for_metadata() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let protobuf = "application/vnd.kubernetes.protobuf";
    for (accept, code) in [
        (protobuf.to_owned(), 406),
        (format!("{protobuf},application/json"), 200),
        (format!("{protobuf};as=PartialObjectMetadata;g=meta.k8s.io;v=v1"), 200),
    ] {
        let response =
            send(&handle, Method::GET, &format!("{FOOS}/a"), &[("accept", &accept)], String::new())
                .await;
        assert_eq!(response.code, code, "{accept}");
    }
}

#[tokio::test]
async fn warnings_are_deduplicated_with_deprecation_first() {
    let handle = server_with_crd().await;
    let mut changed =
        request_as_admin(&handle, Method::GET, &format!("{CRDS}/foos.example.com"), Value::Null)
            .await
            .1;
    changed["spec"]["versions"][0]["deprecated"] = json!(true);
    assert_eq!(
        request_as_admin(&handle, Method::PUT, &format!("{CRDS}/foos.example.com"), changed)
            .await
            .0,
        200
    );
    let is_deprecated = async || {
        send(&handle, Method::GET, FOOS, &[], String::new())
            .await
            .headers
            .contains_key("warning")
            .then_some(())
    };
    eventually(is_deprecated).await;
    let mut object = foo(json!({"size": 1, "unknown": 1}));
    object["metadata"]["finalizers"] = json!(["mine", "mine"]);
    let response = send(
        &handle,
        Method::POST,
        FOOS,
        &[("content-type", "application/json")],
        object.to_string(),
    )
    .await;
    let warnings: Vec<&str> =
        response.headers.get_all("warning").iter().map(|value| value.to_str().unwrap()).collect();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    assert!(
        warnings[0].contains("is deprecated") && warnings[1].contains("unknown field"),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn finalizers_of_custom_resources_need_no_domain() {
    let handle = server_with_crd().await;
    let mut object = foo(json!({"size": 1}));
    object["metadata"]["finalizers"] = json!(["mine"]);
    let (code, body) = request_as_admin(&handle, Method::POST, FOOS, object).await;
    assert_eq!((code, &body["metadata"]["finalizers"]), (201, &json!(["mine"])), "{body}");
    let (code, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{FOOS}/a"),
        json!({"metadata": {"finalizers": ["other"]}}),
    )
    .await;
    assert_eq!((code, &body["metadata"]["finalizers"]), (200, &json!(["other"])), "{body}");
    let service_account = json!({"metadata": {"name": "a", "finalizers": ["mine"]}});
    let (code, body) = request_as_admin(
        &handle,
        Method::POST,
        "/api/v1/namespaces/default/serviceaccounts",
        service_account,
    )
    .await;
    assert_eq!(code, 422, "{body}");
}

#[tokio::test]
async fn patch_cannot_change_kind_api_version_or_name() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    for (patch, expected) in [
        (
            json!({"kind": "Bar"}),
            "Bar.example.com \"a\" is invalid: kind: Invalid value: \"Bar\": must be Foo",
        ),
        (
            json!({"apiVersion": "example.com/v2"}),
            "apiVersion: Invalid value: \"example.com/v2\": must be example.com/v1",
        ),
        (json!({"kind": null}), "Object 'Kind' is missing in "),
        (
            json!({"metadata": {"name": null}}),
            "the name of the object (a based on URL) was undeterminable: name must be provided",
        ),
    ] {
        let (code, body) =
            request_as_admin(&handle, Method::PATCH, &format!("{FOOS}/a"), patch).await;
        assert!(
            (400..423).contains(&code) && body["message"].as_str().unwrap().contains(expected),
            "{code} {body}"
        );
    }
    let (_, body) = request_as_admin(&handle, Method::GET, &format!("{FOOS}/a"), Value::Null).await;
    assert_eq!((&body["kind"], &body["metadata"]["generation"]), (&json!("Foo"), &json!(1)));
}

#[tokio::test]
async fn crd_serves_versions_subresources_selectors_and_discovery() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let beta = "/apis/example.com/v1beta1/namespaces/default/foos";
    let (_, body) = request_as_admin(&handle, Method::GET, &format!("{beta}/a"), Value::Null).await;
    assert_eq!(
        (&body["apiVersion"], &body["spec"]["size"]),
        (&json!("example.com/v1beta1"), &json!(1))
    );
    let (code, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{beta}/a"),
        json!({"spec": {"size": 3}}),
    )
    .await;
    assert_eq!((code, &body["metadata"]["generation"]), (200, &json!(2)), "{body}");
    let (code, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{FOOS}/a"),
        json!({"spec": {"size": 2}}),
    )
    .await;
    assert_eq!(
        (code, body["message"].as_str().unwrap().ends_with("may only grow")),
        (422, true),
        "{body}"
    );
    let (_, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{FOOS}/a/status"),
        json!({"status": {"size": 3}, "spec": {"size": 5}}),
    )
    .await;
    assert_eq!((&body["status"]["size"], &body["spec"]["size"]), (&json!(3), &json!(3)), "{body}");
    let other = json!({"metadata": {"name": "b"}, "spec": {"replicas": 4}});
    let (code, body) =
        request_as_admin(&handle, Method::PUT, &format!("{FOOS}/a/scale"), other).await;
    assert_eq!(
        (code, &body["message"]),
        (400, &json!("the name of the object (b) does not match the name on the URL (a)"))
    );
    let (_, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{FOOS}/a/scale"),
        json!({"spec": {"replicas": 4}}),
    )
    .await;
    assert_eq!(
        (&body["spec"]["replicas"], &body["status"]["replicas"]),
        (&json!(4), &json!(3)),
        "{body}"
    );
    for (selector, count) in [("spec.color%3Dred", 1), ("spec.color%3Dblue", 0)] {
        let (_, body) = request_as_admin(
            &handle,
            Method::GET,
            &format!("{FOOS}?fieldSelector={selector}"),
            Value::Null,
        )
        .await;
        assert_eq!(body["items"].as_array().unwrap().len(), count, "{body}");
    }
    let (_, body) = request_as_admin(&handle, Method::GET, "/apis/example.com", Value::Null).await;
    assert_eq!(body["preferredVersion"]["version"], "v1");
    let (_, body) =
        request_as_admin(&handle, Method::GET, "/apis/example.com/v1", Value::Null).await;
    assert_eq!(
        (&body["resources"][0]["shortNames"], &body["resources"][1]["name"]),
        (&json!(["fo"]), &json!("foos/status"))
    );
    let (_, body) =
        request_as_admin(&handle, Method::GET, "/openapi/v3/apis/example.com/v1", Value::Null)
            .await;
    assert_eq!(
        body["components"]["schemas"]["com.example.v1.Foo"]["properties"]["spec"]["properties"]["color"]
            ["default"],
        "red"
    );
    let (_, body) = request_as_admin(&handle, Method::GET, "/openapi/v2", Value::Null).await;
    assert!(body["definitions"]["com.example.v1beta1.Foo"]["properties"]["metadata"].is_object());
    let selectable =
        &body["definitions"]["com.example.v1.FooList"]["x-kubernetes-selectable-fields"];
    assert_eq!(*selectable, json!([{"fieldPath": "spec.color"}]));
}

#[tokio::test]
async fn scale_update_is_validated_against_schema() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 3}))).await;
    for (replicas, message) in [(100, "should be less than or equal to 5"), (2, "may only grow")] {
        let (code, body) = request_as_admin(
            &handle,
            Method::PATCH,
            &format!("{FOOS}/a/scale"),
            json!({"spec": {"replicas": replicas}}),
        )
        .await;
        assert!(
            code == 422 && body["message"].as_str().unwrap().contains(message),
            "{code} {body}"
        );
    }
    let (_, body) =
        request_as_admin(&handle, Method::GET, &format!("{FOOS}/a/scale"), Value::Null).await;
    assert_eq!(body["spec"]["replicas"], 3, "{body}");

    let without_spec =
        json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": {"name": "b"}});
    assert_eq!(request_as_admin(&handle, Method::POST, FOOS, without_spec).await.0, 201);
    let (code, body) =
        request_as_admin(&handle, Method::GET, &format!("{FOOS}/b/scale"), Value::Null).await;
    let message = "Internal error occurred: the spec replicas field \".spec.size\" does not exist";
    assert_eq!((code, &body["message"]), (500, &json!(message)));
    let (code, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{FOOS}/b/scale"),
        json!({"spec": {"replicas": 1}}),
    )
    .await;
    assert_eq!((code, &body["spec"]["replicas"]), (200, &json!(1)), "{body}");
}

#[tokio::test]
async fn crd_status_is_managed_by_kube_apiserver() {
    let handle = server_with_crd().await;
    let (_, body) =
        request_as_admin(&handle, Method::GET, &format!("{CRDS}/foos.example.com"), Value::Null)
            .await;
    let managed_fields = body["metadata"]["managedFields"].as_array().unwrap();
    let entry = managed_fields.iter().find(|entry| entry["subresource"] == "status").unwrap();
    assert_eq!(
        (&entry["manager"], &entry["operation"]),
        (&json!("kube-apiserver"), &json!("Update"))
    );
    let condition_fields = json!({
        ".": {},
        "f:lastTransitionTime": {},
        "f:message": {},
        "f:reason": {},
        "f:status": {},
        "f:type": {},
    });
    let names = json!({
        "f:kind": {},
        "f:listKind": {},
        "f:plural": {},
        "f:shortNames": {},
        "f:singular": {},
    });
    let conditions = json!({
        "k:{\"type\":\"Established\"}": condition_fields,
        "k:{\"type\":\"NamesAccepted\"}": condition_fields,
    });
    assert_eq!(
        entry["fieldsV1"],
        json!({"f:status": {"f:acceptedNames": names, "f:conditions": conditions}})
    );
}

#[tokio::test]
async fn cel_compilation_and_evaluation_durations_are_recorded() {
    let handle = server_with_crd().await;
    let sample_count = async |metric: &str| -> u64 {
        let metrics = send(&handle, Method::GET, "/metrics", &[], "").await;
        let name = format!("apiserver_cel_{metric}_duration_seconds_count ");
        String::from_utf8(metrics.body.to_vec())
            .unwrap()
            .lines()
            .find_map(|line| line.strip_prefix(&name)?.parse().ok())
            .unwrap()
    };
    // The metrics are process-wide, so other tests increase them too.
    let before = (sample_count("compilation").await, sample_count("evaluation").await);
    assert_eq!(request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await.0, 201);
    assert!(sample_count("compilation").await > before.0, "rules are compiled on first use");
    assert!(sample_count("evaluation").await > before.1);
}

#[tokio::test]
async fn conflicting_name_is_accepted_after_its_holder_is_deleted() {
    let handle = server().await;
    let named = |plural: &str, kind: &str| {
        let mut definition = foo_crd();
        definition["metadata"]["name"] = json!(format!("{plural}.example.com"));
        definition["spec"]["names"] = json!({"plural": plural, "kind": kind, "shortNames": ["fo"]});
        definition
    };
    let accepted = async || {
        let (_, list) = request_as_admin(&handle, Method::GET, CRDS, Value::Null).await;
        let crds = list["items"].as_array().unwrap().clone();
        // A CRD has conditions once the controller has synced it.
        let is_synced = crds
            .iter()
            .all(|crd| crd["status"]["conditions"].as_array().is_some_and(|list| !list.is_empty()));
        let has_names =
            |crd: &&Value| kontiki_api::custom::crd::has_condition(crd, "NamesAccepted");
        let names = crds
            .iter()
            .filter(has_names)
            .map(|crd| crd["metadata"]["name"].as_str().unwrap().to_owned());
        is_synced.then(|| names.collect::<Vec<_>>())
    };
    for (plural, kind) in [("foos", "Foo"), ("fools", "Fool")] {
        assert_eq!(request_as_admin(&handle, Method::POST, CRDS, named(plural, kind)).await.0, 201);
    }
    let first = eventually(async || accepted().await.filter(|names| !names.is_empty())).await;
    assert_eq!(first.len(), 1, "{first:?}");
    request_as_admin(&handle, Method::DELETE, &format!("{CRDS}/{}", first[0]), Value::Null).await;
    let second =
        eventually(async || accepted().await.filter(|names| names.len() == 1 && *names != first))
            .await;
    assert_ne!(first, second);
}

#[tokio::test]
async fn object_too_deeply_nested_to_decode_is_rejected() {
    let handle = server_with_crd().await;
    assert_eq!(request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await.0, 201);
    // The patch is within the nesting limit, but the resulting `managedFields` would exceed it.
    for (levels, code) in [(124, StatusCode::BAD_REQUEST), (20, StatusCode::OK)] {
        let patch = json!({"status": (0..levels).fold(json!(1), |inner, _| json!({ "a": inner }))})
            .to_string();
        let media = [("content-type", "application/merge-patch+json")];
        assert_eq!(
            send(&handle, Method::PATCH, &format!("{FOOS}/a/status"), &media, patch).await.code,
            code,
            "{levels}"
        );
    }
}

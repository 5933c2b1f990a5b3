//! Tests of how a CRD update affects clients of its objects, and of the requests that are rejected.

use std::sync::Arc;

use http::Request;
use http_body_util::BodyExt;

use super::*;

const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/foos.example.com";

#[tokio::test]
async fn watch_ends_when_crd_spec_changes() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let request = Request::get(format!("{FOOS}?watch=true")).body(Bytes::new()).unwrap();
    let mut watch = handle.call(UserInfo::apiserver(), request).await.into_body();
    assert!(watch.frame().await.is_some());
    assert_eq!(
        request_as_admin(&handle, Method::PATCH, CRD, json!({"metadata": {"labels": {"a": "b"}}}))
            .await
            .0,
        200
    );
    assert_eq!(
        request_as_admin(
            &handle,
            Method::PATCH,
            &format!("{FOOS}/a"),
            json!({"spec": {"size": 2}})
        )
        .await
        .0,
        200
    );
    assert!(watch.frame().await.is_some(), "a change to the CRD's labels does not end the watch");
    let versions = [foo_crd()["spec"]["versions"][0].clone()];
    assert_eq!(
        request_as_admin(&handle, Method::PATCH, CRD, json!({"spec": {"versions": versions}}))
            .await
            .0,
        200
    );
    let ended = tokio::time::timeout(std::time::Duration::from_secs(20), watch.collect()).await;
    assert!(ended.unwrap().unwrap().to_bytes().is_empty());
}

#[tokio::test]
async fn namespaced_objects_are_not_addressable_without_namespace() {
    let handle = server_with_crd().await;
    let collection = "/apis/example.com/v1/foos";
    assert_eq!(request_as_admin(&handle, Method::GET, collection, Value::Null).await.0, 200);
    for (method, path) in [
        (Method::POST, collection.to_owned()),
        (Method::DELETE, collection.to_owned()),
        (Method::GET, format!("{collection}/a")),
    ] {
        assert_eq!(
            request_as_admin(&handle, method.clone(), &path, foo(json!({"size": 1}))).await.0,
            404,
            "{method} {path}"
        );
    }
}

#[tokio::test]
async fn strategic_merge_patch_is_rejected_for_objects_and_scale() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let accepted =
        "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml";
    for (subresource, kind) in [
        ("", "strategic-merge-patch+json"),
        ("/scale", "strategic-merge-patch+json"),
        ("/scale", "unheard-of"),
    ] {
        let headers = [("content-type", &*format!("application/{kind}"))];
        let response =
            send(&handle, Method::PATCH, &format!("{FOOS}/a{subresource}"), &headers, "{}").await;
        assert_eq!(response.code, 415);
        assert!(
            response.json()["message"].as_str().unwrap().ends_with(accepted),
            "{subresource} {kind}"
        );
    }
}

#[tokio::test]
async fn cached_objects_reflect_updated_crd_defaults() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let paths = [FOOS.to_owned(), FOOS.replace("v1", "v1beta1")];
    let assert_specs = async |spec: Value| {
        for path in paths.iter().chain(&paths) {
            let object = format!("{path}/a");
            let list = request_as_admin(&handle, Method::GET, path, Value::Null).await.1;
            let object = request_as_admin(&handle, Method::GET, &object, Value::Null).await.1;
            assert_eq!((&object["spec"], &list["items"][0]), (&spec, &object), "{path}");
            assert!(
                path.contains(&format!("{}/", object["apiVersion"].as_str().unwrap())),
                "{path}"
            );
        }
    };
    assert_specs(json!({"size": 1, "color": "red"})).await;
    let mut changed = foo_crd()["spec"].take();
    for version in changed["versions"].as_array_mut().unwrap() {
        let fields = &mut version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
        fields["shape"] = json!({"type": "string", "default": "round"});
    }
    assert_eq!(
        request_as_admin(&handle, Method::PATCH, CRD, json!({ "spec": changed })).await.0,
        200
    );
    handle.server().storage.catch_up().await.unwrap();
    let test = json!([{"op": "test", "path": "/spec/shape", "value": "round"}]).to_string();
    let patch = [("content-type", "application/json-patch+json")];
    assert_eq!(
        send(&handle, Method::PATCH, &format!("{FOOS}/a?dryRun=All"), &patch, test).await.code,
        200
    );
    assert_specs(json!({"size": 1, "color": "red", "shape": "round"})).await;
}

#[tokio::test]
async fn conversion_is_cached_per_object_and_version() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let server = handle.server();
    for version in ["v1", "v1beta1"] {
        let resource = server.find("example.com", version, "foos").await.unwrap();
        let read = async || server.storage.get(resource, "default", "a").await.unwrap();
        let first = read().await;
        let stored = server.storage.get_cached(resource, "default", "a").unwrap();
        let cached = stored.cached_conversion(&resource.strategy.custom().unwrap()).unwrap();
        assert!(Arc::ptr_eq(&first, &cached) && Arc::ptr_eq(&first, &read().await), "{version}");
        assert_eq!(
            Arc::ptr_eq(&first, &stored),
            version == "v1",
            "the storage version is served without copying the object"
        );
    }
}

#[tokio::test]
async fn tables_reflect_object_and_column_updates() {
    let handle = server_with_crd().await;
    let mut columns = foo_crd()["spec"].take();
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let cells = async || {
        let table = send(
            &handle,
            Method::GET,
            FOOS,
            &[("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")],
            "",
        )
        .await;
        table.json()["rows"][0]["cells"].take()
    };
    assert_eq!(cells().await, json!(["a", 1]));
    request_as_admin(&handle, Method::PATCH, &format!("{FOOS}/a"), json!({"spec": {"size": 2}}))
        .await;
    assert_eq!(cells().await, json!(["a", 2]));
    columns["versions"][0]["additionalPrinterColumns"] =
        json!([{"name": "Color", "type": "string", "jsonPath": ".spec.color"}]);
    assert_eq!(
        request_as_admin(&handle, Method::PATCH, CRD, json!({ "spec": columns })).await.0,
        200
    );
    assert_eq!(cells().await, json!(["a", "red"]));
}

#[tokio::test]
async fn stale_cleanup_keeps_objects_of_recreated_crd() {
    let handle = server_with_crd().await;
    let mut earlier = request_as_admin(&handle, Method::GET, CRD, Value::Null).await.1;
    earlier["metadata"]["uid"] = json!("earlier");
    earlier["metadata"]["deletionTimestamp"] = json!("2020-01-01T00:00:00Z");
    earlier["metadata"]["finalizers"] = json!([kontiki_api::custom::crd::CLEANUP_FINALIZER]);
    assert_eq!(request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await.0, 201);
    let crd_resource = registry::find_by_key(&CUSTOM_RESOURCE_DEFINITIONS).unwrap();
    let finished = crate::custom::controller::finalize(&handle, crd_resource, &earlier).await;
    assert_eq!(
        request_as_admin(&handle, Method::GET, &format!("{FOOS}/a"), Value::Null).await.0,
        200
    );
    assert_eq!(finished.unwrap_err().code, 404);
}

#[tokio::test]
async fn watchers_receive_delete_events_on_crd_deletion() {
    let handle = server_with_crd().await;
    let created = request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await.1;
    let path = format!(
        "{FOOS}?watch=true&resourceVersion={}",
        created["metadata"]["resourceVersion"].as_str().unwrap()
    );
    let mut watches = Vec::new();
    for _ in 0..16 {
        let request = Request::get(path.as_str()).body(Bytes::new()).unwrap();
        watches.push(handle.call(UserInfo::apiserver(), request).await.into_body());
    }
    request_as_admin(&handle, Method::DELETE, CRD, Value::Null).await;
    wait_for_crd(&handle, |found| found.is_none()).await;
    for mut watch in watches {
        let chunk = watch.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(chunk.starts_with(br#"{"type":"DELETED""#), "{chunk:?}");
    }
}

#[tokio::test]
async fn crd_replaced_with_namespaced_scope_serves_namespaced_objects() {
    let handle = server().await;
    let mut first = foo_crd();
    first["spec"]["scope"] = json!("Cluster");
    assert_eq!(request_as_admin(&handle, Method::POST, CRDS, first).await.0, 201);
    wait_for_crd(&handle, |found| {
        found.is_some_and(|found| kontiki_api::custom::crd::has_condition(found, "Established"))
    })
    .await;
    let mut second = request_as_admin(&handle, Method::GET, CRD, Value::Null).await.1;
    second["metadata"]["uid"] = json!("second");
    second["spec"]["scope"] = json!("Namespaced");
    let key = crate::storage::keys::object(
        registry::find_by_key(&CUSTOM_RESOURCE_DEFINITIONS).unwrap(),
        "",
        "foos.example.com",
    );
    let storage = &handle.server().storage;
    assert!(storage.put_if(&[], &key, kontiki_api::object::stored_bytes(&second)).await.unwrap());
    storage.catch_up().await.unwrap();
    assert_eq!(request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await.0, 201);
    assert_eq!(request_as_admin(&handle, Method::DELETE, FOOS, Value::Null).await.0, 200);
    assert_eq!(
        request_as_admin(&handle, Method::GET, &format!("{FOOS}/a"), Value::Null).await.0,
        404
    );
}

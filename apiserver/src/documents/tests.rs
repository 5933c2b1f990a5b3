//! Tests that documents are built once and are never older than the served APIs.
#![allow(clippy::unwrap_used)]

use std::io::Read;

use http::{Method, StatusCode, header};
use serde_json::{Value, json};

use super::*;
use crate::{
    auth::UserInfo,
    service::Handle,
    testing::{BufferedResponse, call, eventually, send, server},
};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const AGGREGATED: (&str, &str) =
    ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");
const PROTOBUF: (&str, &str) = ("accept", kontiki_api::openapi::protobuf::MEDIA_TYPE);

fn versions(field: &str) -> Value {
    let schema =
        json!({"openAPIV3Schema": {"type": "object", "properties": {field: {"type": "string"}}}});
    json!([{"name": "v1", "served": true, "storage": true, "schema": schema}])
}

async fn get(handle: &Handle, path: &str, headers: &[(&str, &str)]) -> BufferedResponse {
    send(handle, Method::GET, path, headers, "").await
}

async fn write(handle: &Handle, method: Method, path: &str, body: Value) {
    let (code, answer) = call(handle, &UserInfo::apiserver(), method, path, &body).await;
    assert!(code.is_success(), "{answer}");
    handle.server().storage.catch_up().await.unwrap();
}

/// Creates the CRD `foos` in a group and waits until it is established.
async fn define(handle: &Handle, group: &str) {
    let spec = json!({
        "group": group,
        "scope": "Cluster",
        "names": {"plural": "foos", "kind": "Foo"},
        "versions": versions("old"),
    });
    write(
        handle,
        Method::POST,
        DEFINITIONS,
        json!({"metadata": {"name": format!("foos.{group}")}, "spec": spec}),
    )
    .await;
    let is_established =
        |found: &Value| kontiki_api::custom::crd::has_condition(found, "Established");
    eventually(async || {
        Some(get(handle, &format!("{DEFINITIONS}/foos.{group}"), &[]).await.json())
            .filter(is_established)
    })
    .await;
}

/// Whether a previously requested document is still cached.
async fn is_kept(handle: &Handle, name: Name) -> bool {
    let found =
        handle.server().documents.get(name, &Served::by(handle.server()), |_| Vec::new()).await;
    found.unwrap().hash() != kontiki_api::discovery::hash(b"")
}

#[tokio::test]
async fn new_crd_invalidates_only_affected_documents() {
    let handle = server().await;
    define(&handle, "one.example").await;
    for path in ["/openapi/v3", "/openapi/v2", "/apis"] {
        assert_eq!(get(&handle, path, &[]).await.code, StatusCode::OK);
    }
    assert!(is_kept(&handle, Name::OpenApiV2).await && is_kept(&handle, Name::Groups).await);
    define(&handle, "other.example").await;
    assert!(
        is_kept(&handle, Name::OpenApiV3("one.example", "v1")).await
            && is_kept(&handle, Name::OpenApiV3("", "v1")).await
    );
    assert!(!is_kept(&handle, Name::OpenApiV2).await && !is_kept(&handle, Name::Groups).await);
}

#[tokio::test]
async fn documents_reflect_crd_creation_update_and_deletion() {
    let handle = server().await;
    let own = "/openapi/v3/apis/one.example/v1";
    let definition = format!("{DEFINITIONS}/foos.one.example");
    let documents = [
        (own, &[][..]),
        ("/openapi/v2", &[]),
        ("/openapi/v2", &[PROTOBUF]),
        ("/apis", &[AGGREGATED]),
        ("/apis", &[]),
        ("/openapi/v3", &[]),
    ];
    let speak_of = async |word: &str| {
        let mut found = Vec::new();
        for (path, headers) in documents {
            found.push(
                String::from_utf8_lossy(&get(&handle, path, headers).await.body).contains(word),
            );
        }
        found
    };
    let address = async || {
        get(&handle, "/openapi/v3", &[]).await.json()["paths"]["apis/one.example/v1"]["serverRelativeURL"].take()
    };
    assert_eq!(speak_of("one.example").await, [false; 6]);
    define(&handle, "one.example").await;
    assert_eq!(speak_of("one.example").await, [true; 6]);
    let before = address().await;
    let change =
        json!({"spec": {"versions": versions("unheardOf"), "names": {"shortNames": ["unheard"]}}});
    write(&handle, Method::PATCH, &definition, change).await;
    assert_eq!(speak_of("unheardOf").await[..3], [true; 3]);
    eventually(async || speak_of("unheard").await[3].then_some(())).await;
    let after = address().await;
    assert_ne!(before, after);
    assert_eq!(
        get(&handle, after.as_str().unwrap(), &[]).await.headers[header::CACHE_CONTROL],
        "public, immutable"
    );
    write(&handle, Method::DELETE, &definition, Value::Null).await;
    eventually(async || {
        (get(&handle, &definition, &[]).await.code == StatusCode::NOT_FOUND).then_some(())
    })
    .await;
    assert_eq!(speak_of("one.example").await, [false; 6]);
    assert!(
        !handle.server().documents.slots.lock().contains_key(&Name::OpenApiV3("one.example", "v1")),
        "the document of the deleted CRD is evicted"
    );
}

#[tokio::test]
async fn document_supports_gzip_and_if_none_match() {
    let handle = server().await;
    let path = "/openapi/v3/api/v1";
    let gzip = ("accept-encoding", "gzip");
    let unpacked = |answer: &BufferedResponse| {
        let mut text = String::new();
        assert_eq!(answer.headers[header::CONTENT_ENCODING], "gzip");
        flate2::read::GzDecoder::new(&*answer.body).read_to_string(&mut text).unwrap();
        text
    };
    let plain = get(&handle, path, &[]).await;
    let packed = get(&handle, path, &[gzip]).await;
    assert_eq!(plain.json(), kontiki_api::openapi::document(&[], "", "v1").unwrap());
    assert!(
        unpacked(&packed) == plain.body
            && packed.headers[header::ETAG] == plain.headers[header::ETAG]
    );
    assert!(
        unpacked(&get(&handle, &format!("{path}?pretty=true"), &[gzip]).await)
            .starts_with("{\n  \"")
    );
    assert!(
        get(&handle, "/apis", &[gzip]).await.json().is_object(),
        "a small document is not compressed"
    );
    let known = get(
        &handle,
        path,
        &[gzip, ("if-none-match", plain.headers[header::ETAG].to_str().unwrap())],
    )
    .await;
    assert_eq!((known.code, known.body.len()), (StatusCode::NOT_MODIFIED, 0));
}

#[tokio::test]
async fn discovery_returns_304_until_it_changes() {
    let handle = server().await;
    let legacy = ("accept", "application/json");
    let mut known = Vec::new();
    for (path, form, later) in [
        ("/api", legacy, 304),
        ("/api", AGGREGATED, 304),
        ("/apis", legacy, 200),
        ("/apis", AGGREGATED, 200),
    ] {
        let tag =
            get(&handle, path, &[form]).await.headers[header::ETAG].to_str().unwrap().to_owned();
        let again = get(&handle, path, &[form, ("if-none-match", tag.as_str())]).await;
        assert_eq!(
            (again.code, again.body.len()),
            (StatusCode::NOT_MODIFIED, 0),
            "{path} {form:?}"
        );
        known.push((path, form, tag, later));
    }
    define(&handle, "one.example").await;
    for (path, form, tag, later) in known {
        assert_eq!(
            get(&handle, path, &[form, ("if-none-match", tag.as_str())]).await.code,
            later,
            "{path} {form:?}"
        );
    }
}

/// Blocks the OpenAPI v2 build and cancels its request. Other documents must be served, and the
/// result must still be cached.
#[tokio::test]
async fn abandoned_build_completes_without_blocking_other_documents() {
    let handle = server().await;
    let documents = &handle.server().documents;
    let served = Served::by(handle.server());
    let (began, beginning) = tokio::sync::oneshot::channel();
    let (go_on, waiting) = std::sync::mpsc::channel::<()>();
    let slowly = move |_: &Served| {
        began.send(()).unwrap();
        let _ = waiting.recv();
        b"first".to_vec()
    };
    tokio::select! {
        _ = documents.get(Name::OpenApiV2, &served, slowly) => unreachable!("it waits"),
        _ = beginning => {}
    }
    let other =
        tokio::time::timeout(std::time::Duration::from_secs(20), get(&handle, "/apis", &[])).await;
    assert_eq!(other.unwrap().code, StatusCode::OK);
    drop(go_on);
    assert_eq!(get(&handle, "/openapi/v2", &[]).await.body, "first");
}

#[tokio::test]
async fn stale_hash_redirects_to_current_document() {
    let handle = server().await;
    let moved = get(&handle, "/openapi/v3/apis/policy/v1?hash=0", &[]).await;
    assert_eq!(moved.code, StatusCode::MOVED_PERMANENTLY);
    let found = get(&handle, moved.headers[header::LOCATION].to_str().unwrap(), &[]).await;
    assert_eq!(found.code, StatusCode::OK);
    assert_eq!(found.headers[header::CACHE_CONTROL], "public, immutable");
}

#[tokio::test]
async fn unacceptable_media_type_returns_406() {
    let handle = server().await;
    let part = "/openapi/v3/apis/policy/v1";
    for (path, media, code) in
        [("/openapi/v2", "text/html", 406), (part, "text/html", 406), (part, "a/b, */*;q=0.8", 200)]
    {
        assert_eq!(get(&handle, path, &[("accept", media)]).await.code, code, "{path} {media}");
    }
}

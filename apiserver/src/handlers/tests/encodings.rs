//! Tests of the media types and representations of responses.

use kontiki_api::protobuf;

use super::*;

const PROTOBUF: (&str, &str) = ("accept", "application/vnd.kubernetes.protobuf,application/json");

#[tokio::test]
async fn protobuf_is_accepted_in_requests_and_served_in_responses() {
    let handle = with_config_maps(&["a"]).await;
    let sent = protobuf::encode::encode_any(&config_map("b")).unwrap();
    let headers = [PROTOBUF, ("content-type", "application/vnd.kubernetes.protobuf")];
    let created = testing::send(&handle, Method::POST, CONFIG_MAPS_PATH, &headers, sent).await;
    assert_eq!(created.code, StatusCode::CREATED);
    assert_eq!(created.headers["content-type"], "application/vnd.kubernetes.protobuf");
    let json = get(&handle, &format!("{CONFIG_MAPS_PATH}/b")).await.json();
    assert_eq!(protobuf::decode(&created.body).unwrap(), json);
    let read =
        testing::send(&handle, Method::GET, &format!("{CONFIG_MAPS_PATH}/b"), &[PROTOBUF], "")
            .await;
    assert_eq!(protobuf::decode(&read.body).unwrap(), json);
    let list = testing::send(
        &handle,
        Method::GET,
        &format!("{CONFIG_MAPS_PATH}?limit=1"),
        &[PROTOBUF],
        "",
    )
    .await;
    assert!(list.body.starts_with(b"k8s\0"));
    assert!(list.body.windows(13).any(|part| part == b"ConfigMapList"));
    for reencoded in ["/apis/events.k8s.io/v1/events", &format!("{CONFIG_MAPS_PATH}?pretty=true")] {
        let list = testing::send(&handle, Method::GET, reencoded, &[PROTOBUF], "").await;
        assert_eq!(
            list.headers["content-type"], "application/vnd.kubernetes.protobuf",
            "{reencoded}"
        );
        assert!(list.body.starts_with(b"k8s\0"));
    }
    let missing =
        testing::send(&handle, Method::GET, &format!("{CONFIG_MAPS_PATH}/x"), &[PROTOBUF], "")
            .await;
    let status = protobuf::decode(&missing.body).unwrap();
    assert_eq!(
        (&status["kind"], &status["reason"], &status["code"]),
        (&json!("Status"), &json!("NotFound"), &json!(404))
    );
    let options =
        json!({"kind": "DeleteOptions", "apiVersion": "v1", "preconditions": {"uid": "other"}});
    let options = protobuf::encode::encode_any(&options).unwrap();
    let rejected =
        testing::send(&handle, Method::DELETE, &format!("{CONFIG_MAPS_PATH}/b"), &headers, options)
            .await;
    assert_eq!(rejected.code, StatusCode::CONFLICT);
}

#[tokio::test]
async fn json_response_is_one_newline_terminated_line() {
    let handle = with_config_maps(&["a"]).await;
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let mut responses =
        vec![testing::send(&handle, Method::GET, CONFIG_MAPS_PATH, &table, "").await.body];
    for path in [
        CONFIG_MAPS_PATH,
        &format!("{CONFIG_MAPS_PATH}/a"),
        &format!("{CONFIG_MAPS_PATH}/none"),
        "/api/v1",
        "/apis",
    ] {
        responses.push(get(&handle, path).await.body);
    }
    for response in responses {
        let newlines: Vec<usize> = response
            .iter()
            .enumerate()
            .filter(|(_, byte)| **byte == b'\n')
            .map(|(index, _)| index)
            .collect();
        assert_eq!(newlines, [response.len() - 1], "{response:?}");
    }
    for pretty_path in ["/", "/version"] {
        assert!(get(&handle, pretty_path).await.body.starts_with(b"{\n  \""), "{pretty_path}");
    }
}

#[tokio::test]
async fn openapi_document_requested_by_hash_is_cacheable() {
    let handle = testing::server().await;
    let index = get(&handle, "/openapi/v3").await.json();
    let address = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap();
    let named = get(&handle, address).await;
    assert_eq!(named.headers["cache-control"], "public, immutable");
    assert!(named.headers["expires"].to_str().unwrap().ends_with(" UTC"));
    assert_eq!(
        get(&handle, "/openapi/v3/apis/apps/v1").await.headers["cache-control"],
        "no-cache, private"
    );
}

#[tokio::test]
async fn accept_header_selects_representation_or_returns_406() {
    let handle = with_config_maps(&["a"]).await;
    let request_with = async |path: &str, accept: &str| {
        testing::send(&handle, Method::GET, path, &[("accept", accept)], "").await
    };
    let table = request_with(
        CONFIG_MAPS_PATH,
        "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
    )
    .await
    .json();
    assert_eq!((&table["kind"], &table["rows"][0]["cells"][0]), (&json!("Table"), &json!("a")));
    assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    let bare = request_with(
        &format!("{CONFIG_MAPS_PATH}?includeObject=None"),
        "application/json;as=Table;v=v1;g=meta.k8s.io",
    )
    .await
    .json();
    assert_eq!(bare["rows"][0]["object"], Value::Null);
    let partial = request_with(
        CONFIG_MAPS_PATH,
        "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
    )
    .await
    .json();
    assert_eq!(
        (&partial["kind"], partial["items"][0].get("data")),
        (&json!("PartialObjectMetadataList"), None)
    );
    let yaml = request_with(&format!("{CONFIG_MAPS_PATH}/a"), "application/yaml").await;
    assert!(String::from_utf8_lossy(&yaml.body).contains("kind: ConfigMap"));
    assert_eq!(
        request_with(CONFIG_MAPS_PATH, "application/cbor").await.code,
        StatusCode::NOT_ACCEPTABLE
    );
    // A review has no Table representation.
    let review = json!({"kind": "SelfSubjectAccessReview", "apiVersion": "authorization.k8s.io/v1",
        "spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let accept = ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    assert_eq!(
        testing::send(&handle, Method::POST, path, &[accept], review.to_string()).await.code,
        StatusCode::NOT_ACCEPTABLE
    );
}

#[tokio::test]
async fn discovery_is_served_as_yaml() {
    let handle = testing::server().await;
    let request_with = async |path: &str, accept: &str| {
        testing::send(&handle, Method::GET, path, &[("accept", accept)], "").await
    };
    for (path, kind) in [
        ("/api", "APIVersions"),
        ("/apis", "APIGroupList"),
        ("/apis/apps", "APIGroup"),
        ("/api/v1", "APIResourceList"),
    ] {
        let yaml = request_with(path, "application/yaml").await;
        assert_eq!(yaml.headers["content-type"], "application/yaml", "{path}");
        assert!(String::from_utf8_lossy(&yaml.body).contains(&format!("kind: {kind}\n")), "{path}");
        assert_eq!(request_with(path, "text/html, */*;q=0.8").await.json()["kind"], kind, "{path}");
        assert_eq!(
            request_with(path, "text/html").await.code,
            StatusCode::NOT_ACCEPTABLE,
            "{path}"
        );
    }
}

#[tokio::test]
async fn large_responses_are_gzipped_if_accepted() {
    use std::io::Read;
    let handle = testing::server().await;
    let mut large = config_map("large");
    large["data"]["k"] = "x".repeat(200_000).into();
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &large).await.code, StatusCode::CREATED);
    let plain = get(&handle, CONFIG_MAPS_PATH).await;
    let gzip = [("accept-encoding", "gzip")];
    let compressed = testing::send(&handle, Method::GET, CONFIG_MAPS_PATH, &gzip, "").await;
    assert_eq!(compressed.headers["content-encoding"], "gzip");
    let mut decompressed = Vec::new();
    flate2::read::GzDecoder::new(&compressed.body[..]).read_to_end(&mut decompressed).unwrap();
    assert_eq!(decompressed, plain.body);
    assert!(
        !testing::send(&handle, Method::GET, "/api/v1/namespaces/default", &gzip, "")
            .await
            .headers
            .contains_key("content-encoding")
    );
}

#[tokio::test]
async fn partial_metadata_and_delete_events_match_in_json_and_protobuf() {
    use http_body_util::BodyExt;
    let handle = with_config_maps(&["a"]).await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let partial = "as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
    let full_object = get(&handle, &path).await.json();
    let json = format!("application/json;{partial}");
    let binary = format!("{};{partial}", protobuf::MEDIA_TYPE);
    let request_with = async |path: &str, accept: &str| {
        testing::send(&handle, Method::GET, path, &[("accept", accept)], "").await
    };
    let metadata_only =
        |object: &Value| kontiki_api::table::partial_object_metadata(object, "meta.k8s.io/v1");
    let encoded = |object: &Value| protobuf::encode::encode_any(object).unwrap();
    // Compare sorted bytes: the server writes resourceVersion first, and protobuf allows any field
    // order.
    let sorted = |bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        bytes.sort_unstable();
        bytes
    };
    assert_eq!(request_with(&path, &json).await.json(), metadata_only(&full_object));
    assert_eq!(
        sorted(&request_with(&path, &binary).await.body),
        sorted(&encoded(&metadata_only(&full_object)))
    );
    let list =
        request_with(CONFIG_MAPS_PATH, &json.replace("Metadata", "MetadataList")).await.json();
    assert_eq!(list["items"], json!([metadata_only(&full_object)]));
    assert_eq!(
        sorted(
            &request_with(CONFIG_MAPS_PATH, &binary.replace("Metadata", "MetadataList")).await.body
        ),
        sorted(&encoded(&list))
    );

    assert_eq!(testing::send(&handle, Method::DELETE, &path, &[], "").await.code, StatusCode::OK);
    let first_event = async |accept: &str| {
        let request = http::Request::get(format!(
            "{CONFIG_MAPS_PATH}?watch=true&pretty=true&resourceVersion={}",
            version(&full_object)
        ));
        let request = request.header("accept", accept).body(bytes::Bytes::new()).unwrap();
        let mut events = handle.call(crate::auth::UserInfo::apiserver(), request).await.into_body();
        events.frame().await.unwrap().unwrap().into_data().unwrap()
    };
    let deleted = serde_json::from_slice::<Value>(&first_event("application/json").await).unwrap()
        ["object"]
        .take();
    assert!(version(&deleted) > version(&full_object));
    let event: Value = serde_json::from_slice(&first_event(&json).await).unwrap();
    assert_eq!(event, json!({"type": "DELETED", "object": metadata_only(&deleted)}));
    for (accept, object) in
        [(protobuf::MEDIA_TYPE, deleted.clone()), (&binary, metadata_only(&deleted))]
    {
        let mut expected = Vec::new();
        protobuf::encode::put_watch_frame(&mut expected, "DELETED", &encoded(&object));
        assert_eq!(sorted(&first_event(accept).await), sorted(&expected), "{accept}");
    }
}

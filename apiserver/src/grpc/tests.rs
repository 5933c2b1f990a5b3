//! Tests of gRPC calls against a server with an in-memory store. The end-to-end suite `grpc`
//! compares every method with REST.

use std::{convert::Infallible, time::Duration};

use http_body_util::StreamBody;
use kontiki_proto::kontiki::api::v1 as released;
use serde_json::Value;
use tonic::Code;

use super::*;
use crate::{limits::BODY_TIMEOUT, response, testing};

type Channel = tower::util::BoxCloneService<Request<tonic::body::Body>, Response<Body>, Infallible>;

fn channel(grpc: &Grpc, user: UserInfo) -> Channel {
    let grpc = grpc.clone();
    Channel::new(tower::service_fn(move |request: Request<tonic::body::Body>| {
        let grpc = grpc.clone();
        let user = user.clone();
        async move { Ok::<_, Infallible>(grpc.call(user, request).await) }
    }))
}

fn grpc_request<B>(path: &str, body: B) -> Request<B> {
    Request::post(path).header(header::CONTENT_TYPE, "application/grpc").body(body).unwrap()
}

#[tokio::test]
async fn first_release_client_can_get_list_and_watch() {
    let grpc = Grpc::new(testing::server().await);
    let mut admin =
        released::resources_client::ResourcesClient::new(channel(&grpc, UserInfo::apiserver()));
    let resource = Some(released::Resource {
        version: "v1".into(),
        resource: "namespaces".into(),
        ..Default::default()
    });
    let get = |name: &str| released::GetRequest {
        resource: resource.clone(),
        name: name.into(),
        ..Default::default()
    };
    let object = admin.get(get("default")).await.unwrap().into_inner();
    assert_eq!(
        serde_json::from_slice::<Value>(&object.json).unwrap()["metadata"]["name"],
        "default"
    );
    assert_eq!(admin.get(get("nothing")).await.unwrap_err().code(), Code::NotFound);
    let page = released::ListRequest { resource: resource.clone(), limit: 3, ..Default::default() };
    let first = admin.list(page.clone()).await.unwrap().into_inner();
    assert_eq!((first.items.len(), first.remaining_item_count), (3, 1));
    let rest = admin
        .list(released::ListRequest { r#continue: first.r#continue, ..page })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(rest.items.len(), 1);
    let watch = released::WatchRequest {
        resource: resource.clone(),
        send_initial_events: true,
        ..Default::default()
    };
    let mut events = admin.watch(watch).await.unwrap().into_inner();
    for expected in ["ADDED", "ADDED", "ADDED", "ADDED", "BOOKMARK"] {
        assert_eq!(events.message().await.unwrap().unwrap().r#type, expected);
    }
}

#[tokio::test]
async fn anonymous_user_cannot_discover_which_resources_exist() {
    let grpc = Grpc::new(testing::server().await);
    let json = r#"{"apiVersion":"example.com/v1","kind":"Foo","metadata":{"name":"a"}}"#;
    let foos = pb::Resource {
        group: "example.com".into(),
        version: "v1".into(),
        resource: "foos".into(),
        ..Default::default()
    };
    for (user, code) in
        [(UserInfo::anonymous(), Code::PermissionDenied), (UserInfo::apiserver(), Code::NotFound)]
    {
        let mut client = pb::resources_client::ResourcesClient::new(channel(&grpc, user));
        for resource in [None, Some(foos.clone())] {
            let object = Some(pb::Object { json: json.into(), ..Default::default() });
            assert_eq!(
                client
                    .create(pb::CreateRequest { resource, object, ..Default::default() })
                    .await
                    .unwrap_err()
                    .code(),
                code
            );
        }
    }
}

#[test]
fn grpc_request_on_rest_path_is_not_handled_as_grpc() {
    assert!(is_grpc(&grpc_request("/kontiki.api.v1.Resources/Get", ())));
    assert!(!is_grpc(&grpc_request(
        "/api/v1/namespaces/default/services/a/proxy/shop.Cart/Get",
        ()
    )));
    assert!(!is_grpc(&grpc_request("/apis/example.com/v1/carts", ())));
}

#[tokio::test]
async fn call_times_out_if_request_message_never_arrives() {
    let grpc = Grpc::new(testing::server().await);
    tokio::time::pause();
    for path in ["/kontiki.api.v1.Resources/Get", "/kontiki.api.v1.Pods/Exec"] {
        let pending_body = StreamBody::new(futures::stream::pending::<
            Result<http_body::Frame<Bytes>, Infallible>,
        >());
        let response = tokio::time::timeout(
            BODY_TIMEOUT * 2,
            grpc.call(UserInfo::anonymous(), grpc_request(path, pending_body)),
        )
        .await;
        assert_eq!(response.unwrap().headers()["grpc-status"], "4");
    }
}

#[tokio::test]
async fn watch_ends_with_deadline_exceeded_at_grpc_timeout() {
    let grpc = Grpc::new(testing::server().await);
    let resource =
        Some(pb::Resource { version: "v1".into(), resource: "pods".into(), ..Default::default() });
    let message = reply::frame(&pb::WatchRequest { resource, ..Default::default() });
    let mut request = grpc_request("/kontiki.api.v1.Resources/Watch", response::full(message));
    request.headers_mut().insert("grpc-timeout", "20S".parse().unwrap());
    let body = grpc.call(UserInfo::apiserver(), request).await.into_body();
    tokio::time::pause();
    let collected =
        tokio::time::timeout(Duration::from_secs(30), body.collect()).await.unwrap().unwrap();
    assert_eq!(collected.trailers().unwrap()["grpc-status"], "4");
}

//! Tests that proxy requests through an in-memory API server to a pod simulated by a local socket.
#![allow(clippy::unwrap_used)]

use http_body_util::BodyExt;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;
use crate::{auth::UserInfo, testing};

/// Serves one connection with `response`. Returns the port and a task that yields the received
/// request.
async fn pod(response: &'static str) -> (u16, tokio::task::JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let task = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut received = vec![0; 4096];
        let length = stream.read(&mut received).await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8_lossy(&received[..length]).into_owned()
    });
    (port, task)
}

fn call(method: Method, path: &str, headers: &[(&'static str, &str)]) -> Call {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.append(*name, value.parse().unwrap());
    }
    let call = Call::internal(method, path.parse().unwrap(), &json!("hello"));
    Call { headers: map, peer: Some("10.0.0.9".parse().unwrap()), ..call }
}

#[tokio::test]
async fn request_is_forwarded_and_response_links_are_rewritten() {
    let handle = testing::server().await;
    let (port, received) = pod("HTTP/1.1 200 OK\r\n\
                                Content-Type: text/html; charset=utf-8\r\n\
                                Connection: close\r\n\
                                Access-Control-Allow-Origin: *\r\n\
                                \r\n\
                                <a href=\"/x\">y</a>")
    .await;
    let path = "/api/v1/namespaces/default/pods/p/proxy/some/path?a=b%20c";
    let headers = [
        ("host", "api:6443"),
        ("authorization", "Bearer secret"),
        ("x-mine", "1"),
        ("connection", "x-hop"),
        ("x-hop", "1"),
    ];
    let call = call(Method::PUT, path, &headers);
    let target = target::Target { host: "127.0.0.1".into(), port, tls: false, kubelet: false };
    let split = rewrite::split(&call.info.path).unwrap();
    let rewriter = LinkRewriter::new(&call, split.prefix, &target);
    let mut request = passthrough::backend_request(&call, split.rest, false).unwrap();
    rewriter.set_forwarded_headers(request.headers_mut(), split.rest);
    let backend_response = connect::send(handle.server(), &target, request).await.unwrap();
    let response = convert_response(backend_response, &rewriter).await.unwrap();
    assert!(!response.headers().contains_key("access-control-allow-origin"));
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(body, "<a href=\"/api/v1/namespaces/default/pods/p/proxy/x\">y</a>");
    let received = received.await.unwrap().to_lowercase();
    assert!(received.starts_with("put /some/path?a=b%20c http/1.1\r\n"), "{received}");
    for expected in [
        "x-mine: 1",
        "host: api:6443",
        "x-forwarded-for: 10.0.0.9",
        "x-forwarded-uri: /api/v1/namespaces/default/pods/p/proxy/some/path",
    ] {
        assert!(received.contains(expected), "{expected}: {received}");
    }
    for secret in ["secret", "x-hop"] {
        assert!(!received.contains(secret), "{received}");
    }
}

#[tokio::test]
async fn unresolvable_target_errors_match_upstream() {
    let handle = testing::server().await;
    let admin = UserInfo::apiserver();
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {"ports": [{"name": "http", "port": 80}]},
    });
    testing::call(&handle, &admin, Method::POST, "/api/v1/namespaces/default/services", &service)
        .await;
    for (path, code, message) in [
        ("pods/a:b:c:d/proxy/", 400, "invalid pod request \"a:b:c:d\""),
        ("pods/p/proxy/", 404, "pods \"p\" not found"),
        ("services/web/proxy/", 503, "no endpoints available for service \"web\""),
        ("services/web:81/proxy/", 503, "no service port 81 found for service \"web\""),
    ] {
        let path = format!("/api/v1/namespaces/default/{path}");
        let (backend_response, body) =
            testing::call(&handle, &admin, Method::GET, &path, &serde_json::Value::Null).await;
        assert_eq!(
            (backend_response.as_u16(), body["message"].as_str().unwrap_or_default()),
            (code, message),
            "{path}"
        );
    }
}

#[test]
fn separate_cookie_headers_are_joined() {
    let call = call(
        Method::GET,
        "/api/v1/namespaces/default/pods/p/proxy/",
        &[("cookie", "a=1"), ("cookie", "b=2")],
    );
    let request = passthrough::backend_request(&call, "/", false).unwrap();
    let cookies: Vec<&str> = request
        .headers()
        .get_all(header::COOKIE)
        .iter()
        .map(|value| value.to_str().unwrap())
        .collect();
    assert_eq!(cookies, ["a=1; b=2"]);
}

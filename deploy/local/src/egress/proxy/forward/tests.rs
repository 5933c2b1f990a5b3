//! Requests through the proxy to scripted servers and parent proxies on loopback.

use std::{convert::Infallible, net::SocketAddr};

use hyper::service::service_fn;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream},
    net::TcpListener,
    sync::Semaphore,
    task::JoinHandle,
};

use super::*;
use crate::{egress::proxy::environment::tests::environment, spec::ClusterSpec};

const CREDENTIALS: &str = "proxy-authorization: Basic bWU6cEBzcw==\r\n";
const EMPTY_OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

/// Sends a request with this request line through a proxy configured with these environment
/// variables.
async fn request(variables: &[(&str, &str)], line: &str) -> DuplexStream {
    let networks = Networks::from_spec(&ClusterSpec::new("c", 1, 0, 1)).unwrap();
    let forwarder = Arc::new(Forwarder { environment: environment(variables).unwrap(), networks });
    let permit = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
    let service = service_fn(move |request| {
        let forwarder = Arc::clone(&forwarder);
        let permit = Arc::clone(&permit);
        async move { Ok::<_, Infallible>(forwarder.respond(request, permit).await) }
    });
    let (mut client, proxy) = tokio::io::duplex(4096);
    tokio::spawn(
        hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(proxy), service)
            .with_upgrades(),
    );
    let head = format!(
        "{line} HTTP/1.1\r\n\
         authorization: Bearer t\r\n\
         proxy-authorization: own\r\n\
         connection: close\r\n\
         \r\n"
    );
    client.write_all(head.as_bytes()).await.unwrap();
    client
}

async fn response(variables: &[(&str, &str)], line: &str) -> String {
    let mut response = String::new();
    request(variables, line).await.read_to_string(&mut response).await.unwrap();
    response
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

/// Serves one request, after a SOCKS5 handshake if `socks`, and returns what it received.
async fn server(socks: bool, response: &'static str) -> (SocketAddr, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = async move {
        let mut stream = listener.accept().await.unwrap().0;
        let mut received = Vec::new();
        let handshake: [(usize, &[u8]); 2] =
            [(3, &[5, 0]), (7 + "a.test".len(), &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0])];
        for (length, reply) in handshake.into_iter().filter(|_| socks) {
            received.resize(length, 0);
            stream.read_exact(&mut received).await.unwrap();
            stream.write_all(reply).await.unwrap();
        }
        let head = read_head(&mut stream).await;
        stream.write_all(response.as_bytes()).await.unwrap();
        format!("{}{head}", String::from_utf8_lossy(&received))
    };
    (address, tokio::spawn(serve))
}

#[tokio::test]
async fn a_plain_request_to_localhost_goes_directly_to_the_host() {
    let (address, received) =
        server(false, "HTTP/1.0 206 Partial Content\r\nconnection: close\r\n\r\nblob").await;
    let response = response(
        &[("HTTP_PROXY", "127.0.0.1:1")],
        &format!("GET http://localhost:{}/v2/?n=1", address.port()),
    )
    .await;
    assert!(response.contains(" 206 ") && response.contains("blob"), "{response}");
    let received = received.await.unwrap();
    assert!(
        received.starts_with("GET /v2/?n=1 HTTP/1.1\r\n")
            && received.contains("\nauthorization: Bearer t"),
        "{received}"
    );
    assert!(!received.contains("proxy-"), "{received}");
}

#[tokio::test]
async fn requests_and_tunnels_use_parent_proxy_with_its_credentials() {
    for (variable, line, reply, end) in [
        (
            "HTTP_PROXY",
            "GET http://a.test/v2/",
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nblob",
            "blob",
        ),
        (
            "HTTPS_PROXY",
            "CONNECT a.test:443",
            "HTTP/1.0 200 Connection established\r\n\r\ngreeting",
            "greeting",
        ),
    ] {
        let (address, received) = server(false, reply).await;
        let response = response(&[(variable, &format!("me:p%40ss@{address}"))], line).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with(end), "{response}");
        let received = received.await.unwrap();
        assert!(
            received.starts_with(line)
                && received.contains(CREDENTIALS)
                && !received.contains("own"),
            "{received}"
        );
    }
}

#[tokio::test]
async fn socks_parent_proxy_receives_the_unresolved_host_name() {
    let (address, received) = server(true, EMPTY_OK).await;
    let response =
        response(&[("HTTP_PROXY", &format!("socks5://{address}"))], "GET http://a.test/v2/").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(received.await.unwrap().contains("a.test\0PGET /v2/ HTTP/1.1"));
}

#[tokio::test]
async fn a_failure_response_carries_the_cause() {
    let (address, _) =
        server(false, "HTTP/1.1 407 Proxy Authentication Required\r\ncontent-length: 0\r\n\r\n")
            .await;
    let parent = format!("http://me:secret@{address}");
    for (line, status, cause) in [
        ("CONNECT a.test:443", 502, "(HTTPS_PROXY): the proxy responded with 407"),
        (
            "GET http://localhost:1/",
            502,
            "cannot reach localhost:1 from the host: Connection refused",
        ),
        ("CONNECT 10.96.0.1:443", 403, "inside the cluster"),
        ("GET http://[::ffff:10.244.0.2]/", 403, "inside the cluster"),
        ("GET /v2/", 400, "absolute"),
        ("CONNECT a.test", 400, "host:port"),
    ] {
        let response = response(&[("HTTPS_PROXY", &parent), ("HTTP_PROXY", &parent)], line).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(cause),
            "{line}: {response}"
        );
        assert!(!response.contains("secret"), "{response}");
    }
}

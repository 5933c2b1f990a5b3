//! Tests of the connection handling that precedes any API request.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http2;
use hyper_util::rt::TokioExecutor;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;
use crate::testing;

fn admin() -> Peer {
    Peer { user: Some(UserInfo::apiserver().into()), ..Peer::default() }
}

/// The idle timeout in these tests.
const TEST_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Generous timeout for any test step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the client side of a new in-memory connection.
fn connect(handle: &Handle, client: Peer) -> DuplexStream {
    connect_with(handle, client, TEST_IDLE_TIMEOUT)
}

pub(super) fn connect_with(handle: &Handle, client: Peer, timeout: Duration) -> DuplexStream {
    let server =
        Server { grpc: Grpc::new(handle.clone()), handle: handle.clone(), component: None };
    let (server_io, client_io) = tokio::io::duplex(1 << 16);
    let executor = RequestExecutor::default();
    let graceful_shutdown = CancellationToken::new();
    tokio::spawn(serve_http(
        server_io,
        Session {
            server,
            client,
            address: None,
            executor,
            graceful_shutdown,
            is_identity_invalid: Arc::default(),
        },
        timeout,
    ));
    client_io
}

/// Sends raw request text and returns everything received until the connection closes.
async fn exchange(client: Peer, request: &str) -> String {
    let mut client_io = connect(&testing::server().await, client);
    client_io.write_all(request.as_bytes()).await.unwrap();
    let mut received = String::new();
    tokio::time::timeout(STEP_TIMEOUT, client_io.read_to_string(&mut received))
        .await
        .unwrap()
        .unwrap();
    received
}

#[tokio::test]
async fn forbidden_request_is_rejected_before_its_body_is_read() {
    let partial_request =
        "POST /api/v1/namespaces/default/pods HTTP/1.1\r\nhost: a\r\ncontent-length: 1000\r\n\r\n{";
    let response = exchange(Peer::default(), partial_request).await;
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
}

#[tokio::test]
async fn get_request_body_is_not_awaited() {
    let partial_request =
        "GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 1000\r\n\r\n{";
    let response = exchange(admin(), partial_request).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn hundreds_of_group_headers_are_accepted() {
    let groups: String = (0..300).map(|group| format!("impersonate-group: g{group}\r\n")).collect();
    let request = format!(
        "GET /api/v1/pods HTTP/1.1\r\n\
         host: a\r\n\
         connection: close\r\n\
         impersonate-user: ann\r\n\
         {groups}\r\n"
    );
    let response = exchange(admin(), &request).await;
    assert!(
        response.starts_with("HTTP/1.1 403") && response.contains("User \\\"ann\\\" cannot list"),
        "{response}"
    );
}

#[tokio::test]
async fn header_floods_and_oversized_bodies_are_rejected_early() {
    let handle = testing::server().await;
    let head = "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nhost: a\r\n";
    let long = format!("x: {}\r\n", "y".repeat(10_000));
    let chunk = format!("2710\r\n{}\r\n", " ".repeat(0x2710));
    for (extra_headers, endless, code) in [
        ("", "x: y\r\n", "431"),
        ("", &long, "431"),
        ("transfer-encoding: chunked\r\n\r\n", &chunk, "413"),
    ] {
        let (mut reader, mut writer) = tokio::io::split(connect(&handle, admin()));
        let flood = async {
            writer.write_all(format!("{head}{extra_headers}").as_bytes()).await.unwrap();
            while writer.write_all(endless.as_bytes()).await.is_ok() {}
            std::future::pending::<()>().await;
        };
        let mut status = [0; 12];
        tokio::select! {
            read = tokio::time::timeout(STEP_TIMEOUT, reader.read_exact(&mut status)) => drop(read.unwrap().unwrap()),
            () = flood => {}
        }
        assert_eq!(String::from_utf8_lossy(&status), format!("HTTP/1.1 {code}"));
    }
}

#[tokio::test]
async fn expired_client_certificate_is_rejected_and_connection_closed() {
    let client = Peer { expires_at: Some(Timestamp::UNIX_EPOCH), ..admin() };
    let response = exchange(client, "GET /api/v1/pods HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
}

#[tokio::test]
async fn idle_connections_are_closed_but_watches_stay_open() {
    let handle = testing::server().await;
    let mut silent = connect(&handle, Peer::default());
    let mut stalled = connect(&handle, Peer::default());
    stalled.write_all(b"PRI * HT").await.unwrap();
    let stream = TokioIo::new(connect(&handle, admin()));
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    let mut connection = tokio::spawn(connection);
    let watch =
        Request::get("https://a/api/v1/namespaces?watch=true").body(Empty::<Bytes>::new()).unwrap();
    let mut events = sender.send_request(watch).await.unwrap().into_body();
    assert!(events.frame().await.unwrap().unwrap().is_data());

    for stream in [&mut silent, &mut stalled] {
        let end = tokio::time::timeout(STEP_TIMEOUT, stream.read(&mut [0])).await;
        assert_eq!(end.unwrap().unwrap(), 0);
    }
    assert!(
        tokio::time::timeout(3 * TEST_IDLE_TIMEOUT, &mut connection).await.is_err(),
        "a connection with an open watch must stay open"
    );
    drop(events);
    assert!(
        tokio::time::timeout(STEP_TIMEOUT, &mut connection).await.is_ok(),
        "the idle connection must be closed"
    );
    drop(sender);
}

#[tokio::test]
async fn hsts_header_is_sent_if_configured() {
    let mut options = testing::options();
    options.settings.transport_security = Some(http::HeaderValue::from_static("max-age=5"));
    let mut client_io = connect(&testing::server_with(options).await, Peer::default());
    client_io
        .write_all(b"GET /livez HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut response = String::new();
    tokio::time::timeout(STEP_TIMEOUT, client_io.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    assert!(response.contains("strict-transport-security: max-age=5\r\n"), "{response}");
}

#[tokio::test]
async fn cors_allows_configured_origins_without_authenticating_them() {
    let mut options = testing::options();
    options.settings.cors_origins =
        cors::Origins::from_patterns(&[r"//shop\.example(:|$)".to_owned()]).unwrap();
    let server = testing::server_with(options).await;
    let request_from = async |method: &str, origin: &str| {
        let mut client_io = connect(&server, Peer::default());
        let mut response = String::new();
        let request = format!(
            "{method} /api/v1/secrets HTTP/1.1\r\n\
             host: a\r\n\
             origin: {origin}\r\n\
             connection: close\r\n\
             \r\n"
        );
        client_io.write_all(request.as_bytes()).await.unwrap();
        tokio::time::timeout(STEP_TIMEOUT, client_io.read_to_string(&mut response))
            .await
            .unwrap()
            .unwrap();
        let expected = [
            format!("access-control-allow-origin: {origin}\r\n"),
            "access-control-allow-credentials: true\r\n".to_owned(),
        ];
        (response[9..12].parse::<u16>().unwrap(), expected.map(|header| response.contains(&header)))
    };
    assert_eq!(request_from("OPTIONS", "https://shop.example:8443").await, (204, [true; 2]));
    assert_eq!(request_from("GET", "https://shop.example").await, (403, [true; 2]));
    assert_eq!(request_from("OPTIONS", "https://shop.example.org").await, (403, [false; 2]));
}

/// The unterminated headers of a ConfigMap create request.
const POST: &str = "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nhost: a\r\n";

/// Opens a connection and sends `POST` followed by `more`.
async fn start_post(handle: &Handle, more: &str) -> DuplexStream {
    let mut client_io = connect_with(handle, admin(), IDLE_TIMEOUT);
    client_io.write_all(format!("{POST}{more}").as_bytes()).await.unwrap();
    client_io
}

async fn read_status_code(reader: &mut (impl AsyncRead + Unpin)) -> u16 {
    let mut line = [0_u8; 12];
    tokio::time::timeout(IDLE_TIMEOUT, reader.read_exact(&mut line)).await.unwrap().unwrap();
    String::from_utf8_lossy(&line[9..]).parse().unwrap()
}

/// Creates a ConfigMap over a separate connection and returns the status code.
async fn create_on_new_connection(handle: &Handle, name: &str) -> u16 {
    let body =
        serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
            .to_string();
    read_status_code(
        &mut start_post(handle, &format!("content-length: {}\r\n\r\n{body}", body.len())).await,
    )
    .await
}

#[tokio::test]
async fn abusive_requests_are_rejected_while_other_clients_are_served() {
    let handle = testing::server().await;
    let head = |media: &str, length: usize| {
        format!("content-type: application/{media}\r\ncontent-length: {length}\r\n\r\n")
    };
    let level =
        |level: usize| format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9));
    let bomb = format!("a0: &a0 [x]\n{}", (1..12).map(level).collect::<String>());
    let deep = format!(
        "{{\"metadata\":{{\"name\":\"deep\"}},\"data\":{}{}}}",
        "[".repeat(10_000),
        "]".repeat(10_000)
    );
    for (name, first, rest, expected_code) in [
        ("bomb", head("yaml", bomb.len()), bomb, 400),
        ("deep", head("json", deep.len()), deep, 400),
        ("huge", head("json", 100 << 20), " ".repeat(4 << 20), 413),
        ("flood", "x: y\r\n".repeat(HEADERS_MAX / 2), "x: y\r\n".repeat(HEADERS_MAX) + "\r\n", 431),
    ] {
        let (mut reader, mut writer) = tokio::io::split(start_post(&handle, &first).await);
        assert_eq!(create_on_new_connection(&handle, name).await, 201, "{name}");
        // The server may stop reading before the end.
        let sending = tokio::spawn(async move { writer.write_all(rest.as_bytes()).await });
        assert_eq!(read_status_code(&mut reader).await, expected_code, "{name}");
        assert_eq!(
            create_on_new_connection(&handle, &format!("after-{name}")).await,
            201,
            "{name}"
        );
        sending.abort();
    }
}

#[tokio::test]
async fn slow_senders_time_out_without_blocking_other_clients() {
    let handle = testing::server().await;
    let mut slow = Vec::new();
    for _ in 0..20 {
        slow.push(start_post(&handle, "content-length: 1000\r\n\r\n{").await);
    }
    assert_eq!(create_on_new_connection(&handle, "meanwhile").await, 201);
    tokio::time::pause();
    for client_io in &mut slow {
        assert_eq!(read_status_code(client_io).await, 504);
    }
}

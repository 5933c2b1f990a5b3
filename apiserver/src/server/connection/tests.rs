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
const DEADLINE: Duration = Duration::from_secs(10);

/// Returns the client side of a new in-memory connection.
fn connect(handle: &Handle, client: Peer) -> DuplexStream {
    connect_with(handle, client, TEST_IDLE_TIMEOUT)
}

pub(super) fn connect_with(handle: &Handle, client: Peer, timeout: Duration) -> DuplexStream {
    let server =
        Server { grpc: Grpc::new(handle.clone()), handle: handle.clone(), component: None };
    let (near, far) = tokio::io::duplex(1 << 16);
    let calls = RequestExecutor::default();
    let leaving = CancellationToken::new();
    tokio::spawn(serve_http(
        near,
        Session { server, client, address: None, calls, leaving, is_withdrawn: Arc::default() },
        timeout,
    ));
    far
}

/// Sends raw request text and returns everything received until the connection closes.
async fn heard(client: Peer, says: &str) -> String {
    let mut far = connect(&testing::server().await, client);
    far.write_all(says.as_bytes()).await.unwrap();
    let mut received = String::new();
    tokio::time::timeout(DEADLINE, far.read_to_string(&mut received)).await.unwrap().unwrap();
    received
}

#[tokio::test]
async fn forbidden_request_is_rejected_before_its_body_is_read() {
    let begun =
        "POST /api/v1/namespaces/default/pods HTTP/1.1\r\nhost: a\r\ncontent-length: 1000\r\n\r\n{";
    let answer = heard(Peer::default(), begun).await;
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
}

#[tokio::test]
async fn get_request_body_is_not_awaited() {
    let begun =
        "GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 1000\r\n\r\n{";
    let answer = heard(admin(), begun).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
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
    let answer = heard(admin(), &request).await;
    assert!(
        answer.starts_with("HTTP/1.1 403") && answer.contains("User \\\"ann\\\" cannot list"),
        "{answer}"
    );
}

#[tokio::test]
async fn header_floods_and_oversized_bodies_are_rejected_early() {
    let handle = testing::server().await;
    let head = "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nhost: a\r\n";
    let long = format!("x: {}\r\n", "y".repeat(10_000));
    let chunk = format!("2710\r\n{}\r\n", " ".repeat(0x2710));
    for (then, endless, code) in [
        ("", "x: y\r\n", "431"),
        ("", &long, "431"),
        ("transfer-encoding: chunked\r\n\r\n", &chunk, "413"),
    ] {
        let (mut hears, mut says) = tokio::io::split(connect(&handle, admin()));
        let flood = async {
            says.write_all(format!("{head}{then}").as_bytes()).await.unwrap();
            while says.write_all(endless.as_bytes()).await.is_ok() {}
            std::future::pending::<()>().await;
        };
        let mut status = [0; 12];
        tokio::select! {
            heard = tokio::time::timeout(DEADLINE, hears.read_exact(&mut status)) => drop(heard.unwrap().unwrap()),
            () = flood => {}
        }
        assert_eq!(String::from_utf8_lossy(&status), format!("HTTP/1.1 {code}"));
    }
}

#[tokio::test]
async fn expired_client_certificate_is_rejected_and_connection_closed() {
    let client = Peer { ends: Some(Timestamp::UNIX_EPOCH), ..admin() };
    let answer = heard(client, "GET /api/v1/pods HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
}

#[tokio::test]
async fn idle_connections_are_closed_but_watches_stay_open() {
    let handle = testing::server().await;
    let mut silent = connect(&handle, Peer::default());
    let mut halting = connect(&handle, Peer::default());
    halting.write_all(b"PRI * HT").await.unwrap();
    let stream = TokioIo::new(connect(&handle, admin()));
    let (mut asks, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    let mut connection = tokio::spawn(connection);
    let watch =
        Request::get("https://a/api/v1/namespaces?watch=true").body(Empty::<Bytes>::new()).unwrap();
    let mut events = asks.send_request(watch).await.unwrap().into_body();
    assert!(events.frame().await.unwrap().unwrap().is_data());

    for stream in [&mut silent, &mut halting] {
        let end = tokio::time::timeout(DEADLINE, stream.read(&mut [0])).await;
        assert_eq!(end.unwrap().unwrap(), 0);
    }
    assert!(
        tokio::time::timeout(3 * TEST_IDLE_TIMEOUT, &mut connection).await.is_err(),
        "a connection with an open watch must stay open"
    );
    drop(events);
    assert!(
        tokio::time::timeout(DEADLINE, &mut connection).await.is_ok(),
        "the idle connection must be closed"
    );
    drop(asks);
}

#[tokio::test]
async fn hsts_header_is_sent_if_configured() {
    let mut options = testing::options();
    options.settings.transport_security = Some(http::HeaderValue::from_static("max-age=5"));
    let mut far = connect(&testing::server_of(options).await, Peer::default());
    far.write_all(b"GET /livez HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(DEADLINE, far.read_to_string(&mut answer)).await.unwrap().unwrap();
    assert!(answer.contains("strict-transport-security: max-age=5\r\n"), "{answer}");
}

#[tokio::test]
async fn cors_allows_configured_origins_without_authenticating_them() {
    let mut options = testing::options();
    options.settings.origins =
        cors::Origins::matching(&[r"//shop\.example(:|$)".to_owned()]).unwrap();
    let server = testing::server_of(options).await;
    let ask = async |method: &str, origin: &str| {
        let mut far = connect(&server, Peer::default());
        let mut answer = String::new();
        let request = format!(
            "{method} /api/v1/secrets HTTP/1.1\r\n\
             host: a\r\n\
             origin: {origin}\r\n\
             connection: close\r\n\
             \r\n"
        );
        far.write_all(request.as_bytes()).await.unwrap();
        tokio::time::timeout(DEADLINE, far.read_to_string(&mut answer)).await.unwrap().unwrap();
        let expected = [
            format!("access-control-allow-origin: {origin}\r\n"),
            "access-control-allow-credentials: true\r\n".to_owned(),
        ];
        (answer[9..12].parse::<u16>().unwrap(), expected.map(|header| answer.contains(&header)))
    };
    assert_eq!(ask("OPTIONS", "https://shop.example:8443").await, (204, [true; 2]));
    assert_eq!(ask("GET", "https://shop.example").await, (403, [true; 2]));
    assert_eq!(ask("OPTIONS", "https://shop.example.org").await, (403, [false; 2]));
}

/// The unterminated headers of a ConfigMap create request.
const POST: &str = "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nhost: a\r\n";

/// Opens a connection and sends `POST` followed by `more`.
async fn begun(handle: &Handle, more: &str) -> DuplexStream {
    let mut far = connect_with(handle, admin(), IDLE_TIMEOUT);
    far.write_all(format!("{POST}{more}").as_bytes()).await.unwrap();
    far
}

async fn code(hears: &mut (impl AsyncRead + Unpin)) -> u16 {
    let mut line = [0_u8; 12];
    tokio::time::timeout(IDLE_TIMEOUT, hears.read_exact(&mut line)).await.unwrap().unwrap();
    String::from_utf8_lossy(&line[9..]).parse().unwrap()
}

/// Creates a ConfigMap over a separate connection and returns the status code.
async fn code_of_another(handle: &Handle, name: &str) -> u16 {
    let body =
        serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
            .to_string();
    code(&mut begun(handle, &format!("content-length: {}\r\n\r\n{body}", body.len())).await).await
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
    for (name, first, rest, refusal) in [
        ("bomb", head("yaml", bomb.len()), bomb, 400),
        ("deep", head("json", deep.len()), deep, 400),
        ("huge", head("json", 100 << 20), " ".repeat(4 << 20), 413),
        ("flood", "x: y\r\n".repeat(HEADERS_MAX / 2), "x: y\r\n".repeat(HEADERS_MAX) + "\r\n", 431),
    ] {
        let (mut hears, mut says) = tokio::io::split(begun(&handle, &first).await);
        assert_eq!(code_of_another(&handle, name).await, 201, "{name}");
        // The server may stop reading before the end.
        let saying = tokio::spawn(async move { says.write_all(rest.as_bytes()).await });
        assert_eq!(code(&mut hears).await, refusal, "{name}");
        assert_eq!(code_of_another(&handle, &format!("after-{name}")).await, 201, "{name}");
        saying.abort();
    }
}

#[tokio::test]
async fn slow_senders_time_out_without_blocking_other_clients() {
    let handle = testing::server().await;
    let mut slow = Vec::new();
    for _ in 0..20 {
        slow.push(begun(&handle, "content-length: 1000\r\n\r\n{").await);
    }
    assert_eq!(code_of_another(&handle, "meanwhile").await, 201);
    tokio::time::pause();
    for far in &mut slow {
        assert_eq!(code(far).await, 504);
    }
}

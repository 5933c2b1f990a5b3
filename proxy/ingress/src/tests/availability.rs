//! Retries, and changes of the configuration or the process while requests run.

use tokio::net::TcpSocket;

use super::*;

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";

#[tokio::test]
async fn refused_connection_is_retried_on_another_endpoint() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let endpoints = [closed.local_addr().unwrap(), echo(false).await, echo(false).await];
    let mut proxy = Proxy::new(forward_all(), &endpoints).await;
    let mut responses = String::new();
    for _ in 0..4 {
        responses += &proxy.check("POST a /", "Content-Length: 5\n\nhello", "hello").await;
    }
    assert!(
        endpoints[1..].iter().all(|address| responses.contains(&address.to_string())),
        "{responses}"
    );
    for (count, status) in [(1, "HTTP/1.1 502"), (0, "HTTP/1.1 503")] {
        proxy.apply(shard("none", Value::Null, &endpoints[..count])).await;
        proxy.check("GET a /", "", status).await;
    }
}

#[tokio::test]
async fn only_idempotent_requests_are_repeated_when_a_pooled_connection_closes() {
    let (backend, address) = listen().await;
    let proxy = Proxy::new(forward_all(), &[address]).await;
    let close = async |mut pooled: TcpStream| drop(read_head(&mut pooled).await);
    let (_, pooled) =
        tokio::join!(proxy.check("GET a /", "", "HTTP/1.1 204"), respond(&backend, NO_CONTENT));
    let (_, (), pooled) = tokio::join!(
        proxy.check("GET a /", "", "HTTP/1.1 204"),
        close(pooled),
        respond(&backend, NO_CONTENT)
    );
    tokio::join!(proxy.check("POST a /", "", "HTTP/1.1 502"), close(pooled));
}

#[tokio::test]
async fn request_to_a_lost_node_moves_to_another_endpoint() {
    let (backend, address) = listen().await;
    let mut proxy = Proxy::new(forward_all(), &[address]).await;
    let mut client = proxy.open(GET).await;
    let _silent = respond(&backend, "").await;
    proxy
        .apply(Update {
            unreachable_addresses: vec![address.ip()],
            ..shard("none", Value::Null, &[echo(false).await])
        })
        .await;
    assert!(read_head(&mut client).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_routes_and_endpoints_fail_no_request() {
    let endpoints = [echo(false).await, echo(false).await];
    let mut proxy = Proxy::new(forward_all(), &endpoints).await;
    let mut client = proxy.open("").await;
    for round in 0..200 {
        let update = shard("main", json!({ "routes": forward_all() }), &[endpoints[round % 2]]);
        client.write_all(GET.as_bytes()).await.unwrap();
        proxy.apply(Update { is_full_sync: round % 3 == 1, ..update }).await;
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn replaced_proxy_passes_its_sockets_on_and_completes_its_requests() {
    let (backend, address) = listen().await;
    let mut old = Proxy::new(forward_all(), &[address]).await;
    let running = old.open(GET).await;
    let mut slow = respond(&backend, "").await;
    old.control = UnixStream::connect(old.directory.path().join("control")).await.unwrap();
    let (_, sockets) = control::receive_handshake(&mut old.control).await.unwrap();
    control::request(&mut old.control, None, &[]).await.unwrap();

    let mut queued = old.open(GET).await;
    let sockets: Vec<_> =
        sockets.into_iter().map(|socket| TcpListener::from_std(socket.into()).unwrap()).collect();
    let mut new = Proxy::start(LIMITS, Arc::new(sockets.try_into().unwrap())).await;
    new.apply(shard("main", json!({ "routes": forward_all() }), &[echo(false).await])).await;
    assert!(read_head(&mut queued).await.starts_with("HTTP/1.1 200"));
    slow.write_all(NO_CONTENT.as_bytes()).await.unwrap();
    let response = read_all(running).await;
    assert!(
        response.starts_with("HTTP/1.1 204") && response.contains("connection: close"),
        "{response}"
    );
    with_timeout(old.task).await.unwrap();
}

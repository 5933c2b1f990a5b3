//! Open-loop load for a chaos run. Each period it creates one object and probes each URL, whether
//! or not earlier requests have completed, and records the results. No request is retried.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Response, Uri};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kontiki_api::resources::CONFIG_MAPS;
use kontiki_client::Client;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{net::TcpStream, runtime::Handle, task::JoinHandle};
use tokio_util::task::AbortOnDropHandle;

/// Time from one request to the next.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Request timeout. Together with `REQUEST_INTERVAL`, it bounds the number of requests in flight.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A write that was acknowledged.
#[derive(Clone, Debug)]
pub struct Write {
    /// Time of the acknowledgement, relative to the start of the load.
    pub acknowledged_at: Duration,
    /// Name of the object.
    pub name: String,
}

/// A probe request that failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Relative to the start of the load.
    pub time: Duration,
    pub message: String,
}

/// The results of probing one URL.
#[derive(Clone, Debug)]
pub struct ProbeResults {
    pub address: String,
    /// Number of completed requests, including failures.
    pub requests: usize,
    pub failures: Vec<Failure>,
}

/// The results of all requests.
#[derive(Clone, Debug, Default)]
pub struct LoadResults {
    /// Acknowledged writes, in order of acknowledgement.
    pub writes: Vec<Write>,
    /// One entry per probed URL.
    pub probes: Vec<ProbeResults>,
}

/// A running load generator. Dropping it stops the requests.
pub struct Load {
    started_at: Instant,
    results: Arc<Mutex<LoadResults>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts creating ConfigMaps in `namespace` and probing each of `addresses` (see
    /// [`parse_probe_url`]).
    #[must_use]
    pub fn start(runtime: &Handle, client: Client, namespace: &str, addresses: &[Uri]) -> Self {
        let probe = |uri: &Uri| ProbeResults {
            address: uri.to_string(),
            requests: 0,
            failures: Vec::new(),
        };
        let results =
            LoadResults { writes: Vec::new(), probes: addresses.iter().map(probe).collect() };
        let started_at = Instant::now();
        let results = Arc::new(Mutex::new(results));
        let mut tasks = vec![runtime.spawn(write_periodically(
            client,
            namespace.to_owned(),
            started_at,
            Arc::clone(&results),
        ))];
        for (index, uri) in addresses.iter().enumerate() {
            tasks.push(runtime.spawn(probe_periodically(
                uri.clone(),
                index,
                started_at,
                Arc::clone(&results),
            )));
        }
        Self { started_at, results, tasks }
    }

    /// Time since the load started.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// A copy of the results so far.
    #[must_use]
    pub fn results(&self) -> LoadResults {
        self.results.lock().clone()
    }

    /// When the last write was acknowledged.
    #[must_use]
    pub fn last_write_time(&self) -> Duration {
        self.results.lock().writes.last().map(|write| write.acknowledged_at).unwrap_or_default()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn write_periodically(
    client: Client,
    namespace: String,
    started_at: Instant,
    results: Arc<Mutex<LoadResults>>,
) {
    let mut ticker = tokio::time::interval(REQUEST_INTERVAL);
    let mut in_flight = tokio::task::JoinSet::new();
    for sequence in 0_u64.. {
        ticker.tick().await;
        while in_flight.try_join_next().is_some() {}
        let client = client.clone();
        let namespace = namespace.clone();
        let results = Arc::clone(&results);
        in_flight.spawn(async move {
            let name = format!("write-{sequence}");
            let object =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            let create = client.create::<Value>(CONFIG_MAPS, &namespace, &object);
            // Record only acknowledged writes: after an error or timeout, the object may or may not
            // exist.
            if let Ok(Ok(_)) = tokio::time::timeout(REQUEST_TIMEOUT, create).await {
                results.lock().writes.push(Write { acknowledged_at: started_at.elapsed(), name });
            }
        });
    }
}

async fn probe_periodically(
    uri: Uri,
    probe_index: usize,
    started_at: Instant,
    results: Arc<Mutex<LoadResults>>,
) {
    let mut ticker = tokio::time::interval(REQUEST_INTERVAL);
    let mut in_flight = tokio::task::JoinSet::new();
    loop {
        ticker.tick().await;
        while in_flight.try_join_next().is_some() {}
        let uri = uri.clone();
        let results = Arc::clone(&results);
        in_flight.spawn(async move {
            let result = tokio::time::timeout(REQUEST_TIMEOUT, probe(&uri)).await;
            let failure = match result {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(format!("{error:#}")),
                Err(_) => Some(format!("no response within {REQUEST_TIMEOUT:?}")),
            };
            let mut results = results.lock();
            let probe_results = &mut results.probes[probe_index];
            probe_results.requests += 1;
            probe_results
                .failures
                .extend(failure.map(|message| Failure { time: started_at.elapsed(), message }));
        });
    }
}

/// Parses a probe URL, which must use plain HTTP and have a host.
pub fn parse_probe_url(text: &str) -> Result<Uri> {
    let uri: Uri = text.parse().with_context(|| format!("{text:?} is not a URL"))?;
    ensure!(
        uri.scheme_str() == Some("http") && uri.host().is_some(),
        "{text:?} is not an http:// URL with a host"
    );
    Ok(uri)
}

/// Sends one request on a new connection. A 5xx response is a failure.
async fn probe(uri: &Uri) -> Result<()> {
    let host = uri.host().context("no host")?;
    let stream = TcpStream::connect((host.trim_matches(['[', ']']), uri.port_u16().unwrap_or(80)))
        .await
        .context("connect")?;
    let status = get(stream, uri).await?.0.status();
    if status.is_server_error() { bail!("{status}") } else { Ok(()) }
}

/// Sends a GET request. Dropping the returned handle closes the connection.
async fn get(
    stream: TcpStream,
    uri: &Uri,
) -> Result<(Response<Incoming>, AbortOnDropHandle<hyper::Result<()>>)> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .context("HTTP handshake")?;
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let authority = uri.authority().context("no host")?.as_str();
    let request = hyper::Request::get(path)
        .header(http::header::HOST, authority)
        .body(Empty::<Bytes>::new())?;
    Ok((sender.send_request(request).await.context("no response")?, connection))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn probe_url_must_be_plain_http() {
        assert!(parse_probe_url("http://127.0.0.1:30080/health").is_ok());
        for wrong in ["https://a/", "127.0.0.1:80", "/path", ""] {
            assert!(parse_probe_url(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn probe_fails_on_5xx_but_not_4xx() {
        for (result, is_fine) in
            [("200 OK", true), ("404 Not Found", true), ("503 Service Unavailable", false)]
        {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let uri: Uri = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let text = format!("HTTP/1.1 {result}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(text.as_bytes()).await.unwrap();
                stream
            };
            let (served, _stream) = tokio::join!(probe(&uri), server);
            assert_eq!(served.is_ok(), is_fine, "{result}");
        }
    }
}

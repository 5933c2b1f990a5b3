//! Sends open-loop probe requests from a client's network namespace, so that they pass through its
//! node's Service proxy rules. No request is retried.
//!
//! A request uses a new connection, or one that [`kept`] holds open, or is one of the [`writes`].

mod kept;
mod writes;

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hasher},
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, stream::FuturesOrdered};
use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};
use http::{HeaderValue, Response, Uri, header};
use http_body_util::BodyExt;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    net::{TcpStream, UdpSocket},
    time::MissedTickBehavior,
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};

use self::{
    kept::{Counters, Pool},
    writes::{Executor, Resolved},
};
use super::{
    client::Client,
    cluster::Cluster,
    results::{ProbeRun, Request, steady_responses},
    scenario::{Exchange, Operation, Probe, Protocol},
};
use crate::link;

/// A probe with its resolved destination.
#[derive(Clone)]
pub struct Endpoint {
    pub probe: Probe,
    destination: Destination,
}

#[derive(Clone)]
enum Destination {
    Single(SingleRequest, SocketAddr),
    Kept { uri: Uri, address: SocketAddr, exchange: Exchange, connections: usize },
    Write { write: Box<Resolved>, verify: Box<Resolved> },
}

/// A request that has a connection or a socket to itself.
#[derive(Clone)]
enum SingleRequest {
    Http(Uri),
    Tcp,
    Dns(Name),
}

/// A running probe. Dropping it stops the requests.
pub struct Prober {
    pub endpoint: Endpoint,
    client: Client,
    /// Completed requests, ordered by start time. A request is appended only after all earlier
    /// requests have completed.
    requests: Arc<Mutex<Vec<Request>>>,
    counters: Arc<Counters>,
    /// The number of connections that were opened before the fault.
    opened_before_fault: usize,
    thread: JoinHandle<Result<()>>,
    stop: DropGuard,
}

impl Prober {
    /// Times are measured from `epoch`.
    pub fn start(endpoint: &Endpoint, client: &Client, epoch: Instant) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let counters = Arc::<Counters>::default();
        let cancel = CancellationToken::new();
        let stop = cancel.clone().drop_guard();
        let generator =
            Generator { probe: endpoint.probe.clone(), epoch, completed: requests.clone(), cancel };
        let work = {
            let destination = endpoint.destination.clone();
            let client = client.clone();
            let counters = Arc::clone(&counters);
            async move |_| {
                Box::pin(generator.run(destination, client, counters)).await;
                Ok(())
            }
        };
        let source = client.clone();
        Self {
            endpoint: endpoint.clone(),
            client: client.clone(),
            requests,
            counters,
            opened_before_fault: 0,
            thread: std::thread::spawn(move || {
                link::run_in_namespace(&source.network_namespace(), work)
            }),
            stop,
        }
    }

    /// Checks that the requests started after `since` end in a steady run of successes with at
    /// least `responses` distinct responses.
    pub fn check_steady(&self, since: Duration, responses: usize) -> Result<()> {
        let name = self.endpoint.probe.name();
        let requests = self.requests.lock();
        let last_error = || {
            requests
                .iter()
                .rev()
                .find_map(Request::error_message)
                .unwrap_or_else(|| "too few responses".to_owned())
        };
        let distinct_count = steady_responses(&requests, self.endpoint.connections(), since)
            .with_context(|| format!("probe {name} is failing: {}", last_error()))?;
        ensure!(
            distinct_count >= responses,
            "probe {name} received {distinct_count} of {responses} distinct responses"
        );
        Ok(())
    }

    /// Checks that the probe is steady, and has sent three requests for each kept connection.
    pub fn check_ready(&self) -> Result<()> {
        let probe = &self.endpoint.probe;
        self.check_steady(Duration::ZERO, probe.distinct_responses)?;
        let requests = self.requests.lock().len();
        ensure!(requests >= 3 * self.endpoint.connections(), "probe {} is starting", probe.name());
        Ok(())
    }

    /// Checks that a ready probe has the connections that it is to test.
    pub fn check_connections(&self) -> Result<()> {
        ensure!(
            self.counters.reused.load(Ordering::Relaxed) >= self.endpoint.connections(),
            "probe {} cannot keep a connection, because the server closes it between requests",
            self.endpoint.probe.name()
        );
        Ok(())
    }

    /// Checks the `verify` of a write probe against the last acknowledged write.
    pub fn check_verification(&self, cancel: &CancellationToken) -> Result<()> {
        let last_id = |request: &Request| request.outcome.as_ref().ok().copied();
        let Some(id) = self.requests.lock().iter().rev().find_map(last_id) else { return Ok(()) };
        self.endpoint
            .verify(&self.client, cancel, async move |verify| verify.check_verification(id).await)
    }

    pub fn mark_fault_start(&mut self) {
        self.opened_before_fault = self.counters.opened.load(Ordering::Relaxed);
    }

    /// Waits for the requests in flight, and returns all requests.
    pub fn finish(self) -> Result<ProbeRun> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the probe thread panicked"))??;
        Ok(ProbeRun {
            requests: std::mem::take(&mut *self.requests.lock()),
            connections: self.endpoint.connections(),
            reconnects: self.counters.opened.load(Ordering::Relaxed) - self.opened_before_fault,
            verification: None,
        })
    }
}

impl Endpoint {
    pub fn resolve(probe: &Probe, cluster: &Cluster) -> Result<Self> {
        let resolve = |operation: &Operation| -> Result<Box<Resolved>> {
            let address = operation.service()?.map(|uri| cluster.service_address(&uri));
            Ok(Box::new(Resolved { operation: operation.clone(), address: address.transpose()? }))
        };
        let destination = match probe.protocol()? {
            Protocol::Http(uri) => {
                let address = cluster.service_address(&uri)?;
                Destination::Single(SingleRequest::Http(uri), address)
            }
            Protocol::Tcp(uri) => {
                Destination::Single(SingleRequest::Tcp, cluster.service_address(&uri)?)
            }
            Protocol::Dns(name) => {
                let address = SocketAddr::from((cluster.spec.cluster_dns(), 53));
                Destination::Single(SingleRequest::Dns(name), address)
            }
            Protocol::Kept(uri, exchange) => {
                let address = cluster.service_address(&uri)?;
                let connections = probe.connections(cluster.count_endpoints(&uri, address.ip())?);
                Destination::Kept { uri, address, exchange, connections }
            }
            Protocol::Write { write, verify } => Destination::Write {
                write: resolve(write).context("write")?,
                verify: resolve(verify).context("verify")?,
            },
        };
        Ok(Self { probe: probe.clone(), destination })
    }

    /// The number of connections that the probe keeps.
    const fn connections(&self) -> usize {
        match self.destination {
            Destination::Kept { connections, .. } => connections,
            _ => 0,
        }
    }

    /// Whether a write probe reads all its writes with one request.
    pub fn verifies_by_listing(&self) -> bool {
        matches!(
            &self.destination,
            Destination::Write { verify, .. } if verify.operation.batch_size().is_none()
        )
    }

    /// Returns those of a write probe's acknowledged `ids` that are not stored.
    pub fn find_lost(
        &self,
        ids: BTreeSet<u64>,
        client: &Client,
        cancel: &CancellationToken,
    ) -> Result<BTreeSet<u64>> {
        self.verify(client, cancel, async move |verify| verify.find_lost(ids).await)
    }

    /// Runs `work` in the client's network namespace, if this is a write probe.
    fn verify<T: Default + Send + 'static>(
        &self,
        client: &Client,
        cancel: &CancellationToken,
        work: impl AsyncFnOnce(Executor) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Destination::Write { verify, .. } = &self.destination else { return Ok(T::default()) };
        let verify = Resolved::clone(verify);
        let namespace = client.network_namespace();
        let client = client.clone();
        let cancel = cancel.clone();
        link::run_in_namespace(&namespace, async move |_| {
            let work = Box::pin(work(Executor::new(verify, client)));
            cancel.run_until_cancelled(work).await.context("interrupted")?
        })
        .with_context(|| format!("verify of probe {}", self.probe.name()))
    }
}

/// Starts a probe's requests at its rate, and records them.
struct Generator {
    probe: Probe,
    epoch: Instant,
    completed: Arc<Mutex<Vec<Request>>>,
    cancel: CancellationToken,
}

impl Generator {
    async fn run(self, destination: Destination, client: Client, counters: Arc<Counters>) {
        match destination {
            Destination::Single(request, address) => {
                self.repeat(async || request.send(address).await).await;
            }
            Destination::Kept { uri, address, exchange, connections } => {
                let pool = Pool::new(uri, address, exchange, connections, counters);
                self.repeat(async || pool.send().await).await;
            }
            Destination::Write { write, .. } => {
                let executor = Executor::new(*write, client);
                self.repeat(async || executor.write(self.probe.timeout).await).await;
            }
        }
    }

    async fn repeat(&self, send: impl AsyncFn() -> Result<u64>) {
        let mut ticks = tokio::time::interval(self.probe.interval());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // The probe's rate and timeout bound the number of requests in flight.
        let mut in_flight = FuturesOrdered::new();
        loop {
            tokio::select! {
                _ = ticks.tick(), if !self.cancel.is_cancelled() => {
                    in_flight.push_back(self.measure(send()));
                }
                Some(request) = in_flight.next() => self.completed.lock().push(request),
                else => break,
            }
        }
    }

    async fn measure(&self, request: impl Future<Output = Result<u64>>) -> Request {
        let started_at = self.epoch.elapsed();
        let outcome = match tokio::time::timeout(self.probe.timeout, request).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow!("no response within {:?}", self.probe.timeout)),
        };
        Request { started_at, ended_at: self.epoch.elapsed(), outcome }
    }
}

impl SingleRequest {
    async fn send(&self, address: SocketAddr) -> Result<u64> {
        match self {
            Self::Tcp => drop(TcpStream::connect(address).await?),
            Self::Http(uri) => {
                let request = http::Request::get(uri).body(String::new())?;
                let (response, _connection) = send_on_new_connection(address, request).await?;
                return hash_body(response).await;
            }
            Self::Dns(name) => {
                let mut query = Message::query();
                query.metadata.recursion_desired = true;
                query.add_query(Query::query(name.clone(), RecordType::A));
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
                socket.connect(address).await?;
                socket.send(&query.to_vec()?).await?;
                let mut buffer = [0; 1500];
                let length = socket.recv(&mut buffer).await?;
                let Message { answers, metadata, .. } = Message::from_vec(&buffer[..length])?;
                ensure!(
                    !answers.is_empty() || metadata.truncation,
                    "no A record: {:?}",
                    metadata.response_code
                );
            }
        }
        Ok(0)
    }
}

/// Dropping the returned handle closes the connection.
async fn send_on_new_connection(
    address: SocketAddr,
    request: http::Request<String>,
) -> Result<(Response<Incoming>, AbortOnDropHandle<hyper::Result<()>>)> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut sender, connection) = http1::handshake(stream).await.context("HTTP handshake")?;
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    Ok((sender.send_request(origin_form(request)?).await.context("no response")?, connection))
}

/// Moves the host from a request's URL to its `Host` header, unless it has one.
fn origin_form(mut request: http::Request<String>) -> Result<http::Request<String>> {
    let uri = request.uri().clone();
    let host = HeaderValue::from_str(uri.authority().context("no host")?.as_str())?;
    request.headers_mut().entry(header::HOST).or_insert(host);
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    *request.uri_mut() = format!("{}{query}", uri.path()).parse()?;
    Ok(request)
}

/// Reads the whole body, also of an error, so that the connection can take another request.
async fn hash_body(mut response: Response<Incoming>) -> Result<u64> {
    let mut hash = DefaultHasher::new();
    while let Some(frame) = response.body_mut().frame().await {
        hash.write(&frame?.into_data().unwrap_or_default());
    }
    ensure!(response.status().as_u16() < 400, "{}", response.status());
    Ok(hash.finish())
}

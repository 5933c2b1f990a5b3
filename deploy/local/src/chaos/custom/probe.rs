//! Sends open-loop probe requests from a node's network namespace, so that they pass through the
//! node's Service proxy rules. Each request uses a new connection and is not retried.

use std::{
    hash::{DefaultHasher, Hasher},
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, stream::FuturesOrdered};
use hickory_proto::{
    op::{Message, Query},
    rr::RecordType,
};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::{
    net::{TcpStream, UdpSocket},
    time::MissedTickBehavior,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    results::{Request, steady_responses},
    scenario::{Probe, Protocol},
};
use crate::{chaos::load, link};

/// A probe with its resolved destination.
#[derive(Clone)]
pub struct Endpoint {
    pub probe: Probe,
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// A running probe. Dropping it stops the requests.
pub struct Prober {
    pub probe: Probe,
    /// Completed requests, ordered by start time. A request is appended only after all earlier
    /// requests have completed.
    requests: Arc<Mutex<Vec<Request>>>,
    thread: JoinHandle<Result<()>>,
    stop: DropGuard,
}

impl Prober {
    /// Times are measured from `epoch`.
    pub fn start(endpoint: Endpoint, namespace: PathBuf, epoch: Instant) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let cancel = CancellationToken::new();
        let probe = endpoint.probe.clone();
        let completed = Arc::clone(&requests);
        let stop = cancel.clone().drop_guard();
        let thread = std::thread::spawn(move || {
            link::run_in_namespace(&namespace, async move |_| {
                endpoint.run(epoch, &completed, &cancel).await;
                Ok(())
            })
        });
        Self { probe, requests, thread, stop }
    }

    /// Checks that the requests started after `since` end in a steady run of successes with at
    /// least `responses` distinct responses.
    pub fn check_steady(&self, since: Duration, responses: usize) -> Result<()> {
        let name = self.probe.name();
        let requests = self.requests.lock();
        let last_error = || {
            requests
                .iter()
                .rev()
                .find_map(Request::error_message)
                .unwrap_or_else(|| "too few responses".to_owned())
        };
        let distinct_count = steady_responses(&requests, since)
            .with_context(|| format!("probe {name} is failing: {}", last_error()))?;
        ensure!(
            distinct_count >= responses,
            "probe {name} received {distinct_count} of {responses} distinct responses"
        );
        Ok(())
    }

    /// Waits for the requests in flight, and returns all requests.
    pub fn finish(self) -> Result<Vec<Request>> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the probe thread panicked"))??;
        Ok(std::mem::take(&mut *self.requests.lock()))
    }
}

impl Endpoint {
    async fn run(
        &self,
        epoch: Instant,
        completed: &Mutex<Vec<Request>>,
        cancel: &CancellationToken,
    ) {
        let mut ticks = tokio::time::interval(self.probe.interval());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // The probe's rate and timeout bound the number of requests in flight.
        let mut in_flight = FuturesOrdered::new();
        loop {
            tokio::select! {
                _ = ticks.tick(), if !cancel.is_cancelled() => in_flight.push_back(self.measure(epoch)),
                Some(request) = in_flight.next() => completed.lock().push(request),
                else => break,
            }
        }
    }

    async fn measure(&self, epoch: Instant) -> Request {
        let started_at = epoch.elapsed();
        let outcome = match tokio::time::timeout(self.probe.timeout, self.send()).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow!("no response within {:?}", self.probe.timeout)),
        };
        Request { started_at, ended_at: epoch.elapsed(), outcome }
    }

    async fn send(&self) -> Result<u64> {
        let mut body = DefaultHasher::new();
        match &self.protocol {
            Protocol::Tcp(_) => drop(TcpStream::connect(self.address).await?),
            Protocol::Http(uri) => {
                let (mut response, _connection) =
                    load::get(TcpStream::connect(self.address).await?, uri).await?;
                ensure!(response.status().as_u16() < 400, "{}", response.status());
                while let Some(frame) = response.body_mut().frame().await {
                    body.write(&frame?.into_data().unwrap_or_default());
                }
            }
            Protocol::Dns(name) => {
                let mut query = Message::query();
                query.metadata.recursion_desired = true;
                query.add_query(Query::query(name.clone(), RecordType::A));
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
                socket.connect(self.address).await?;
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
        Ok(body.finish())
    }
}

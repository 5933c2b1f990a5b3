//! etcd's gateway: a TCP proxy in front of a cluster.
//!
//! Invariant: a member that failed to accept a connection is tried last until its retry delay ends,
//! so no client waits for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Timeout for connecting to a member, after which the next member is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after a failed `accept`, which usually means that file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A TCP proxy that forwards connections to the members of a cluster, round-robin.
#[derive(Debug)]
pub struct Gateway {
    /// Listen address, as `HOST:PORT`.
    pub listen: String,
    /// Each member's client URL or `HOST:PORT`.
    pub members: Vec<String>,
    /// How long a member is tried last after a failed connection.
    pub retry_delay: Duration,
}

impl Gateway {
    /// Serves until `cancel` is cancelled. Calls `ready` once it is listening.
    pub async fn serve(self, ready: impl FnOnce(), cancel: CancellationToken) -> Result<()> {
        let listener = TcpListener::bind(&self.listen)
            .await
            .with_context(|| format!("cannot listen on {}", self.listen))?;
        let members = Members::new(&self.members, self.retry_delay);
        tracing::info!(endpoints = members.addresses.join(","), "ready to proxy client requests");
        ready();
        serve(listener, members, cancel).await;
        Ok(())
    }
}

/// The member addresses, with the time of each one's last connection failure.
struct Members {
    addresses: Vec<String>,
    failed: Mutex<Vec<Option<Instant>>>,
    delay: Duration,
    rotation: AtomicUsize,
}

impl Members {
    /// Each endpoint is a URL or `HOST:PORT`.
    fn new(endpoints: &[String], delay: Duration) -> Self {
        let address = |endpoint: &String| {
            endpoint.split_once("://").map_or(endpoint.as_str(), |(_, rest)| rest).to_owned()
        };
        let addresses: Vec<String> = endpoints.iter().map(address).collect();
        let failed = Mutex::new(vec![None; addresses.len()]);
        Self { addresses, failed, delay, rotation: AtomicUsize::new(0) }
    }

    /// Tries the members one at a time and returns the first successful connection.
    async fn connect(&self) -> io::Result<TcpStream> {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let order = order(&self.failed.lock(), rotation, Instant::now(), self.delay);
        let mut last_error = io::Error::from(io::ErrorKind::NotFound);
        for member in order {
            let address = &self.addresses[member];
            let connected =
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            self.record_result(member, connected.is_err());
            match connected {
                Ok(stream) => return Ok(stream),
                Err(error) => {
                    tracing::warn!(
                        address,
                        %error,
                        "deactivated endpoint due to connection failure",
                    );
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    fn record_result(&self, member: usize, failed: bool) {
        self.failed.lock()[member] = failed.then(Instant::now);
    }
}

/// Returns the order in which to try the members: round-robin, except that members that failed less
/// than `delay` ago come last.
fn order(failed: &[Option<Instant>], rotation: usize, now: Instant, delay: Duration) -> Vec<usize> {
    let members = failed.len();
    let mut order: Vec<usize> =
        (0..members).map(|step| (rotation % members + step) % members).collect();
    order.sort_by_key(|member| {
        failed[*member].is_some_and(|since| now.saturating_duration_since(since) < delay)
    });
    order
}

/// Forwards connections until `cancel` is cancelled.
async fn serve(listener: TcpListener, members: Members, cancel: CancellationToken) {
    let members = Arc::new(members);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = cancel.cancelled() => return,
        };
        match accepted {
            Ok((client, _)) => drop(tokio::spawn(forward(client, members.clone(), cancel.clone()))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn forward(mut client: TcpStream, members: Arc<Members>, cancel: CancellationToken) {
    // If no member is reachable, close the client's connection.
    let Ok(mut member) = members.connect().await else { return };
    for stream in [&client, &member] {
        drop(stream.set_nodelay(true));
    }
    tokio::select! {
        // Ignore copy errors: both sides see the connection close.
        ended = tokio::io::copy_bidirectional(&mut client, &mut member) => drop(ended),
        () = cancel.cancelled() => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn order_is_round_robin_with_failed_members_last() {
        let now = Instant::now();
        let delay = Duration::from_secs(60);
        assert_eq!(order(&[None, None, None], 4, now, delay), [1, 2, 0]);
        assert_eq!(order(&[None, Some(now), None], 4, now, delay), [2, 0, 1]);
        assert_eq!(
            order(&[None, Some(now), None], 4, now + delay, delay),
            [1, 2, 0],
            "a failed member regains its position after the retry delay"
        );
        assert_eq!(
            order(&[Some(now)], 7, now, delay),
            [0],
            "the only member is tried even if it failed"
        );
    }

    #[tokio::test]
    async fn gateway_skips_unreachable_members() {
        let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unreachable = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let endpoints = [format!("http://{unreachable}"), member.local_addr().unwrap().to_string()];
        tokio::spawn(async move {
            while let Ok((mut client, _)) = member.accept().await {
                let mut received = [0; 4];
                client.read_exact(&mut received).await.unwrap();
                client.write_all(&received).await.unwrap();
            }
        });
        let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = gateway.local_addr().unwrap();
        let cancel = CancellationToken::new();
        let serving = tokio::spawn(serve(
            gateway,
            Members::new(&endpoints, Duration::from_secs(60)),
            cancel.clone(),
        ));
        for _ in 0..3 {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(b"ping").await.unwrap();
            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            assert_eq!(response, b"ping");
        }
        cancel.cancel();
        serving.await.unwrap();
    }
}

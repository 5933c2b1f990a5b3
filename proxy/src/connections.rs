//! Accepts connections on a port of the node and serves each in its own task.
//!
//! Any pod can connect, and the kubelet runs in the same process, so connections are limited per
//! client, and their total stays below the file descriptor limit.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Limits on concurrent connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub total: usize,
    /// Per client IP address.
    pub per_client: usize,
}

/// Counts open connections per client.
pub struct ConnectionLimiter {
    limits: Limits,
    counts: Mutex<HashMap<IpAddr, usize>>,
}

/// Counts one connection against the limits until it is dropped.
pub struct Permit {
    limiter: Arc<ConnectionLimiter>,
    client: IpAddr,
}

impl ConnectionLimiter {
    pub fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self { limits, counts: Mutex::default() })
    }

    /// Returns a permit for a new connection, or `None` if a limit is reached.
    pub fn acquire(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let mut counts = self.counts.lock();
        let total = counts.values().sum::<usize>();
        let client_count = counts.get(&client).copied().unwrap_or(0);
        if total >= self.limits.total || client_count >= self.limits.per_client {
            return None;
        }
        counts.insert(client, client_count + 1);
        Some(Permit { limiter: Arc::clone(self), client })
    }

    /// Whether no client is tracked.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.counts.lock().is_empty()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock();
        let remaining = counts.remove(&self.client).unwrap_or(0).saturating_sub(1);
        if remaining > 0 {
            counts.insert(self.client, remaining);
        }
    }
}

/// Passes each connection to `handle_connection` until `cancel` fires, then waits up to
/// `drain_timeout` before closing the remaining connections. A connection over the limits is closed
/// immediately.
pub async fn serve<HandlerFuture: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    limits: Limits,
    handle_connection: impl Fn(TcpStream, SocketAddr) -> HandlerFuture,
    drain_timeout: Duration,
    cancel: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let close = CancellationToken::new();
    let _close = close.clone().drop_guard();
    let limiter = ConnectionLimiter::new(limits);
    while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
        let Ok((stream, client_address)) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(permit) = limiter.acquire(client_address.ip()) else { continue };
        let connection =
            close.clone().run_until_cancelled_owned(handle_connection(stream, client_address));
        tasks.spawn(async move {
            connection.await;
            drop(permit);
        });
    }
    drop(listener);
    tasks.close();
    drop(tokio::time::timeout(drain_timeout, tasks.wait()).await);
}

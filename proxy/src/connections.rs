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
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Limits on concurrent connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Total across all clients.
    pub all: usize,
    /// Per client IP address.
    pub each: usize,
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
        let all = counts.values().sum::<usize>();
        let own = counts.get(&client).copied().unwrap_or(0);
        if all >= self.limits.all || own >= self.limits.each {
            return None;
        }
        counts.insert(client, own + 1);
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
        let left = counts.remove(&self.client).unwrap_or(0).saturating_sub(1);
        if left > 0 {
            counts.insert(self.client, left);
        }
    }
}

/// Passes each connection to `converse` until `cancel` fires, then waits up to `drain` before
/// closing the remaining connections. A connection over the limits is closed immediately.
pub async fn serve<Conversation: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    limits: Limits,
    converse: impl Fn(TcpStream, SocketAddr) -> Conversation,
    drain: Duration,
    cancel: CancellationToken,
) {
    let open = TaskTracker::new();
    let close = CancellationToken::new();
    let _close = close.clone().drop_guard();
    let guests = ConnectionLimiter::new(limits);
    while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
        let Ok((stream, from)) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let Some(seat) = guests.acquire(from.ip()) else { continue };
        let conversation = close.clone().run_until_cancelled_owned(converse(stream, from));
        open.spawn(async move {
            conversation.await;
            drop(seat);
        });
    }
    drop(listener);
    open.close();
    drop(tokio::time::timeout(drain, open.wait()).await);
}

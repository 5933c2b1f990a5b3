//! Holds a node's poll until its subject changes, so that an idle node costs a server few requests.

use std::time::Duration;

use futures::future::BoxFuture;

use super::Routes;

/// The longest wait of a long poll. It is below the client's request deadline.
const TIMEOUT: Duration = Duration::from_secs(25);

impl Routes {
    /// A future that completes when the client should poll again. `None` on a server without a
    /// leader, which may miss changes.
    pub(super) fn long_poll_until(
        &self,
        changed: impl Future + Send + 'static,
    ) -> Option<BoxFuture<'static, ()>> {
        let api = self.context.api.server();
        let mut leaderless = api.storage.leader_lost.clone();
        let shutdown = api.shutdown.clone();
        if *leaderless.borrow() {
            return None;
        }
        let timeout = TIMEOUT.mul_f64(rand::random_range(0.8..1.0));
        Some(Box::pin(async move {
            tokio::select! {
                _ = changed => {}
                _ = leaderless.wait_for(|leaderless| *leaderless) => {}
                () = shutdown.cancelled() => {}
                () = tokio::time::sleep(timeout) => {}
            }
        }))
    }
}

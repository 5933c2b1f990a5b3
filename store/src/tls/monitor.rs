//! Applies a change of the TLS files to an open connection.
//!
//! Any change marks the connection as outdated, and its user replaces it between two requests. If
//! the remote certificate no longer verifies, the connection also fails after a grace period.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_host::interruptible::Interruptible;
use kontiki_host::reload::{RELOAD_POLL_INTERVAL, Reloading};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::Io;

/// Time for requests in flight to finish. A member cannot see that its peer has a new certificate,
/// so it may still be using a connection from before that when the old CA is removed.
const GRACE: Duration = Duration::from_secs(1);

/// The default monitor has no files.
#[derive(Default)]
pub(super) struct Monitor(Arc<AtomicBool>);

impl Monitor {
    /// Monitors a connection whose handshake used the configuration `config`. `trusts` gets the
    /// leaf, the intermediates and the time of the handshake: as in etcd, a connection may outlive
    /// its certificate.
    pub(super) fn start<T: Send + Sync + 'static>(
        tls: Arc<Reloading<T>>,
        mut config: Arc<T>,
        stream: tokio_rustls::TlsStream<impl Io + 'static>,
        trusts: impl Fn(&T, &CertificateDer<'static>, &[CertificateDer<'static>], UnixTime) -> bool
        + Send
        + 'static,
    ) -> (Box<dyn Io>, Self) {
        let Some((leaf, intermediates)) =
            stream.get_ref().1.peer_certificates().and_then(<[_]>::split_first)
        else {
            return (Box::new(stream), Self::default());
        };
        let leaf = leaf.clone();
        let intermediates = intermediates.to_vec();
        let handshake_time = UnixTime::now();
        let state = Arc::new(AtomicBool::default());
        let shared = state.clone();
        let stream = Interruptible::new(stream, async move {
            loop {
                tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
                let current = tls.recent();
                if Arc::ptr_eq(&current, &config) {
                    continue;
                }
                config = current;
                shared.store(true, Ordering::Relaxed);
                if !trusts(config.as_ref(), &leaf, &intermediates, handshake_time) {
                    break;
                }
            }
            tokio::time::sleep(GRACE).await;
        });
        (Box::new(stream), Self(state))
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

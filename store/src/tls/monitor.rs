//! Applies a change of the TLS files to an open connection.
//!
//! Any change marks the connection as outdated, and its user replaces it between two requests. If the remote certificate
//! no longer verifies, the connection also fails after a grace period.

use std::io::{Error, ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use kontiki_host::reload::{POLL, Reloading};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio_util::task::AbortOnDropHandle;

/// Time for requests in flight to finish. A member cannot see that its peer has a new certificate, so it may still be using a
/// connection from before that when the old CA is removed.
const GRACE: Duration = Duration::from_secs(1);

/// The halves of a connection, which different tasks may poll.
#[derive(Clone, Copy)]
pub(super) enum Half {
    Read,
    Write,
}

#[derive(Default)]
struct State {
    is_outdated: AtomicBool,
    is_untrusted: AtomicBool,
    /// Indexed by [`Half`].
    wakers: [AtomicWaker; 2],
}

/// The default monitor has no files, and never ends its connection.
#[derive(Default)]
pub(super) struct Monitor(Option<(Arc<State>, AbortOnDropHandle<()>)>);

impl Monitor {
    /// Monitors a connection whose handshake used the configuration `used` and received `chain`. `trusts` gets the leaf, the
    /// intermediates and the time of the handshake: as in etcd, a connection may outlive its certificate.
    pub(super) fn start<T: Send + Sync + 'static>(
        tls: Arc<Reloading<T>>,
        mut used: Arc<T>,
        chain: Option<&[CertificateDer<'static>]>,
        trusts: impl Fn(&T, &CertificateDer<'static>, &[CertificateDer<'static>], UnixTime) -> bool + Send + 'static,
    ) -> Self {
        let Some((leaf, others)) = chain.and_then(<[_]>::split_first) else { return Self::default() };
        let (leaf, others, opened) = (leaf.clone(), others.to_vec(), UnixTime::now());
        let state = Arc::new(State::default());
        let shared = state.clone();
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(POLL).await;
                let current = tls.recent();
                if Arc::ptr_eq(&current, &used) {
                    continue;
                }
                used = current;
                shared.is_outdated.store(true, Ordering::Relaxed);
                if !trusts(used.as_ref(), &leaf, &others, opened) {
                    break;
                }
            }
            tokio::time::sleep(GRACE).await;
            shared.is_untrusted.store(true, Ordering::Release);
            shared.wakers.iter().for_each(AtomicWaker::wake);
        });
        Self(Some((state, AbortOnDropHandle::new(task))))
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.0.as_ref().is_some_and(|(state, _)| state.is_outdated.load(Ordering::Relaxed))
    }

    /// Fails if the remote certificate is not trusted, and otherwise polls `io`.
    pub(super) fn poll<R>(
        &self,
        half: Half,
        context: &mut Context<'_>,
        io: impl FnOnce(&mut Context<'_>) -> Poll<Result<R>>,
    ) -> Poll<Result<R>> {
        let Some((state, _)) = &self.0 else { return io(context) };
        state.check()?;
        let polled = io(context);
        if polled.is_pending() {
            state.wakers[half as usize].register(context.waker());
            state.check()?;
        }
        polled
    }
}

impl State {
    fn check(&self) -> Result<()> {
        if self.is_untrusted.load(Ordering::Acquire) {
            return Err(Error::new(ErrorKind::ConnectionAborted, "the CA of the remote certificate is no longer trusted"));
        }
        Ok(())
    }
}

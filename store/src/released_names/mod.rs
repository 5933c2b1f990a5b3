//! The released names of renamed methods, kept for backward compatibility. Each forwards to the
//! current name. Renamed types, functions and constants are re-exported in their own modules.

mod auth;
mod connections;
mod metrics;
mod raft;
mod service;
mod state;

use std::io::Error as IoError;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::address::Address;
use crate::coalescing::CoalescingIo;
use crate::error::Error;
use crate::mvcc::counts::{CachedCount, CountingScan, Counts};
use crate::mvcc::range::KeyRange;
use crate::socket::{BindError, Bound};
use crate::watch::parking::{Parked, Parking};
use crate::watch::resume::ResumeMode;
use crate::watch::{Batch, Position, WatchError};

#[doc(hidden)]
impl Address {
    #[must_use]
    pub fn is_callable(&self) -> bool {
        self.is_valid_authority()
    }
}

#[doc(hidden)]
impl<S: AsyncRead + AsyncWrite + Unpin> CoalescingIo<S> {
    pub fn begin_turn(&self) {
        self.cork();
    }

    pub fn end_turn(&self, context: &mut Context<'_>) -> Result<(), IoError> {
        self.uncork(context)
    }

    pub fn poll_turn<F: Future>(
        &self,
        writer: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        self.poll_corked(writer, context)
    }
}

#[doc(hidden)]
impl Error {
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.is_indeterminate()
    }
}

#[doc(hidden)]
impl Bound {
    pub async fn to(address: &Address) -> Result<Self, BindError> {
        Self::bind(address).await
    }
}

#[doc(hidden)]
impl Counts {
    pub fn note(&mut self, revision: i64, key: &[u8], delta: isize) {
        self.record_delta(revision, key, delta);
    }

    pub fn bound(&mut self, keys: usize) {
        self.reset_if_oversized(keys);
    }

    #[must_use]
    pub fn tally(&self, range: &KeyRange, revision: i64) -> CachedCount {
        self.lookup(range, revision)
    }

    pub fn learn(&mut self, scan: &CountingScan, revision: i64) {
        self.record_scan(scan, revision);
    }
}

#[doc(hidden)]
impl CountingScan {
    pub fn pass(&mut self, key: &[u8]) {
        self.add_key(key);
    }
}

#[doc(hidden)]
impl Parking {
    pub fn tell<'a>(
        &self,
        changes: impl IntoIterator<Item = (i64, impl IntoIterator<Item = &'a Bytes>)>,
        last: i64,
    ) {
        self.record_changes(changes, last);
    }

    pub fn announce(&self) {
        self.notify_woken();
    }
}

#[doc(hidden)]
impl<T> Parked<T> {
    pub async fn stirred(&self) {
        self.wait_for_wakeup().await;
    }
}

#[doc(hidden)]
impl Position {
    #[must_use]
    pub fn follows(&self) -> bool {
        self.is_live()
    }
}

#[doc(hidden)]
impl ResumeMode {
    pub fn of(
        from: i64,
        is_live: bool,
        compacted: impl FnOnce() -> i64,
    ) -> Result<Self, WatchError> {
        Self::new(from, is_live, compacted)
    }

    #[must_use]
    pub fn through_memory(self, batch: Batch, compacted: impl FnOnce() -> i64) -> Batch {
        self.filter_cached(batch, compacted)
    }
}

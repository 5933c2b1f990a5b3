//! The released names of renamed methods in [`crate::metrics`].

use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;

use crate::error::Error;
use crate::metrics::Promotions;
use crate::metrics::changes::{ChangeMetrics, CompactionTimer};
use crate::metrics::endpoints::EndpointMetrics;
use crate::metrics::peers::{PeerCounters, Peers};
use crate::metrics::requests::{GaugeGuard, RequestMetrics};
use crate::metrics::snapshots::{Snapshots, Transfer};

#[doc(hidden)]
impl<'a> CompactionTimer<'a> {
    #[must_use]
    pub fn begin(changes: &'a ChangeMetrics) -> Self {
        Self::start(changes)
    }

    pub fn removed(&self, versions: usize) {
        self.record_batch(versions);
    }

    pub fn go_on(&mut self) {
        self.start_batch();
    }

    pub fn end(self) -> Duration {
        self.finish()
    }
}

#[doc(hidden)]
impl EndpointMetrics {
    pub fn checked(&self, endpoint: &'static str, check: &'static str, succeeded: bool) {
        self.record_check(endpoint, check, succeeded);
    }

    pub fn written(&self, succeeded: bool) {
        self.record_scrape(succeeded);
    }
}

#[doc(hidden)]
impl Promotions {
    pub fn note<T>(&self, result: &Result<T, Error>) {
        self.record(result);
    }
}

#[doc(hidden)]
impl Peers {
    #[must_use]
    pub fn of(&self, member: u64) -> PeerCounters {
        self.counters(member)
    }

    pub fn lost(&self, member: u64, peer: u64) {
        self.record_disconnect(member, peer);
    }
}

#[doc(hidden)]
impl RequestMetrics {
    pub fn failed(&self, stream: &'static str) {
        self.record_stream_failure(stream);
    }
}

#[doc(hidden)]
impl GaugeGuard {
    #[must_use]
    pub fn many(gauge: &Gauge, count: i64) -> Self {
        Self::with_count(gauge, count)
    }
}

#[doc(hidden)]
impl Snapshots {
    pub fn saved(&self, total: Duration, fsync: Duration) {
        self.record_save(total, fsync);
    }
}

#[doc(hidden)]
impl Transfer {
    pub fn done(self) {
        self.mark_succeeded();
    }
}

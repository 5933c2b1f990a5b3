//! Metrics of the client requests that this member serves: reads, transactions, watches and leases.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{GaugeGuard as Counted, RequestMetrics as Served};

/// Client request metrics. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct RequestMetrics {
    /// Number of range requests.
    pub ranges: Counter,
    /// Number of transaction requests.
    pub transactions: Counter,
    /// Number of open watch streams.
    pub watch_streams: Gauge,
    /// Number of watches on all streams.
    pub watches: Gauge,
    /// Number of watches that lag behind, because they started at a past revision or their client
    /// is not reading.
    pub slow_watches: Gauge,
    /// Events that were sent to watches.
    pub events: Counter,
    /// Number of events blocked on a client that is not reading.
    pub pending_events: Gauge,
    /// Streams that ended for a reason other than client cancellation.
    failures: Family<[(&'static str, &'static str); 2], Counter>,
    /// Number of leases granted to clients.
    pub leases_granted: Counter,
    /// Number of leases revoked by clients.
    pub leases_revoked: Counter,
    /// Number of lease renewals.
    pub leases_renewed: Counter,
    /// Number of leases that expired while this member was the leader.
    pub leases_expired: Counter,
}

impl RequestMetrics {
    /// Records a receive error on a client stream.
    pub fn record_stream_failure(&self, stream: &'static str) {
        self.failures.get_or_create(&[("API", stream), ("Type", "receive")]).inc();
    }

    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("etcd_mvcc_range", "Number of range requests", self.ranges.clone());
        registry.register("etcd_mvcc_txn", "Number of transactions", self.transactions.clone());
        let failures = self.failures.clone();
        registry.register(
            "etcd_network_server_stream_failures",
            "Number of failed client streams",
            failures,
        );
        // The first four are gauges despite their `_total` suffix.
        let debugging = registry.sub_registry_with_prefix("etcd_debugging");
        debugging.register(
            "mvcc_watch_stream_total",
            "Number of open watch streams",
            self.watch_streams.clone(),
        );
        debugging.register("mvcc_watcher_total", "Number of active watchers", self.watches.clone());
        debugging.register(
            "mvcc_slow_watcher_total",
            "Number of watchers that lag behind",
            self.slow_watches.clone(),
        );
        debugging.register(
            "mvcc_pending_events_total",
            "Number of events queued for clients",
            self.pending_events.clone(),
        );
        debugging.register("mvcc_events", "Number of events sent to watchers", self.events.clone());
        debugging.register(
            "lease_granted",
            "Number of leases granted",
            self.leases_granted.clone(),
        );
        debugging.register(
            "lease_revoked",
            "Number of leases revoked by clients",
            self.leases_revoked.clone(),
        );
        debugging.register(
            "lease_renewed",
            "Number of lease renewals",
            self.leases_renewed.clone(),
        );
        debugging.register(
            "server_lease_expired",
            "Number of expired leases",
            self.leases_expired.clone(),
        );
    }
}

/// A guard that increments a gauge and decrements it on drop.
#[derive(Debug)]
pub struct GaugeGuard(Gauge, i64);

impl GaugeGuard {
    /// Increments `gauge` by one.
    #[must_use]
    pub fn new(gauge: &Gauge) -> Self {
        Self::with_count(gauge, 1)
    }

    /// Increments `gauge` by `count`.
    #[must_use]
    pub fn with_count(gauge: &Gauge, count: i64) -> Self {
        gauge.inc_by(count);
        Self(gauge.clone(), count)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec_by(self.1);
    }
}

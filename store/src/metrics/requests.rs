//! Metrics of the client requests that this member serves: reads, transactions, watches and leases.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The counters; clones share them.
#[derive(Clone, Debug, Default)]
pub struct Served {
    /// Reads.
    pub ranges: Counter,
    /// Transactions.
    pub transactions: Counter,
    /// Streams of watches that are open.
    pub watch_streams: Gauge,
    /// Watches on them.
    pub watches: Gauge,
    /// Those that have not read yet all that there is: they began in the past, or their client takes nothing.
    pub slow_watches: Gauge,
    /// Events that were sent to watches.
    pub events: Counter,
    /// Events that wait for a client who takes nothing.
    pub pending_events: Gauge,
    /// Streams that ended for another reason than that their client went.
    failures: Family<[(&'static str, &'static str); 2], Counter>,
    /// Leases that clients were granted.
    pub leases_granted: Counter,
    /// Leases that clients have ended.
    pub leases_revoked: Counter,
    /// Leases that clients have kept alive.
    pub leases_renewed: Counter,
    /// Leases that ended by themselves while this member led.
    pub leases_expired: Counter,
}

impl Served {
    /// A client's next message on a stream could not be read.
    pub fn failed(&self, stream: &'static str) {
        self.failures.get_or_create(&[("API", stream), ("Type", "receive")]).inc();
    }

    /// Adds them to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("etcd_mvcc_range", "Number of range requests", self.ranges.clone());
        registry.register("etcd_mvcc_txn", "Number of transactions", self.transactions.clone());
        let failures = self.failures.clone();
        registry.register("etcd_network_server_stream_failures", "Number of failed client streams", failures);
        // Gauges, whose names end as if they were counters.
        let debugging = registry.sub_registry_with_prefix("etcd_debugging");
        debugging.register("mvcc_watch_stream_total", "Number of open watch streams", self.watch_streams.clone());
        debugging.register("mvcc_watcher_total", "Number of active watchers", self.watches.clone());
        debugging.register("mvcc_slow_watcher_total", "Number of watchers that lag behind", self.slow_watches.clone());
        debugging.register("mvcc_pending_events_total", "Number of events queued for clients", self.pending_events.clone());
        debugging.register("mvcc_events", "Number of events sent to watchers", self.events.clone());
        debugging.register("lease_granted", "Number of leases granted", self.leases_granted.clone());
        debugging.register("lease_revoked", "Number of leases revoked by clients", self.leases_revoked.clone());
        debugging.register("lease_renewed", "Number of lease renewals", self.leases_renewed.clone());
        debugging.register("server_lease_expired", "Number of expired leases", self.leases_expired.clone());
    }
}

/// More of something for as long as this is there.
#[derive(Debug)]
pub struct Counted(Gauge, i64);

impl Counted {
    /// Counts one more.
    #[must_use]
    pub fn new(gauge: &Gauge) -> Self {
        Self::many(gauge, 1)
    }

    /// Counts so many more.
    #[must_use]
    pub fn many(gauge: &Gauge, count: i64) -> Self {
        gauge.inc_by(count);
        Self(gauge.clone(), count)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec_by(self.1);
    }
}

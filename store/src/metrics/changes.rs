//! Metrics of changes to this member's state: keys put and deleted, and versions removed by compaction.

use std::time::{Duration, Instant, SystemTime};

use kontiki_metrics::doubling;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The counters; clones share them.
#[derive(Clone, Debug)]
pub struct Changes {
    /// Keys put.
    pub puts: Counter,
    /// Bytes of these keys and their values.
    pub put_bytes: Gauge,
    /// Keys deleted.
    pub deletes: Counter,
    /// Versions of keys that compaction has removed.
    removed: Counter,
    /// Milliseconds of removing those that go together.
    step: Histogram,
    /// Milliseconds of cleaning up after a compaction.
    whole: Histogram,
    /// When that was done last, in seconds since 1970.
    last: Gauge,
}

impl Default for Changes {
    fn default() -> Self {
        let (puts, put_bytes, deletes, removed, last) = Default::default();
        // As etcd has them: a millisecond to four seconds, and a tenth of a second to a quarter of an hour.
        Self { puts, put_bytes, deletes, removed, step: doubling(1.0, 13), whole: doubling(100.0, 14), last }
    }
}

impl Changes {
    /// Adds them to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("etcd_mvcc_put", "Number of keys written", self.puts.clone());
        registry.register("etcd_mvcc_delete", "Number of keys deleted", self.deletes.clone());
        let debugging = registry.sub_registry_with_prefix("etcd_debugging_mvcc");
        debugging.register("total_put_size_in_bytes", "Total size of keys and values written by puts", self.put_bytes.clone());
        debugging.register("db_compaction_keys", "Number of key versions removed by compaction", self.removed.clone());
        debugging.register("db_compaction_last", "Unix time of the last compaction", self.last.clone());
        let (step, whole) = (self.step.clone(), self.whole.clone());
        debugging.register("db_compaction_pause_duration_milliseconds", "Duration of one compaction batch", step);
        debugging.register("db_compaction_total_duration_milliseconds", "Duration of a complete compaction", whole);
    }
}

/// Cleaning up after a compaction, while it is under way.
#[derive(Debug)]
pub struct Cleaning<'a> {
    changes: &'a Changes,
    begin: Instant,
    step: Instant,
}

impl<'a> Cleaning<'a> {
    /// It begins.
    #[must_use]
    pub fn begin(changes: &'a Changes) -> Self {
        let now = Instant::now();
        Self { changes, begin: now, step: now }
    }

    /// A step has removed so many versions.
    pub fn removed(&self, versions: usize) {
        self.changes.removed.inc_by(versions as u64);
        self.changes.step.observe(milliseconds(self.step.elapsed()));
    }

    /// After a rest comes the next step.
    pub fn go_on(&mut self) {
        self.step = Instant::now();
    }

    /// Nothing is left; returns how long it took.
    pub fn end(self) -> Duration {
        let taken = self.begin.elapsed();
        self.changes.whole.observe(milliseconds(taken));
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.changes.last.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        taken
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

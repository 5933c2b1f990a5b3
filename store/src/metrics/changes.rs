//! Metrics of changes to this member's state: keys put and deleted, and versions removed by
//! compaction.

use std::time::{Duration, Instant, SystemTime};

use kontiki_metrics::doubling;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// Write and compaction metrics. Clones share the same values.
#[derive(Clone, Debug)]
pub struct Changes {
    /// Number of keys written.
    pub puts: Counter,
    /// Total bytes of keys and values written.
    pub put_bytes: Gauge,
    /// Keys deleted.
    pub deletes: Counter,
    /// Versions of keys that compaction has removed.
    removed: Counter,
    /// Duration of one compaction batch, in milliseconds.
    step: Histogram,
    /// Duration of a complete physical compaction, in milliseconds.
    whole: Histogram,
    /// Unix time of the last compaction, in seconds.
    last: Gauge,
}

impl Default for Changes {
    fn default() -> Self {
        let (puts, put_bytes, deletes, removed, last) = Default::default();
        // etcd's buckets: 1 ms to about 4 s, and 100 ms to about 14 minutes.
        Self {
            puts,
            put_bytes,
            deletes,
            removed,
            step: doubling(1.0, 13),
            whole: doubling(100.0, 14),
            last,
        }
    }
}

impl Changes {
    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("etcd_mvcc_put", "Number of keys written", self.puts.clone());
        registry.register("etcd_mvcc_delete", "Number of keys deleted", self.deletes.clone());
        let debugging = registry.sub_registry_with_prefix("etcd_debugging_mvcc");
        debugging.register(
            "total_put_size_in_bytes",
            "Total size of keys and values written by puts",
            self.put_bytes.clone(),
        );
        debugging.register(
            "db_compaction_keys",
            "Number of key versions removed by compaction",
            self.removed.clone(),
        );
        debugging.register(
            "db_compaction_last",
            "Unix time of the last compaction",
            self.last.clone(),
        );
        let step = self.step.clone();
        let whole = self.whole.clone();
        debugging.register(
            "db_compaction_pause_duration_milliseconds",
            "Duration of one compaction batch",
            step,
        );
        debugging.register(
            "db_compaction_total_duration_milliseconds",
            "Duration of a complete compaction",
            whole,
        );
    }
}

/// Times a physical compaction and its batches.
#[derive(Debug)]
pub struct Cleaning<'a> {
    changes: &'a Changes,
    begin: Instant,
    step: Instant,
}

impl<'a> Cleaning<'a> {
    /// Starts timing the compaction and its first batch.
    #[must_use]
    pub fn begin(changes: &'a Changes) -> Self {
        let now = Instant::now();
        Self { changes, begin: now, step: now }
    }

    /// Records a finished batch and the number of versions that it removed.
    pub fn removed(&self, versions: usize) {
        self.changes.removed.inc_by(versions as u64);
        self.changes.step.observe(milliseconds(self.step.elapsed()));
    }

    /// Starts timing the next batch, after a pause.
    pub fn go_on(&mut self) {
        self.step = Instant::now();
    }

    /// Records the end of the compaction and returns its duration.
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

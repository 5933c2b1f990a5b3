//! Metrics of changes to this member's state: keys put and deleted, and versions removed by
//! compaction.

use std::time::{Duration, Instant, SystemTime};

use kontiki_metrics::doubling_histogram;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{ChangeMetrics as Changes, CompactionTimer as Cleaning};

/// Write and compaction metrics. Clones share the same values.
#[derive(Clone, Debug)]
pub struct ChangeMetrics {
    /// Number of keys written.
    pub puts: Counter,
    /// Total bytes of keys and values written.
    pub put_bytes: Gauge,
    /// Keys deleted.
    pub deletes: Counter,
    /// Versions of keys that compaction has removed.
    removed_versions: Counter,
    /// Duration of one compaction batch, in milliseconds.
    batch_duration: Histogram,
    /// Duration of a complete physical compaction, in milliseconds.
    total_duration: Histogram,
    /// Unix time of the last compaction, in seconds.
    last_compaction: Gauge,
}

impl Default for ChangeMetrics {
    fn default() -> Self {
        // etcd's buckets: 1 ms to about 4 s, and 100 ms to about 14 minutes.
        Self {
            puts: Counter::default(),
            put_bytes: Gauge::default(),
            deletes: Counter::default(),
            removed_versions: Counter::default(),
            batch_duration: doubling_histogram(1.0, 13),
            total_duration: doubling_histogram(100.0, 14),
            last_compaction: Gauge::default(),
        }
    }
}

impl ChangeMetrics {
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
            self.removed_versions.clone(),
        );
        debugging.register(
            "db_compaction_last",
            "Unix time of the last compaction",
            self.last_compaction.clone(),
        );
        let batch_duration = self.batch_duration.clone();
        let total_duration = self.total_duration.clone();
        debugging.register(
            "db_compaction_pause_duration_milliseconds",
            "Duration of one compaction batch",
            batch_duration,
        );
        debugging.register(
            "db_compaction_total_duration_milliseconds",
            "Duration of a complete compaction",
            total_duration,
        );
    }
}

/// Times a physical compaction and its batches.
#[derive(Debug)]
pub struct CompactionTimer<'a> {
    changes: &'a ChangeMetrics,
    started_at: Instant,
    batch_started_at: Instant,
}

impl<'a> CompactionTimer<'a> {
    /// Starts timing the compaction and its first batch.
    #[must_use]
    pub fn start(changes: &'a ChangeMetrics) -> Self {
        let now = Instant::now();
        Self { changes, started_at: now, batch_started_at: now }
    }

    /// Records a finished batch and the number of versions that it removed.
    pub fn record_batch(&self, versions: usize) {
        self.changes.removed_versions.inc_by(versions as u64);
        self.changes.batch_duration.observe(milliseconds(self.batch_started_at.elapsed()));
    }

    /// Starts timing the next batch, after a pause.
    pub fn start_batch(&mut self) {
        self.batch_started_at = Instant::now();
    }

    /// Records the end of the compaction and returns its duration.
    pub fn finish(self) -> Duration {
        let elapsed = self.started_at.elapsed();
        self.changes.total_duration.observe(milliseconds(elapsed));
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.changes.last_compaction.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        elapsed
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

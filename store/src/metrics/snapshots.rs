//! Metrics of snapshots between members: sent, received, saved and applied.

use std::time::{Duration, Instant};

use kontiki_metrics::{BareCounter, doubling, histograms};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::requests::Counted;

type Label = [(&'static str, String); 1];

/// Snapshot metrics. Clones share the same values.
#[derive(Clone, Debug)]
pub struct Snapshots {
    sent: Direction,
    received: Direction,
    /// 1 while a snapshot is replacing this member's state.
    pub applying: Gauge,
    /// Time to receive a snapshot and write it to disk.
    saved: Histogram,
    /// The part of `saved` spent in fsync.
    synced: Histogram,
}

/// Metrics of either sent or received snapshots.
#[derive(Clone, Debug)]
struct Direction {
    label: &'static str,
    succeeded: Family<Label, BareCounter>,
    failed: Family<Label, BareCounter>,
    under_way: Family<Label, Gauge>,
    seconds: Family<Label, Histogram>,
}

fn tenths_to_minute() -> Histogram {
    doubling(0.1, 10)
}

impl Direction {
    fn new(label: &'static str) -> Self {
        let (succeeded, failed, under_way) = Default::default();
        Self { label, succeeded, failed, under_way, seconds: histograms(tenths_to_minute) }
    }

    fn begin(&self, member: u64) -> Transfer {
        let label = [(self.label, format!("{member:x}"))];
        let under_way = Counted::new(&self.under_way.get_or_create(&label));
        Transfer {
            direction: self.clone(),
            label,
            begin: Instant::now(),
            is_done: false,
            _under_way: under_way,
        }
    }

    fn register(&self, name: &str, registry: &mut Registry) {
        let network = registry.sub_registry_with_prefix(format!("etcd_network_snapshot_{name}"));
        network.register(
            "success",
            "Number of successful snapshot transfers",
            self.succeeded.clone(),
        );
        network.register("failures", "Number of failed snapshot transfers", self.failed.clone());
        network.register(
            "inflights_total",
            "Number of snapshot transfers in progress",
            self.under_way.clone(),
        );
        network.register(
            "total_duration_seconds",
            "Duration of snapshot transfers",
            self.seconds.clone(),
        );
    }
}

impl Default for Snapshots {
    fn default() -> Self {
        let sent = Direction::new("To");
        let received = Direction::new("From");
        Self {
            sent,
            received,
            applying: Gauge::default(),
            saved: tenths_to_minute(),
            synced: doubling(0.001, 14),
        }
    }
}

impl Snapshots {
    /// Starts tracking a snapshot sent to `member`.
    #[must_use]
    pub fn send(&self, member: u64) -> Transfer {
        self.sent.begin(member)
    }

    /// Starts tracking a snapshot received from `member`.
    #[must_use]
    pub fn receive(&self, member: u64) -> Transfer {
        self.received.begin(member)
    }

    /// Records the total time to save a received snapshot, and the part spent in fsync.
    pub fn saved(&self, taken: Duration, synced: Duration) {
        self.saved.observe(taken.as_secs_f64());
        self.synced.observe(synced.as_secs_f64());
    }

    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        self.sent.register("send", registry);
        self.received.register("receive", registry);
        let applying = self.applying.clone();
        registry.register(
            "etcd_server_snapshot_apply_in_progress_total",
            "Whether a snapshot is being applied",
            applying,
        );
        let database = registry.sub_registry_with_prefix("etcd_snap_db");
        database.register(
            "save_total_duration_seconds",
            "Time to receive and write a snapshot",
            self.saved.clone(),
        );
        database.register(
            "fsync_duration_seconds",
            "Fsync latency of a received snapshot",
            self.synced.clone(),
        );
    }
}

/// A snapshot transfer in progress. Dropping it without calling `done` counts as a failure.
#[derive(Debug)]
pub struct Transfer {
    direction: Direction,
    label: Label,
    begin: Instant,
    is_done: bool,
    _under_way: Counted,
}

impl Transfer {
    /// Marks the transfer as successful.
    pub fn done(mut self) {
        self.is_done = true;
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let Direction { succeeded, failed, seconds, .. } = &self.direction;
        if self.is_done {
            succeeded.get_or_create(&self.label).inc();
            seconds.get_or_create(&self.label).observe(self.begin.elapsed().as_secs_f64());
        } else {
            failed.get_or_create(&self.label).inc();
        }
    }
}

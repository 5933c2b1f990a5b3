//! Metrics of snapshots between members: sent, received, saved and applied.

use std::time::{Duration, Instant};

use kontiki_metrics::{BareCounter, doubling_histogram, histogram_family};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::requests::GaugeGuard;

type Label = [(&'static str, String); 1];

/// Snapshot metrics. Clones share the same values.
#[derive(Clone, Debug)]
pub struct Snapshots {
    sent: Direction,
    received: Direction,
    /// 1 while a snapshot is replacing this member's state.
    pub applying: Gauge,
    /// Time to receive a snapshot and write it to disk.
    save_duration: Histogram,
    /// The part of `save_duration` spent in fsync.
    fsync_duration: Histogram,
}

/// Metrics of either sent or received snapshots.
#[derive(Clone, Debug)]
struct Direction {
    label: &'static str,
    succeeded: Family<Label, BareCounter>,
    failed: Family<Label, BareCounter>,
    in_flight: Family<Label, Gauge>,
    seconds: Family<Label, Histogram>,
}

fn transfer_histogram() -> Histogram {
    doubling_histogram(0.1, 10)
}

impl Direction {
    fn new(label: &'static str) -> Self {
        Self {
            label,
            succeeded: Family::default(),
            failed: Family::default(),
            in_flight: Family::default(),
            seconds: histogram_family(transfer_histogram),
        }
    }

    fn start(&self, member: u64) -> Transfer {
        let label = [(self.label, format!("{member:x}"))];
        let in_flight = GaugeGuard::new(&self.in_flight.get_or_create(&label));
        Transfer {
            direction: self.clone(),
            label,
            started_at: Instant::now(),
            has_succeeded: false,
            _in_flight: in_flight,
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
            self.in_flight.clone(),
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
            save_duration: transfer_histogram(),
            fsync_duration: doubling_histogram(0.001, 14),
        }
    }
}

impl Snapshots {
    /// Starts tracking a snapshot sent to `member`.
    #[must_use]
    pub fn send(&self, member: u64) -> Transfer {
        self.sent.start(member)
    }

    /// Starts tracking a snapshot received from `member`.
    #[must_use]
    pub fn receive(&self, member: u64) -> Transfer {
        self.received.start(member)
    }

    /// Records the total time to save a received snapshot, and the part spent in fsync.
    pub fn record_save(&self, total: Duration, fsync: Duration) {
        self.save_duration.observe(total.as_secs_f64());
        self.fsync_duration.observe(fsync.as_secs_f64());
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
            self.save_duration.clone(),
        );
        database.register(
            "fsync_duration_seconds",
            "Fsync latency of a received snapshot",
            self.fsync_duration.clone(),
        );
    }
}

/// A snapshot transfer in progress. Dropping it without calling `mark_succeeded` counts as a
/// failure.
#[derive(Debug)]
pub struct Transfer {
    direction: Direction,
    label: Label,
    started_at: Instant,
    has_succeeded: bool,
    _in_flight: GaugeGuard,
}

impl Transfer {
    /// Marks the transfer as successful.
    pub fn mark_succeeded(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let Direction { succeeded, failed, seconds, .. } = &self.direction;
        if self.has_succeeded {
            succeeded.get_or_create(&self.label).inc();
            seconds.get_or_create(&self.label).observe(self.started_at.elapsed().as_secs_f64());
        } else {
            failed.get_or_create(&self.label).inc();
        }
    }
}

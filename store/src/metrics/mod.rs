//! A member's metrics, exported under etcd's names so that existing dashboards work.

pub mod always_zero;
pub mod body;
pub mod changes;
pub mod endpoints;
pub mod peers;
pub mod requests;
pub mod snapshots;

use std::time::Duration;

use kontiki_metrics::{BareCounter, Durations, doubling_histogram};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use self::peers::Peers;
use self::requests::RequestMetrics;
use self::snapshots::Snapshots;

// Aliases for backward compatibility.
#[doc(hidden)]
pub use self::always_zero as never;
#[doc(hidden)]
pub use self::endpoints as pages;
#[doc(hidden)]
pub use self::requests as served;

/// The counters of one member; clones share them.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// 1 while a leader is known.
    pub has_leader: Gauge,
    /// 1 while this member is the leader.
    pub is_leader: Gauge,
    /// Number of leader changes observed.
    pub leader_changes: Counter,
    /// Index of the last entry known to be committed.
    pub proposals_committed: Gauge,
    /// Index of the last applied entry.
    pub proposals_applied: Gauge,
    /// Number of pending proposals.
    pub proposals_pending: Gauge,
    /// Proposals that failed.
    pub proposals_failed: Counter,
    /// Latency of each fsync of the log.
    pub wal_fsync: Durations,
    /// Latency of each log write, excluding the fsync.
    pub wal_write: Durations,
    /// Duration of flushing the applied state to disk, after which the log can be purged.
    pub state_flush: Histogram,
    /// Duration of each client-requested defragmentation.
    pub defragment: Histogram,
    /// 1 while a defragmentation is in progress.
    pub defragmenting: Gauge,
    /// Time to create and send each client-requested snapshot.
    pub snapshot: Histogram,
    /// Duration of `HashKV` requests, which hash up to a revision.
    pub hash: Histogram,
    /// Duration of `Hash` requests, which hash the whole database.
    pub hash_all: Histogram,
    /// Number of multi-key reads in progress, including snapshots.
    pub reads: Gauge,
    /// Time to apply a batch of entries.
    pub apply: Histogram,
    /// Bytes of the state on disk.
    pub db_size: Gauge,
    /// Bytes of stored keys and values.
    pub db_size_in_use: Gauge,
    /// Bytes written to the log.
    pub wal_bytes: Counter,
    /// Number of entry batches that were slow to apply.
    pub slow_applies: Counter,
    /// Retried and failed read index requests.
    pub read_indexes: ReadIndexes,
    /// Learner promotions attempted while this member was the leader.
    pub promotions: Promotions,
    /// TTLs of granted leases.
    pub lease_ttl: Durations,
    /// Client request metrics.
    pub served: RequestMetrics,
    /// Peer traffic metrics.
    pub peers: Peers,
    /// Metrics of snapshot transfers between members.
    pub snapshots: Snapshots,
}

/// Read index requests that did not succeed on the first attempt.
#[derive(Clone, Debug, Default)]
pub struct ReadIndexes {
    /// Number of retried requests.
    pub slow: Counter,
    /// Number of requests that ultimately failed.
    pub failed: Counter,
}

/// Outcomes of learner promotions.
#[derive(Clone, Debug, Default)]
pub struct Promotions {
    succeeded: BareCounter,
    failed: Family<[(&'static str, String); 1], BareCounter>,
}

impl Promotions {
    /// Records the result of one promotion attempt.
    pub fn record<T>(&self, result: &Result<T, crate::error::Error>) {
        match result {
            Ok(_) => self.succeeded.inc(),
            Err(error) => self.failed.get_or_create(&[("Reason", error.to_string())]).inc(),
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            has_leader: Gauge::default(),
            is_leader: Gauge::default(),
            leader_changes: Counter::default(),
            proposals_committed: Gauge::default(),
            proposals_applied: Gauge::default(),
            proposals_pending: Gauge::default(),
            proposals_failed: Counter::default(),
            wal_fsync: Durations::doubling(Duration::from_millis(1), 14),
            wal_write: Durations::doubling(Duration::from_millis(1), 14),
            state_flush: doubling_histogram(0.001, 14),
            // etcd's buckets: 100 ms to about 7 minutes for defragmentation, 10 ms to about 11
            // minutes for snapshots.
            defragment: doubling_histogram(0.1, 13),
            defragmenting: Gauge::default(),
            snapshot: doubling_histogram(0.01, 17),
            hash: doubling_histogram(0.01, 15),
            hash_all: doubling_histogram(0.01, 15),
            reads: Gauge::default(),
            apply: doubling_histogram(0.0001, 20),
            db_size: Gauge::default(),
            db_size_in_use: Gauge::default(),
            wal_bytes: Counter::default(),
            slow_applies: Counter::default(),
            read_indexes: ReadIndexes::default(),
            promotions: Promotions::default(),
            // Buckets from one second to about three months.
            lease_ttl: Durations::doubling(Duration::from_secs(1), 24),
            served: RequestMetrics::default(),
            peers: Peers::default(),
            snapshots: Snapshots::default(),
        }
    }
}

impl Metrics {
    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        let server = registry.sub_registry_with_prefix("etcd_server");
        server.register("has_leader", "Whether this member has a leader", self.has_leader.clone());
        server.register("is_leader", "Whether this member is the leader", self.is_leader.clone());
        server.register(
            "leader_changes_seen",
            "Number of leader changes observed",
            self.leader_changes.clone(),
        );
        let committed = self.proposals_committed.clone();
        server.register(
            "proposals_committed_total",
            "Index of the last committed Raft entry",
            committed,
        );
        server.register(
            "proposals_applied_total",
            "Index of the last applied Raft entry",
            self.proposals_applied.clone(),
        );
        server.register(
            "proposals_pending",
            "Number of pending proposals",
            self.proposals_pending.clone(),
        );
        server.register(
            "proposals_failed",
            "Number of failed proposals",
            self.proposals_failed.clone(),
        );
        server.register(
            "apply_duration_seconds",
            "Latency of applying Raft entries",
            self.apply.clone(),
        );
        server.register(
            "slow_apply",
            "Number of entry batches that were slow to apply",
            self.slow_applies.clone(),
        );
        server.register(
            "slow_read_indexes",
            "Number of read index requests retried",
            self.read_indexes.slow.clone(),
        );
        server.register(
            "read_indexes_failed",
            "Number of failed read index requests",
            self.read_indexes.failed.clone(),
        );
        server.register(
            "learner_promote_successes",
            "Number of successful learner promotions",
            self.promotions.succeeded.clone(),
        );
        server.register(
            "learner_promote_failures",
            "Number of failed learner promotions",
            self.promotions.failed.clone(),
        );
        let disk = registry.sub_registry_with_prefix("etcd_disk");
        disk.register("wal_fsync_duration_seconds", "WAL fsync latency", self.wal_fsync.clone());
        disk.register(
            "wal_write_duration_seconds",
            "WAL write latency, excluding fsync",
            self.wal_write.clone(),
        );
        disk.register("wal_write_bytes", "Total bytes written to the WAL", self.wal_bytes.clone());
        disk.register(
            "backend_commit_duration_seconds",
            "Latency of flushing the database to disk",
            self.state_flush.clone(),
        );
        disk.register(
            "backend_defrag_duration_seconds",
            "Duration of defragmentation",
            self.defragment.clone(),
        );
        disk.register(
            "defrag_inflight",
            "Whether defragmentation is in progress",
            self.defragmenting.clone(),
        );
        disk.register(
            "backend_snapshot_duration_seconds",
            "Time to create and send a snapshot",
            self.snapshot.clone(),
        );
        let mvcc = registry.sub_registry_with_prefix("etcd_mvcc");
        mvcc.register(
            "db_total_size_in_bytes",
            "Size of the database on disk",
            self.db_size.clone(),
        );
        mvcc.register(
            "db_total_size_in_use_in_bytes",
            "Size of the stored keys and values",
            self.db_size_in_use.clone(),
        );
        mvcc.register(
            "hash_rev_duration_seconds",
            "Latency of hashing the keyspace at a revision",
            self.hash.clone(),
        );
        mvcc.register(
            "hash_duration_seconds",
            "Latency of hashing the whole database",
            self.hash_all.clone(),
        );
        mvcc.register(
            "db_open_read_transactions",
            "Number of multi-key reads in progress",
            self.reads.clone(),
        );
        // One flush corresponds to several steps in etcd: committing pages, writing them and
        // syncing a snapshot.
        for (name, help) in [
            (
                "etcd_debugging_disk_backend_commit_write_duration_seconds",
                "Latency of flushing the database to disk",
            ),
            (
                "etcd_debugging_snap_save_total_duration_seconds",
                "Latency of the flush that precedes WAL truncation",
            ),
            ("etcd_snap_fsync_duration_seconds", "Latency of flushing the database to disk"),
        ] {
            registry.register(name, help, self.state_flush.clone());
        }
        registry.register(
            "etcd_debugging_lease_ttl_total",
            "TTLs of granted leases, in seconds",
            self.lease_ttl.clone(),
        );
        self.served.register(registry);
        self.peers.register(registry);
        self.snapshots.register(registry);
    }
}

//! etcd metrics for events that cannot occur in this store. Dashboards query them anyway, and zero
//! is the correct value.
//!
//! This store has no v2 store, which etcd 3.6 still uses for membership. RocksDB has no page tree
//! to rebalance or spill, and there is no in-memory key index to compact. The equivalent of an etcd
//! snapshot is a flush of the state, which has no marshalling step. No member acts as a proxy:
//! `grpc-proxy` is started separately.

use kontiki_metrics::doubling_histogram;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

const GAUGES: [(&str, &str); 5] = [
    ("etcd_debugging_store_watchers", "Number of v2 API watchers (always zero)"),
    ("etcd_grpc_proxy_cache_hits_total", "Number of gRPC proxy cache hits (always zero)"),
    ("etcd_grpc_proxy_cache_keys_total", "Number of keys in the gRPC proxy cache (always zero)"),
    ("etcd_grpc_proxy_cache_misses_total", "Number of gRPC proxy cache misses (always zero)"),
    (
        "etcd_grpc_proxy_watchers_coalescing_total",
        "Number of watchers coalesced by the gRPC proxy (always zero)",
    ),
];

const COUNTERS: [(&str, &str); 3] = [
    ("etcd_debugging_store_expires", "Number of expired v2 API keys (always zero)"),
    ("etcd_debugging_store_watch_requests", "Number of v2 API watch requests (always zero)"),
    (
        "etcd_grpc_proxy_events_coalescing",
        "Number of events coalesced by the gRPC proxy (always zero)",
    ),
];

/// Counters with an `action` label: name, help and label value.
const ACTIONS: [(&str, &str, &str); 2] = [
    ("etcd_debugging_store_reads", "Number of v2 API reads (always zero)", "get"),
    ("etcd_debugging_store_writes", "Number of v2 API writes (always zero)", "set"),
];

/// Name, help and first bucket bound. Each histogram has 14 buckets.
const HISTOGRAMS: [(&str, &str, f64); 4] = [
    (
        "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
        "Page rebalance latency (always zero)",
        0.001,
    ),
    (
        "etcd_debugging_disk_backend_commit_spill_duration_seconds",
        "Page spill latency (always zero)",
        0.001,
    ),
    (
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "Index compaction pause (always zero)",
        0.5,
    ),
    (
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        "Snapshot encoding latency (always zero)",
        0.001,
    ),
];

/// Registers all always-zero metrics.
pub fn register(registry: &mut Registry) {
    for (name, help) in GAUGES {
        registry.register(name, help, Gauge::<i64>::default());
    }
    for (name, help) in COUNTERS {
        registry.register(name, help, Counter::<u64>::default());
    }
    for (name, help, action) in ACTIONS {
        let family = Family::<[(&str, &str); 1], Counter>::default();
        drop(family.get_or_create(&[("action", action)]));
        registry.register(name, help, family);
    }
    for (name, help, first) in HISTOGRAMS {
        registry.register(name, help, doubling_histogram(first, 14));
    }
}

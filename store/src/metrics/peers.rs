//! Metrics of the traffic between this member and each of its peers.

use kontiki_metrics::{doubling_histogram, histogram_family};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The peer's member ID, under the label name that etcd's dashboards use.
type Label = [(&'static str, String); 1];

/// Counters of all peers; clones share them.
#[derive(Clone, Debug)]
pub struct Peers {
    sent: Family<Label, Counter>,
    received: Family<Label, Counter>,
    failures: Family<Label, Counter>,
    round_trip: Family<Label, Histogram>,
    disconnects: Family<[(&'static str, String); 2], Counter>,
    /// Number of heartbeats sent late, which indicates that this member is overloaded.
    pub late_heartbeats: Counter,
}

/// The counters of one peer, cached to avoid repeated label lookups.
#[derive(Clone, Debug)]
pub struct PeerCounters {
    /// Message bytes sent to the peer.
    pub sent: Counter,
    /// Message bytes received from the peer.
    pub received: Counter,
    /// Number of Raft messages that could not be delivered.
    pub failures: Counter,
    /// Heartbeat round-trip time in seconds; recorded only by the leader.
    pub round_trip: Histogram,
}

fn round_trip() -> Histogram {
    doubling_histogram(0.0001, 16)
}

impl Default for Peers {
    fn default() -> Self {
        Self {
            sent: Family::default(),
            received: Family::default(),
            failures: Family::default(),
            round_trip: histogram_family(round_trip),
            disconnects: Family::default(),
            late_heartbeats: Counter::default(),
        }
    }
}

impl Peers {
    /// Returns the counters of one peer, creating them if necessary.
    #[must_use]
    pub fn counters(&self, member: u64) -> PeerCounters {
        let to = [("To", format!("{member:x}"))];
        let from = [("From", format!("{member:x}"))];
        PeerCounters {
            sent: self.sent.get_or_create(&to).clone(),
            received: self.received.get_or_create(&from).clone(),
            failures: self.failures.get_or_create(&to).clone(),
            round_trip: self.round_trip.get_or_create(&to).clone(),
        }
    }

    /// Records that `member` lost contact with `peer`.
    pub fn record_disconnect(&self, member: u64, peer: u64) {
        self.disconnects
            .get_or_create(&[("Local", format!("{member:x}")), ("Remote", format!("{peer:x}"))])
            .inc();
    }

    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        let network = registry.sub_registry_with_prefix("etcd_network");
        network.register("peer_sent_bytes", "Total bytes sent to peers", self.sent.clone());
        network.register(
            "peer_received_bytes",
            "Total bytes received from peers",
            self.received.clone(),
        );
        network.register(
            "peer_sent_failures",
            "Number of failed sends to peers",
            self.failures.clone(),
        );
        network.register(
            "peer_round_trip_time_seconds",
            "Round-trip time of heartbeats to peers",
            self.round_trip.clone(),
        );
        network.register(
            "disconnected_peers",
            "Number of peer disconnections",
            self.disconnects.clone(),
        );
        let late = self.late_heartbeats.clone();
        registry.register(
            "etcd_server_heartbeat_send_failures",
            "Number of heartbeats sent late",
            late,
        );
    }
}

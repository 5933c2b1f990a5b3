//! Gauges of a member's status, computed at scrape time and exported under etcd's metric names.

use std::collections::BTreeMap;
use std::fmt::Error;

use kontiki_proto::etcdserverpb as pb;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::service::{Handle, Options, membership};

/// Collects a member's status on each scrape.
pub(super) struct StatusMetrics(pub(super) Handle);

impl std::fmt::Debug for StatusMetrics {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("StatusMetrics")
    }
}

/// A sample: labels and value.
type Sample<const N: usize> = ([(&'static str, String); N], i64);

/// Encodes a labelled gauge, omitting it if it has no samples.
fn family<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = Sample<N>>,
) -> Result<(), Error> {
    let mut values = values.into_iter().peekable();
    if values.peek().is_none() {
        return Ok(());
    }
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    values.try_for_each(|(labels, value)| {
        ConstGauge::new(value).encode(family.encode_family(&labels)?)
    })
}

/// etcd's feature gates, with each one's stage and whether the equivalent behaviour is enabled in
/// this store.
fn features(options: &Options) -> [(&'static str, &'static str, bool); 9] {
    [
        ("AllAlpha", "ALPHA", false),
        ("AllBeta", "BETA", false),
        ("CompactHashCheck", "ALPHA", options.compaction_check_interval.is_some()),
        ("InitialCorruptCheck", "ALPHA", options.initial_corrupt_check),
        ("LeaseCheckpoint", "ALPHA", true),
        ("LeaseCheckpointPersist", "ALPHA", true),
        ("SetMemberLocalAddr", "ALPHA", options.peer_address.is_some()),
        ("StopGRPCServiceOnDefrag", "ALPHA", options.leaves_to_defragment),
        // Reported as enabled, because write transactions evaluate their comparisons without
        // copying a read buffer.
        ("TxnModeWriteWithSharedBuffer", "BETA", true),
    ]
}

impl Collector for StatusMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let core = &self.0.core;
        for (name, help, value) in [
            (
                "etcd_server_quota_backend_bytes",
                "Storage quota in bytes",
                core.options.quota_bytes.cast_signed(),
            ),
            (
                "etcd_server_is_learner",
                "Whether this member is a learner",
                i64::from(self.0.is_learner()),
            ),
            (
                "etcd_debugging_auth_revision",
                "Current revision of the auth store",
                core.state.auth().revision.cast_signed(),
            ),
            ("etcd_debugging_mvcc_keys_total", "Number of keys", core.state.database().keys()),
            (
                "etcd_debugging_mvcc_current_revision",
                "Current revision of the store",
                core.state.current_revision(),
            ),
            (
                "etcd_debugging_mvcc_compact_revision",
                "Revision of the last compaction",
                core.state.compacted(),
            ),
        ] {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        // As in etcd, omit the patch version, which does not affect the API.
        let cluster = core.state.cluster_version().version;
        let cluster =
            cluster.rsplit_once('.').map_or("", |(major_minor, _)| major_minor).to_owned();
        for (name, help, label, value) in [
            (
                "etcd_server_version",
                "etcd version of this member",
                "server_version",
                crate::ETCD_VERSION.to_owned(),
            ),
            (
                "etcd_server_go_version",
                "Placeholder for the Go version",
                "server_go_version",
                kontiki_metrics::GO_VERSION.to_owned(),
            ),
            ("etcd_cluster_version", "etcd version of the cluster", "cluster_version", cluster),
            (
                "etcd_server_id",
                "ID of this member, in hexadecimal",
                "server_id",
                format!("{:x}", core.member_id),
            ),
        ] {
            family(&mut encoder, name, help, [([(label, value)], 1)])?;
        }
        let stage = |(name, stage, is_enabled): (&str, &str, bool)| {
            ([("name", name.to_owned()), ("stage", stage.to_owned())], i64::from(is_enabled))
        };
        let features = features(&core.options).map(stage);
        family(
            &mut encoder,
            "etcd_server_feature_enabled",
            "Whether the gated feature is enabled",
            features,
        )?;
        let alarm = |(kind, member): (i32, u64)| {
            let kind = pb::AlarmType::try_from(kind).map_or("UNKNOWN", |kind| kind.as_str_name());
            ([("alarm_type", kind.to_owned()), ("server_id", format!("{member:x}"))], 1)
        };
        let alarms = core.state.alarms().into_iter().map(alarm);
        family(
            &mut encoder,
            "etcd_debugging_server_alarms",
            "Active alarms, by member and type",
            alarms,
        )?;
        self.peers(&mut encoder)
    }
}

impl StatusMetrics {
    /// Encodes the gauges of known and reachable peers.
    fn peers(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let core = &self.0.core;
        let peer = |(remote, value): (u64, bool)| {
            (
                [("Local", format!("{:x}", core.member_id)), ("Remote", format!("{remote:x}"))],
                i64::from(value),
            )
        };
        let mut known: BTreeMap<u64, bool> =
            core.state.removed().into_iter().map(|id| (id, false)).collect();
        known.extend(core.state.applied().1.membership().nodes().map(|(id, _)| (*id, true)));
        family(
            encoder,
            "etcd_network_known_peers",
            "Current (1) and removed (0) members",
            known.into_iter().map(peer),
        )?;
        let reachable = membership::peer_reachability(core).into_iter().map(peer);
        family(
            encoder,
            "etcd_network_active_peers",
            "Whether a peer is reachable; a follower reports only its leader",
            reachable,
        )
    }
}

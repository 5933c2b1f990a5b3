//! Metrics for automatic reloads of a configuration file, under kube-apiserver's names.

use jiff::Timestamp;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use sha2::{Digest, Sha256};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ReloadLabels {
    status: &'static str,
    apiserver_id_hash: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ConfigurationLabels {
    apiserver_id_hash: String,
    hash: String,
}

/// A Unix timestamp in seconds.
type SecondsGauge = Gauge<f64, std::sync::atomic::AtomicU64>;

/// Formats a hash for a label value, as `sha256:HEX`.
pub fn hash(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Reload metrics of one configuration file.
#[derive(Clone)]
pub struct Reloads {
    reloads: Family<ReloadLabels, Counter>,
    reloaded_at: Family<ReloadLabels, SecondsGauge>,
    configuration: Family<ConfigurationLabels, Gauge>,
    server_hash: String,
}

impl Reloads {
    /// The server name appears in labels as a hash.
    pub fn new(server: &str) -> Self {
        Self {
            reloads: Family::default(),
            reloaded_at: Family::default(),
            configuration: Family::default(),
            server_hash: hash(server.as_bytes()),
        }
    }

    /// Registers the metrics under a name `prefix` that identifies the configuration file.
    pub fn register(&self, prefix: &str, registry: &mut Registry) {
        let name = |name: &str| format!("{prefix}_{name}");
        registry.register(
            name("automatic_reloads"),
            "Automatic configuration reloads",
            self.reloads.clone(),
        );
        let help = "Time of the last automatic configuration reload";
        let reloaded_at = self.reloaded_at.clone();
        registry.register(name("automatic_reload_last_timestamp_seconds"), help, reloaded_at);
        registry.register(
            name("last_config_info"),
            "Hash of the configuration in effect",
            self.configuration.clone(),
        );
    }

    /// Records the hash of the active configuration.
    pub fn set_active_hash(&self, hash: &str) {
        self.configuration.clear();
        let labels = ConfigurationLabels {
            apiserver_id_hash: self.server_hash.clone(),
            hash: hash.to_owned(),
        };
        self.configuration.get_or_create(&labels).set(1);
    }

    /// Records the result and time of a reload attempt.
    pub fn record_reload(&self, succeeded: bool, now: Timestamp) {
        let status = if succeeded { "success" } else { "failure" };
        let labels = ReloadLabels { status, apiserver_id_hash: self.server_hash.clone() };
        self.reloads.get_or_create(&labels).inc();
        self.reloaded_at.get_or_create(&labels).set(now.as_millisecond() as f64 / 1000.0);
    }
}

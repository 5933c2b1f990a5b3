//! Metrics for automatic reloads of a configuration file, under kube-apiserver's names.

use jiff::Timestamp;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use sha2::{Digest, Sha256};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Reload {
    status: &'static str,
    apiserver_id_hash: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Configuration {
    apiserver_id_hash: String,
    hash: String,
}

/// Time that a configuration was last read, in seconds since 1970.
type SecondsGauge = Gauge<f64, std::sync::atomic::AtomicU64>;

/// A hash as labels have it.
pub fn hash(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// The counters of one file.
#[derive(Clone)]
pub struct Reloads {
    reloads: Family<Reload, Counter>,
    reloaded_at: Family<Reload, SecondsGauge>,
    configuration: Family<Configuration, Gauge>,
    server: String,
}

impl Reloads {
    /// Those of the server with that name.
    pub fn new(server: &str) -> Self {
        Self {
            reloads: Family::default(),
            reloaded_at: Family::default(),
            configuration: Family::default(),
            server: hash(server.as_bytes()),
        }
    }

    /// Makes them part of `/metrics`; `prefix` says which file they are about.
    pub fn register(&self, prefix: &str, registry: &mut Registry) {
        let name = |name: &str| format!("{prefix}_{name}");
        registry.register(name("automatic_reloads"), "Automatic configuration reloads", self.reloads.clone());
        let (help, when) = ("Time of the last automatic configuration reload", self.reloaded_at.clone());
        registry.register(name("automatic_reload_last_timestamp_seconds"), help, when);
        registry.register(name("last_config_info"), "Hash of the configuration in effect", self.configuration.clone());
    }

    /// A configuration is in force.
    pub fn in_force(&self, hash: &str) {
        self.configuration.clear();
        let labels = Configuration { apiserver_id_hash: self.server.clone(), hash: hash.to_owned() };
        self.configuration.get_or_create(&labels).set(1);
    }

    /// The file has changed, and was taken or refused.
    pub fn reloaded(&self, succeeded: bool, now: Timestamp) {
        let status = if succeeded { "success" } else { "failure" };
        let labels = Reload { status, apiserver_id_hash: self.server.clone() };
        self.reloads.get_or_create(&labels).inc();
        self.reloaded_at.get_or_create(&labels).set(now.as_millisecond() as f64 / 1000.0);
    }
}

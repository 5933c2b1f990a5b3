//! KMS plugin metrics, under kube-apiserver's names.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_metrics::{doubling, histograms};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use crate::encryption::metrics::hash;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Call {
    provider_name: String,
    method_name: String,
    grpc_status_code: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Provider {
    provider_name: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct InvalidKeyLabels {
    provider_name: String,
    error: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Key {
    provider_name: String,
    key_id_hash: String,
    apiserver_id_hash: String,
}

#[derive(Clone)]
pub struct Metrics {
    seconds: Family<Call, Histogram>,
    wrong_keys: Family<InvalidKeyLabels, Counter>,
    sources: Family<Provider, Gauge>,
    keys: Family<Key, Gauge>,
    server: String,
}

impl Metrics {
    /// `server` is the value of the `apiserver_id_hash` label.
    pub fn new(server: String) -> Self {
        Self {
            seconds: histograms(|| doubling(1e-4, 20)),
            wrong_keys: Family::default(),
            sources: Family::default(),
            keys: Family::default(),
            server,
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_envelope_encryption_{name}");
        registry.register(
            name("kms_operations_latency_seconds"),
            "Latency of calls to KMS plugins",
            self.seconds.clone(),
        );
        registry.register(
            name("invalid_key_id_from_status"),
            "Invalid key IDs returned by Status",
            self.wrong_keys.clone(),
        );
        registry.register(
            name("dek_source_cache_size"),
            "Decrypted DEK sources in the cache",
            self.sources.clone(),
        );
        let help = "Time at which a KMS plugin's Status last returned the key ID";
        registry.register(
            name("key_id_hash_status_last_timestamp_seconds"),
            help,
            self.keys.clone(),
        );
    }

    /// Records the latency and status of a plugin call.
    pub fn called(&self, provider: &str, method: &str, code: &str, took: Duration) {
        let method_name = format!("/v2.KeyManagementService/{method}");
        let labels = Call {
            provider_name: provider.to_owned(),
            method_name,
            grpc_status_code: code.to_owned(),
        };
        self.seconds.get_or_create(&labels).observe(took.as_secs_f64());
    }

    /// Counts an invalid key ID in a Status response.
    pub fn wrong_key(&self, provider: &str, error: &'static str) {
        self.wrong_keys
            .get_or_create(&InvalidKeyLabels { provider_name: provider.to_owned(), error })
            .inc();
    }

    /// Sets the size of the DEK source cache.
    pub fn set_cache_size(&self, provider: &str, sources: usize) {
        let labels = Provider { provider_name: provider.to_owned() };
        self.sources.get_or_create(&labels).set(i64::try_from(sources).unwrap_or(i64::MAX));
    }

    /// Records the key ID in a Status response, and removes the series of the previous key `before`
    /// if it differs.
    pub fn key_named(&self, provider: &str, key: &str, before: Option<&str>, now: Timestamp) {
        let labels = |key: &str| Key {
            provider_name: provider.to_owned(),
            key_id_hash: hash(key.as_bytes()),
            apiserver_id_hash: self.server.clone(),
        };
        if let Some(before) = before.filter(|before| *before != key) {
            self.keys.remove(&labels(before));
        }
        self.keys.get_or_create(&labels(key)).set(now.as_second());
    }
}

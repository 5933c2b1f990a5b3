//! KMS plugin metrics, under kube-apiserver's names.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_metrics::{doubling_histogram, histogram_family};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use crate::encryption::metrics::hash;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct CallLabels {
    provider_name: String,
    method_name: String,
    grpc_status_code: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ProviderLabels {
    provider_name: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct InvalidKeyLabels {
    provider_name: String,
    error: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KeyLabels {
    provider_name: String,
    key_id_hash: String,
    apiserver_id_hash: String,
}

#[derive(Clone)]
pub struct Metrics {
    call_duration: Family<CallLabels, Histogram>,
    invalid_key_ids: Family<InvalidKeyLabels, Counter>,
    cache_size: Family<ProviderLabels, Gauge>,
    key_last_seen: Family<KeyLabels, Gauge>,
    server_hash: String,
}

impl Metrics {
    /// `server_hash` is the value of the `apiserver_id_hash` label.
    pub fn new(server_hash: String) -> Self {
        Self {
            call_duration: histogram_family(|| doubling_histogram(1e-4, 20)),
            invalid_key_ids: Family::default(),
            cache_size: Family::default(),
            key_last_seen: Family::default(),
            server_hash,
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_envelope_encryption_{name}");
        registry.register(
            name("kms_operations_latency_seconds"),
            "Latency of calls to KMS plugins",
            self.call_duration.clone(),
        );
        registry.register(
            name("invalid_key_id_from_status"),
            "Invalid key IDs returned by Status",
            self.invalid_key_ids.clone(),
        );
        registry.register(
            name("dek_source_cache_size"),
            "Decrypted DEK sources in the cache",
            self.cache_size.clone(),
        );
        let help = "Time at which a KMS plugin's Status last returned the key ID";
        registry.register(
            name("key_id_hash_status_last_timestamp_seconds"),
            help,
            self.key_last_seen.clone(),
        );
    }

    /// Records the latency and status of a plugin call.
    pub fn record_call(&self, provider: &str, method: &str, code: &str, duration: Duration) {
        let method_name = format!("/v2.KeyManagementService/{method}");
        let labels = CallLabels {
            provider_name: provider.to_owned(),
            method_name,
            grpc_status_code: code.to_owned(),
        };
        self.call_duration.get_or_create(&labels).observe(duration.as_secs_f64());
    }

    /// Counts an invalid key ID in a Status response.
    pub fn record_invalid_key_id(&self, provider: &str, error: &'static str) {
        self.invalid_key_ids
            .get_or_create(&InvalidKeyLabels { provider_name: provider.to_owned(), error })
            .inc();
    }

    /// Sets the size of the DEK source cache.
    pub fn set_cache_size(&self, provider: &str, cache_size: usize) {
        let labels = ProviderLabels { provider_name: provider.to_owned() };
        self.cache_size.get_or_create(&labels).set(i64::try_from(cache_size).unwrap_or(i64::MAX));
    }

    /// Records the key ID in a Status response, and removes the series of the previous key
    /// `previous` if it differs.
    pub fn record_key_id(&self, provider: &str, key: &str, previous: Option<&str>, now: Timestamp) {
        let labels = |key: &str| KeyLabels {
            provider_name: provider.to_owned(),
            key_id_hash: hash(key.as_bytes()),
            apiserver_id_hash: self.server_hash.clone(),
        };
        if let Some(previous) = previous.filter(|previous| *previous != key) {
            self.key_last_seen.remove(&labels(previous));
        }
        self.key_last_seen.get_or_create(&labels(key)).set(now.as_second());
    }
}

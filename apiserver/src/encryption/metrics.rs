//! Encryption-at-rest metrics, under kube-apiserver's names.

use std::time::Duration;

use kontiki_metrics::{doubling_histogram, histogram_family};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

use super::kms;
use crate::metrics::reloads::Reloads;
pub use crate::metrics::reloads::hash;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OperationLabels {
    resource: String,
    transformation_type: &'static str,
    transformer_prefix: String,
    status: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DurationLabels {
    transformation_type: &'static str,
    transformer_prefix: String,
}

#[derive(Clone)]
pub struct Metrics {
    operations: Family<OperationLabels, Counter>,
    duration_seconds: Family<DurationLabels, Histogram>,
    /// Reloads of the configuration file.
    pub reloads: Reloads,
    pub kms: kms::metrics::Metrics,
}

impl Metrics {
    /// The server name appears in labels as a hash.
    pub fn new(server: &str) -> Self {
        Self {
            operations: Family::default(),
            duration_seconds: histogram_family(|| doubling_histogram(5e-6, 25)),
            reloads: Reloads::new(server),
            kms: kms::metrics::Metrics::new(hash(server.as_bytes())),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_storage_transformation_{name}");
        registry.register(
            name("operations"),
            "Values encrypted and decrypted",
            self.operations.clone(),
        );
        registry.register(
            name("duration_seconds"),
            "Encryption and decryption latency",
            self.duration_seconds.clone(),
        );
        self.reloads.register("apiserver_encryption_config_controller", registry);
        self.kms.register(registry);
    }

    /// Counts an encryption or decryption, and records its latency if it succeeded.
    pub fn record_transform(
        &self,
        resource: &str,
        direction: &'static str,
        prefix: &str,
        duration: Duration,
        succeeded: bool,
    ) {
        let status = if succeeded { "OK" } else { "unknown-non-grpc" };
        let resource = resource.to_owned();
        let transformer_prefix = prefix.to_owned();
        let labels = OperationLabels {
            resource,
            transformation_type: direction,
            transformer_prefix: transformer_prefix.clone(),
            status,
        };
        self.operations.get_or_create(&labels).inc();
        if succeeded {
            let labels = DurationLabels { transformation_type: direction, transformer_prefix };
            self.duration_seconds.get_or_create(&labels).observe(duration.as_secs_f64());
        }
    }
}

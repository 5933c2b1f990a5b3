//! External JWT signer metrics, under kube-apiserver's names.

use std::{
    sync::atomic::AtomicU64,
    time::{Duration, SystemTime},
};

use kontiki_metrics::histogram_family;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

/// Histogram buckets for call latency.
const LATENCY_BUCKETS: [f64; 14] =
    [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct AttemptLabels {
    code: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct CallLabels {
    method: String,
    code: String,
}

#[derive(Clone)]
pub struct Metrics {
    call_duration: Family<CallLabels, Histogram>,
    sign_attempts: Family<AttemptLabels, Counter>,
    fetch_attempts: Family<AttemptLabels, Counter>,
    last_fetch_timestamp: Gauge<f64, AtomicU64>,
    data_timestamp: Gauge<f64, AtomicU64>,
}

impl Default for Metrics {
    fn default() -> Self {
        let signed = Family::default();
        let fetched = Family::default();
        Self {
            call_duration: histogram_family(|| Histogram::new(LATENCY_BUCKETS)),
            sign_attempts: signed,
            fetch_attempts: fetched,
            last_fetch_timestamp: Gauge::default(),
            data_timestamp: Gauge::default(),
        }
    }
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_externaljwt_{name}");
        registry.register(
            name("request_duration_seconds"),
            "Latency of calls to the external JWT signer",
            self.call_duration.clone(),
        );
        registry.register(
            name("sign_request"),
            "Attempts to sign a token",
            self.sign_attempts.clone(),
        );
        registry.register(
            name("fetch_keys_request"),
            "Attempts to fetch the signer's keys",
            self.fetch_attempts.clone(),
        );
        registry.register(
            name("fetch_keys_success_timestamp"),
            "Time of the last successful key fetch",
            self.last_fetch_timestamp.clone(),
        );
        registry.register(
            name("fetch_keys_data_timestamp"),
            "Time at which the signer last loaded its keys",
            self.data_timestamp.clone(),
        );
    }

    /// Records the latency of a call.
    pub fn record_call(&self, method: &str, code: &str, duration: Duration) {
        let labels =
            CallLabels { method: format!("/v1.ExternalJWTSigner/{method}"), code: code.to_owned() };
        self.call_duration.get_or_create(&labels).observe(duration.as_secs_f64());
    }

    /// Counts a signing attempt; `code` is the gRPC code if the call failed.
    pub fn record_sign(&self, code: Option<&str>, succeeded: bool) {
        self.sign_attempts.get_or_create(&attempt_labels(code, succeeded)).inc();
    }

    /// Counts a key fetch; `time` is the signer's data timestamp if the fetch succeeded.
    pub fn record_fetch(&self, code: Option<&str>, time: Option<SystemTime>) {
        self.fetch_attempts.get_or_create(&attempt_labels(code, time.is_some())).inc();
        if let Some(time) = time {
            self.last_fetch_timestamp.set(unix_seconds(SystemTime::now()));
            self.data_timestamp.set(unix_seconds(time));
        }
    }
}

fn attempt_labels(code: Option<&str>, succeeded: bool) -> AttemptLabels {
    let other = if succeeded { "OK" } else { "unknown-non-grpc" };
    AttemptLabels { code: code.unwrap_or(other).to_owned() }
}

fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

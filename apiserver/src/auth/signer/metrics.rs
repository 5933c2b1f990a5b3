//! External JWT signer metrics, under kube-apiserver's names.

use std::{
    sync::atomic::AtomicU64,
    time::{Duration, SystemTime},
};

use kontiki_metrics::histograms;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

/// Histogram buckets for call latency.
const SECONDS: [f64; 14] =
    [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Attempt {
    code: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Call {
    method: String,
    code: String,
}

#[derive(Clone)]
pub struct Metrics {
    seconds: Family<Call, Histogram>,
    signed: Family<Attempt, Counter>,
    fetched: Family<Attempt, Counter>,
    last: Gauge<f64, AtomicU64>,
    data: Gauge<f64, AtomicU64>,
}

impl Default for Metrics {
    fn default() -> Self {
        let signed = Family::default();
        let fetched = Family::default();
        Self {
            seconds: histograms(|| Histogram::new(SECONDS)),
            signed,
            fetched,
            last: Gauge::default(),
            data: Gauge::default(),
        }
    }
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_externaljwt_{name}");
        registry.register(
            name("request_duration_seconds"),
            "Latency of calls to the external JWT signer",
            self.seconds.clone(),
        );
        registry.register(name("sign_request"), "Attempts to sign a token", self.signed.clone());
        registry.register(
            name("fetch_keys_request"),
            "Attempts to fetch the signer's keys",
            self.fetched.clone(),
        );
        registry.register(
            name("fetch_keys_success_timestamp"),
            "Time of the last successful key fetch",
            self.last.clone(),
        );
        registry.register(
            name("fetch_keys_data_timestamp"),
            "Time at which the signer last loaded its keys",
            self.data.clone(),
        );
    }

    /// Records the latency of a call.
    pub fn called(&self, method: &str, code: &str, took: Duration) {
        let labels =
            Call { method: format!("/v1.ExternalJWTSigner/{method}"), code: code.to_owned() };
        self.seconds.get_or_create(&labels).observe(took.as_secs_f64());
    }

    /// Counts a signing attempt; `code` is the gRPC code if the call failed.
    pub fn signed(&self, code: Option<&str>, is_good: bool) {
        self.signed.get_or_create(&attempt(code, is_good)).inc();
    }

    /// Counts a key fetch; `time` is the signer's data timestamp if the fetch succeeded.
    pub fn fetched(&self, code: Option<&str>, time: Option<SystemTime>) {
        self.fetched.get_or_create(&attempt(code, time.is_some())).inc();
        if let Some(time) = time {
            self.last.set(seconds(SystemTime::now()));
            self.data.set(seconds(time));
        }
    }
}

fn attempt(code: Option<&str>, is_good: bool) -> Attempt {
    let other = if is_good { "OK" } else { "unknown-non-grpc" };
    Attempt { code: code.unwrap_or(other).to_owned() }
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

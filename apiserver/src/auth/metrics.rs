//! Token and client certificate metrics, under kube-apiserver's names.

use prometheus_client::{
    metrics::{counter::Counter, histogram::Histogram},
    registry::Registry,
};

const HOUR: f64 = 3600.0;
const DAY: f64 = 24.0 * HOUR;
/// Upper bounds of how long certificates are good yet.
const LEFT: [f64; 14] = [
    0.0,
    HOUR / 2.0,
    HOUR,
    2.0 * HOUR,
    6.0 * HOUR,
    12.0 * HOUR,
    DAY,
    2.0 * DAY,
    4.0 * DAY,
    7.0 * DAY,
    30.0 * DAY,
    90.0 * DAY,
    180.0 * DAY,
    360.0 * DAY,
];

/// Uses of Secret-based tokens, and of certificates.
#[derive(Clone, Debug)]
pub struct TokenMetrics {
    /// All of them.
    pub legacy: Counter,
    /// Those that somebody has asked for.
    pub manual: Counter,
    /// Those that every account once got.
    pub generated: Counter,
    /// Those that are marked as good no more.
    pub invalid: Counter,
    /// Uses of pods' tokens within their hour.
    pub valid: Counter,
    /// Uses after it.
    pub stale: Counter,
    /// How long a client's certificate is good yet, at each of its requests.
    pub certificates: Histogram,
}

impl Default for TokenMetrics {
    fn default() -> Self {
        let [legacy, manual, generated, invalid, valid, stale] = [(); 6].map(|()| Counter::default());
        Self { legacy, manual, generated, invalid, valid, stale, certificates: Histogram::new(LEFT) }
    }
}

impl TokenMetrics {
    /// Makes them part of `/metrics`.
    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("serviceaccount_{name}");
        registry.register(name("legacy_tokens"), "Uses of Secret-based tokens", self.legacy.clone());
        registry.register(name("legacy_manual_token_uses"), "Uses of manually created Secret-based tokens", self.manual.clone());
        registry.register(name("legacy_auto_token_uses"), "Uses of auto-generated Secret-based tokens", self.generated.clone());
        let invalid = self.invalid.clone();
        registry.register(name("invalid_legacy_auto_token_uses"), "Uses of invalidated auto-generated tokens", invalid);
        registry.register(name("valid_tokens"), "Uses of projected tokens that are not stale", self.valid.clone());
        registry.register(name("stale_tokens"), "Uses of projected tokens that are overdue for renewal", self.stale.clone());
        let help = "Remaining lifetime of the client certificates that requests present";
        registry.register("apiserver_client_certificate_expiration_seconds", help, self.certificates.clone());
    }
}

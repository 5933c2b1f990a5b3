//! Token and client certificate metrics, under kube-apiserver's names.

use prometheus_client::{
    metrics::{counter::Counter, histogram::Histogram},
    registry::Registry,
};

const HOUR: f64 = 3600.0;
const DAY: f64 = 24.0 * HOUR;
/// Histogram buckets for remaining certificate lifetime, in seconds.
const EXPIRATION_BUCKETS: [f64; 14] = [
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

/// Usage metrics for ServiceAccount tokens and client certificates.
#[derive(Clone, Debug)]
pub struct TokenMetrics {
    /// Accepted uses of legacy Secret-based tokens.
    pub legacy: Counter,
    /// Uses of manually created legacy tokens.
    pub manual: Counter,
    /// Uses of auto-generated legacy tokens.
    pub generated: Counter,
    /// Attempted uses of invalidated legacy tokens.
    pub invalid: Counter,
    /// Uses of extended pod tokens within their first hour.
    pub valid: Counter,
    /// Uses of extended pod tokens after their first hour.
    pub stale: Counter,
    /// Remaining lifetime of the client certificate, observed on each request.
    pub certificate_expiration: Histogram,
}

impl Default for TokenMetrics {
    fn default() -> Self {
        let [legacy, manual, generated, invalid, valid, stale] =
            [(); 6].map(|()| Counter::default());
        Self {
            legacy,
            manual,
            generated,
            invalid,
            valid,
            stale,
            certificate_expiration: Histogram::new(EXPIRATION_BUCKETS),
        }
    }
}

impl TokenMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("serviceaccount_{name}");
        registry.register(
            name("legacy_tokens"),
            "Uses of Secret-based tokens",
            self.legacy.clone(),
        );
        registry.register(
            name("legacy_manual_token_uses"),
            "Uses of manually created Secret-based tokens",
            self.manual.clone(),
        );
        registry.register(
            name("legacy_auto_token_uses"),
            "Uses of auto-generated Secret-based tokens",
            self.generated.clone(),
        );
        let invalid = self.invalid.clone();
        registry.register(
            name("invalid_legacy_auto_token_uses"),
            "Uses of invalidated auto-generated tokens",
            invalid,
        );
        registry.register(
            name("valid_tokens"),
            "Uses of projected tokens that are not stale",
            self.valid.clone(),
        );
        registry.register(
            name("stale_tokens"),
            "Uses of projected tokens that are overdue for renewal",
            self.stale.clone(),
        );
        let help = "Remaining lifetime of the client certificates that requests present";
        registry.register(
            "apiserver_client_certificate_expiration_seconds",
            help,
            self.certificate_expiration.clone(),
        );
    }
}

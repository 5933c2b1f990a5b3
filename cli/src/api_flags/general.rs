//! Flags for timeouts, lifetimes and defaults of the API server.

use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_apiserver::{Settings, addresses::NodePortRange, admission::TolerationSeconds};

/// Upper bound of `--goaway-chance`, the fraction of requests that get an HTTP/2 GOAWAY.
const GOAWAY_CHANCE_MAX: f64 = 0.02;

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Port range for NodePort Services: FIRST-LAST or FIRST+OFFSET
    #[arg(
        long,
        default_value = "30000-32767",
        value_parser = NodePortRange::parse,
        env = "KONTIKI_SERVICE_NODE_PORT_RANGE"
    )]
    pub service_node_port_range: NodePortRange,
    /// tolerationSeconds of the default toleration for the not-ready taint
    #[arg(long, default_value_t = 300, env = "KONTIKI_DEFAULT_NOT_READY_TOLERATION_SECONDS")]
    pub default_not_ready_toleration_seconds: u32,
    /// tolerationSeconds of the default toleration for the unreachable taint
    #[arg(long, default_value_t = 300, env = "KONTIKI_DEFAULT_UNREACHABLE_TOLERATION_SECONDS")]
    pub default_unreachable_toleration_seconds: u32,
    /// Timeout of requests other than watches
    #[arg(
        long,
        default_value = "1m0s",
        value_parser = parse_duration,
        env = "KONTIKI_REQUEST_TIMEOUT"
    )]
    pub request_timeout: Duration,
    /// Minimum lifetime in seconds of a watch that sets no timeout; the maximum is twice this
    #[arg(long, default_value_t = 1800, env = "KONTIKI_MIN_REQUEST_TIMEOUT")]
    pub min_request_timeout: u64,
    /// Maximum lifetime of a ServiceAccount token, such as 24h; 0s grants the requested lifetime
    #[arg(
        long,
        default_value = "0s",
        value_parser = parse_duration,
        env = "KONTIKI_SERVICE_ACCOUNT_MAX_TOKEN_EXPIRATION"
    )]
    pub service_account_max_token_expiration: Duration,
    /// Make pods' tokens valid for a year although they are rotated hourly, for programs that read
    /// theirs only once
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_SERVICE_ACCOUNT_EXTEND_TOKEN_EXPIRATION"
    )]
    pub service_account_extend_token_expiration: bool,
    /// Fraction of requests that get an HTTP/2 GOAWAY, which rebalances clients behind a load
    /// balancer: 0 to 0.02
    #[arg(long, default_value_t = 0.0, env = "KONTIKI_GOAWAY_CHANCE")]
    pub goaway_chance: f64,
    /// How long Events are retained
    #[arg(long, default_value = "1h0m0s", value_parser = parse_duration, env = "KONTIKI_EVENT_TTL")]
    pub event_ttl: Duration,
}

/// Parses a duration in Go's syntax, such as `1m30s`.
pub fn parse_duration(text: &str) -> Result<Duration> {
    kontiki_store::duration::parse(text)
        .with_context(|| format!("{text:?} is not a duration such as 1m30s"))
}

impl Arguments {
    /// Applies the flags to `settings`, or returns every validation error.
    pub fn apply(self, settings: &mut Settings) -> Result<(), Vec<String>> {
        let mut errors = Vec::new();
        if !(0.0..=GOAWAY_CHANCE_MAX).contains(&self.goaway_chance) {
            errors.push(format!(
                "--goaway-chance can not be less than 0 or greater than {GOAWAY_CHANCE_MAX}"
            ));
        }
        if self.request_timeout.is_zero() || self.min_request_timeout == 0 {
            errors.push("--request-timeout and --min-request-timeout can not be 0".to_owned());
        }
        let max_expiration_seconds = self.service_account_max_token_expiration.as_secs();
        if max_expiration_seconds != 0 && !(3600..=1 << 32).contains(&max_expiration_seconds) {
            errors.push(
                "--service-account-max-token-expiration must be between 1 hour and 2^32 seconds"
                    .to_owned(),
            );
        }
        settings.node_ports = self.service_node_port_range;
        settings.admission.default_toleration_seconds = TolerationSeconds {
            not_ready: self.default_not_ready_toleration_seconds,
            unreachable: self.default_unreachable_toleration_seconds,
        };
        settings.request_timeout = self.request_timeout;
        settings.min_watch_timeout = Duration::from_secs(self.min_request_timeout);
        settings.token_lifetime_max = self.service_account_max_token_expiration;
        settings.extended_token_lifetime = settings
            .extended_token_lifetime
            .filter(|_| self.service_account_extend_token_expiration);
        settings.goaway_chance = self.goaway_chance;
        settings.event_ttl = self.event_ttl;
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }
}

//! Request counts and results of the metrics and health endpoints.

use kontiki_metrics::BareCounter;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::EndpointMetrics as Pages;

/// Endpoint metrics. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct EndpointMetrics {
    /// Number of successful `/health` requests.
    pub healthy: BareCounter,
    /// Number of failed `/health` requests.
    pub unhealthy: BareCounter,
    /// The latest result by check name and endpoint; 1 means success.
    check_results: Family<[(&'static str, &'static str); 2], Gauge>,
    /// Number of runs by check name, result and endpoint.
    check_counts: Family<[(&'static str, &'static str); 3], Counter>,
    /// Number of scrapes in progress.
    pub under_way: Gauge,
    /// Completed scrapes, by HTTP status code.
    scrapes: Family<[(&'static str, &'static str); 1], Counter>,
}

impl EndpointMetrics {
    /// Records the result of a `livez` or `readyz` check.
    pub fn record_check(&self, endpoint: &'static str, check: &'static str, succeeded: bool) {
        let status = if succeeded { "success" } else { "error" };
        self.check_results
            .get_or_create(&[("name", check), ("type", endpoint)])
            .set(i64::from(succeeded));
        self.check_counts
            .get_or_create(&[("name", check), ("status", status), ("type", endpoint)])
            .inc();
    }

    /// Records a successful or failed scrape.
    pub fn record_scrape(&self, succeeded: bool) {
        self.scrapes.get_or_create(&[("code", if succeeded { "200" } else { "500" })]).inc();
    }

    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        for code in ["200", "500", "503"] {
            drop(self.scrapes.get_or_create(&[("code", code)]));
        }
        let server = registry.sub_registry_with_prefix("etcd_server");
        server.register(
            "health_success",
            "Number of successful /health checks",
            self.healthy.clone(),
        );
        server.register(
            "health_failures",
            "Number of failed /health checks",
            self.unhealthy.clone(),
        );
        server.register(
            "healthcheck",
            "Latest result of each health check: 1 for success, 0 for error",
            self.check_results.clone(),
        );
        server.register(
            "healthchecks",
            "Number of health checks, by name and result",
            self.check_counts.clone(),
        );
        let handler = registry.sub_registry_with_prefix("promhttp_metric_handler");
        handler.register(
            "requests_in_flight",
            "Number of scrapes in progress",
            self.under_way.clone(),
        );
        handler.register(
            "requests",
            "Number of scrapes, by HTTP status code",
            self.scrapes.clone(),
        );
    }
}

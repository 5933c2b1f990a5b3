//! Request counts and results of the metrics and health endpoints.

use kontiki_metrics::BareCounter;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Endpoint metrics. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct Pages {
    /// Number of successful `/health` requests.
    pub healthy: BareCounter,
    /// Number of failed `/health` requests.
    pub unhealthy: BareCounter,
    /// The latest result by check name and endpoint; 1 means success.
    checks: Family<[(&'static str, &'static str); 2], Gauge>,
    /// Number of runs by check name, result and endpoint.
    checked: Family<[(&'static str, &'static str); 3], Counter>,
    /// Number of scrapes in progress.
    pub under_way: Gauge,
    /// Completed scrapes, by HTTP status code.
    written: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Pages {
    /// Records the result of a `livez` or `readyz` check.
    pub fn checked(&self, page: &'static str, check: &'static str, is_well: bool) {
        let status = if is_well { "success" } else { "error" };
        self.checks.get_or_create(&[("name", check), ("type", page)]).set(i64::from(is_well));
        self.checked.get_or_create(&[("name", check), ("status", status), ("type", page)]).inc();
    }

    /// Records a successful or failed scrape.
    pub fn written(&self, is_well: bool) {
        self.written.get_or_create(&[("code", if is_well { "200" } else { "500" })]).inc();
    }

    /// Registers the metrics under etcd's names.
    pub fn register(&self, registry: &mut Registry) {
        for code in ["200", "500", "503"] {
            drop(self.written.get_or_create(&[("code", code)]));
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
            self.checks.clone(),
        );
        server.register(
            "healthchecks",
            "Number of health checks, by name and result",
            self.checked.clone(),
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
            self.written.clone(),
        );
    }
}

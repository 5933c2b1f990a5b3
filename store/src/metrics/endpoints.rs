//! Request counts and results of the metrics and health endpoints.

use kontiki_metrics::BareCounter;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The counters; clones share them.
#[derive(Clone, Debug, Default)]
pub struct Pages {
    /// How often `/health` was true.
    pub healthy: BareCounter,
    /// How often it was not.
    pub unhealthy: BareCounter,
    /// What each check said last, 1 being well: its page and its name.
    checks: Family<[(&'static str, &'static str); 2], Gauge>,
    /// The same with what came of it.
    checked: Family<[(&'static str, &'static str); 3], Counter>,
    /// Pages of metrics that are being written.
    pub under_way: Gauge,
    /// Those that were, by the status of the answer.
    written: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Pages {
    /// A check of `livez` or `readyz` has said whether all is well.
    pub fn checked(&self, page: &'static str, check: &'static str, is_well: bool) {
        let status = if is_well { "success" } else { "error" };
        self.checks.get_or_create(&[("name", check), ("type", page)]).set(i64::from(is_well));
        self.checked.get_or_create(&[("name", check), ("status", status), ("type", page)]).inc();
    }

    /// A page of metrics is written, or cannot be.
    pub fn written(&self, is_well: bool) {
        self.written.get_or_create(&[("code", if is_well { "200" } else { "500" })]).inc();
    }

    /// Adds them to a registry.
    pub fn register(&self, registry: &mut Registry) {
        for code in ["200", "500", "503"] {
            drop(self.written.get_or_create(&[("code", code)]));
        }
        let server = registry.sub_registry_with_prefix("etcd_server");
        server.register("health_success", "Number of successful /health checks", self.healthy.clone());
        server.register("health_failures", "Number of failed /health checks", self.unhealthy.clone());
        server.register("healthcheck", "Latest result of each health check: 1 for success, 0 for error", self.checks.clone());
        server.register("healthchecks", "Number of health checks, by name and result", self.checked.clone());
        let handler = registry.sub_registry_with_prefix("promhttp_metric_handler");
        handler.register("requests_in_flight", "Number of scrapes in progress", self.under_way.clone());
        handler.register("requests", "Number of scrapes, by HTTP status code", self.written.clone());
    }
}

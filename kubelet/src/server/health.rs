//! The kubelet's health endpoints. The kubelet is healthy as long as it responds.

use std::sync::atomic::{AtomicU64, Ordering};

const CHECKS: [&str; 3] = ["ping", "log", "syncloop"];

/// Number of health check requests.
static REQUEST_COUNT: AtomicU64 = AtomicU64::new(0);

/// The response body for `/healthz` or a subpath; `None` for an unknown check.
pub fn healthz(subpath: &[&str], is_verbose: bool) -> Option<String> {
    REQUEST_COUNT.fetch_add(1, Ordering::Relaxed);
    match subpath {
        [] if is_verbose => Some(
            CHECKS.iter().map(|name| format!("[+]{name} ok\n")).collect::<String>()
                + "healthz check passed\n",
        ),
        [] => Some("ok".to_owned()),
        [name] if CHECKS.contains(name) => Some("ok".to_owned()),
        _ => None,
    }
}

/// The health checks as service level indicator (SLI) metrics.
/// <https://kubernetes.io/docs/reference/instrumentation/slis/>
pub fn slis() -> String {
    let request_count = REQUEST_COUNT.load(Ordering::Relaxed);
    let gauges = CHECKS
        .map(|name| format!("kubernetes_healthcheck{{name=\"{name}\",type=\"healthz\"}} 1\n"));
    let counters = CHECKS.map(|name| {
        format!(
            "kubernetes_healthchecks_total{{name=\"{name}\",status=\"success\",type=\"healthz\"}} \
             {request_count}\n"
        )
    });
    format!(
        "# HELP kubernetes_healthcheck [STABLE] This metric records the result of a single \
         healthcheck.\n\
         # TYPE kubernetes_healthcheck gauge\n\
         {}# HELP kubernetes_healthchecks_total [STABLE] This metric records the results of all \
         healthcheck.\n\
         # TYPE kubernetes_healthchecks_total counter\n\
         {}",
        gauges.concat(),
        counters.concat()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthz_reports_all_checks_as_passing() {
        let verbose = "[+]ping ok\n[+]log ok\n[+]syncloop ok\nhealthz check passed\n";
        assert_eq!(
            (healthz(&[], false).as_deref(), healthz(&[], true).as_deref()),
            (Some("ok"), Some(verbose))
        );
        assert_eq!(
            (healthz(&["syncloop"], false).as_deref(), healthz(&["other"], false)),
            (Some("ok"), None)
        );
        assert!(slis().contains("\nkubernetes_healthcheck{name=\"ping\",type=\"healthz\"} 1\n"));
    }
}

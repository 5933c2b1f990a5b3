//! Metrics of requests to the store: count, latency and errors. They show whether a slow API is due
//! to the store or the server.

use std::{sync::LazyLock, time::Instant};

use kontiki_api::registry::Resource;
use kontiki_metrics::histogram_family;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

use super::requests::LATENCY_BUCKETS;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    group: &'static str,
    operation: &'static str,
    resource: &'static str,
}

static REQUESTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(Family::default);
static ERRORS: LazyLock<Family<Labels, Counter>> = LazyLock::new(Family::default);
static DURATIONS: LazyLock<Family<Labels, Histogram>> =
    LazyLock::new(|| histogram_family(|| Histogram::new(LATENCY_BUCKETS)));

pub fn register(registry: &mut Registry) {
    registry.register(
        "etcd_requests",
        "Store requests by operation and resource",
        REQUESTS.clone(),
    );
    registry.register(
        "etcd_request_errors",
        "Store requests that failed or got no response",
        ERRORS.clone(),
    );
    registry.register("etcd_request_duration_seconds", "Store request latency", DURATIONS.clone());
}

/// Awaits a store request and records its count, latency and any error.
pub async fn timed<T, E>(
    operation: &'static str,
    resource: &Resource,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let started_at = Instant::now();
    let request = request.await;
    let labels = Labels { group: resource.key.group, operation, resource: resource.key.plural };
    REQUESTS.get_or_create(&labels).inc();
    DURATIONS.get_or_create(&labels).observe(started_at.elapsed().as_secs_f64());
    if request.is_err() {
        ERRORS.get_or_create(&labels).inc();
    }
    request
}

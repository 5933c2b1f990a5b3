//! DNS metrics, under CoreDNS's names and on CoreDNS's port.

use std::{sync::LazyLock, time::Duration};

use kontiki_metrics::doubling_histogram;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

/// Port of the metrics, on the server's address.
pub const PORT: u16 = 9153;
/// The `server` label, as CoreDNS sets it.
const SERVER: &str = "dns://:53";

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    server: &'static str,
    zone: String,
    proto: &'static str,
    family: &'static str,
    r#type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ResponseLabels {
    server: &'static str,
    zone: String,
    rcode: String,
}

static REQUESTS: LazyLock<Family<RequestLabels, Counter>> = LazyLock::new(Family::default);
static RESPONSES: LazyLock<Family<ResponseLabels, Counter>> = LazyLock::new(Family::default);
static REQUEST_DURATION: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(0.000_25, 16));
static CACHE_HITS: LazyLock<Counter> = LazyLock::new(Counter::default);
static CACHE_MISSES: LazyLock<Counter> = LazyLock::new(Counter::default);
static FORWARDED: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Builds a registry with all DNS metrics.
#[must_use]
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    registry.register("coredns_dns_requests", "Number of DNS queries", REQUESTS.clone());
    registry.register(
        "coredns_dns_responses",
        "Number of responses by response code",
        RESPONSES.clone(),
    );
    registry.register(
        "coredns_dns_request_duration_seconds",
        "Query latency in seconds",
        REQUEST_DURATION.clone(),
    );
    registry.register("coredns_cache_hits", "Number of cache hits", CACHE_HITS.clone());
    registry.register("coredns_cache_misses", "Number of cache misses", CACHE_MISSES.clone());
    registry.register(
        "coredns_forward_requests",
        "Number of queries forwarded to upstream resolvers",
        FORWARDED.clone(),
    );
    registry
}

/// Record types that get their own label value, as in CoreDNS. The thousands of others count as
/// `other`.
const TYPES: [&str; 16] = [
    "A", "AAAA", "ANY", "CNAME", "DNSKEY", "DS", "HTTPS", "MX", "NS", "NSEC", "NSEC3", "PTR",
    "RRSIG", "SOA", "SRV", "TXT",
];

fn type_label(record_type: &str) -> &'static str {
    TYPES.into_iter().find(|label| *label == record_type).unwrap_or("other")
}

/// Metric labels of a query and its response.
pub struct QueryLabels {
    /// The cluster domain, or `.` for external names.
    pub zone: String,
    pub is_udp: bool,
    /// Whether the client used IPv4.
    pub is_ipv4: bool,
    /// For example, `AAAA`.
    pub record_type: String,
    /// For example, `NXDOMAIN`.
    pub rcode: String,
}

pub(super) fn record_query(labels: QueryLabels, duration: Duration) {
    let proto = if labels.is_udp { "udp" } else { "tcp" };
    let family = if labels.is_ipv4 { "1" } else { "2" };
    let zone = labels.zone;
    REQUESTS
        .get_or_create(&RequestLabels {
            server: SERVER,
            zone: zone.clone(),
            proto,
            family,
            r#type: type_label(&labels.record_type),
        })
        .inc();
    RESPONSES.get_or_create(&ResponseLabels { server: SERVER, zone, rcode: labels.rcode }).inc();
    REQUEST_DURATION.observe(duration.as_secs_f64());
}

pub(super) fn count_cache(is_hit: bool) {
    if is_hit {
        CACHE_HITS.inc()
    } else {
        CACHE_MISSES.inc()
    };
}

pub(super) fn count_forward() {
    FORWARDED.inc();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_record_types_are_counted_as_other() {
        for (record_type, counted) in
            [("A", "A"), ("HTTPS", "HTTPS"), ("TYPE4711", "other"), ("UNKNOWN(4711)", "other")]
        {
            assert_eq!(type_label(record_type), counted);
        }
    }
}

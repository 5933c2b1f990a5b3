//! DNS metrics, under CoreDNS's names and on CoreDNS's port.

use std::{sync::LazyLock, time::Duration};

use kontiki_metrics::doubling;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

/// Port of the metrics, on the server's address.
pub const PORT: u16 = 9153;
/// The `server` label, as CoreDNS sets it.
const SERVER: &str = "dns://:53";

/// Labels of requests.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Request {
    server: &'static str,
    zone: String,
    proto: &'static str,
    family: &'static str,
    r#type: &'static str,
}

/// Labels of responses.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Response {
    server: &'static str,
    zone: String,
    rcode: String,
}

static REQUESTS: LazyLock<Family<Request, Counter>> = LazyLock::new(Family::default);
static RESPONSES: LazyLock<Family<Response, Counter>> = LazyLock::new(Family::default);
static SECONDS: LazyLock<Histogram> = LazyLock::new(|| doubling(0.000_25, 16));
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
        SECONDS.clone(),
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

fn type_of(record_type: &str) -> &'static str {
    TYPES.into_iter().find(|known| *known == record_type).unwrap_or("other")
}

/// Metric labels of a query and its response.
pub struct QueryLabels {
    /// The cluster domain, or `.` for external names.
    pub zone: String,
    /// True for UDP, false for TCP.
    pub datagram: bool,
    /// Whether the client used IPv4.
    pub v4: bool,
    /// Record type, such as `AAAA`.
    pub kind: String,
    /// Response code, such as `NXDOMAIN`.
    pub code: String,
}

pub(super) fn count(labels: QueryLabels, took: Duration) {
    let proto = if labels.datagram { "udp" } else { "tcp" };
    let family = if labels.v4 { "1" } else { "2" };
    let zone = labels.zone;
    REQUESTS
        .get_or_create(&Request {
            server: SERVER,
            zone: zone.clone(),
            proto,
            family,
            r#type: type_of(&labels.kind),
        })
        .inc();
    RESPONSES.get_or_create(&Response { server: SERVER, zone, rcode: labels.code }).inc();
    SECONDS.observe(took.as_secs_f64());
}

pub(super) fn count_cache(hit: bool) {
    if hit {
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
            assert_eq!(type_of(record_type), counted);
        }
    }
}

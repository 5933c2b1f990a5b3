//! Counts requests by the etcd API version that the client reports with each request.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

const VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// Maximum number of distinct versions, so that arbitrary client-supplied values cannot exhaust
/// memory.
const VERSIONS_MAX: usize = 32;

/// Request counters for all client API versions.
#[derive(Default)]
pub(super) struct ClientVersions {
    requests: Family<[(&'static str, String); 2], Counter>,
    versions: Mutex<Vec<Arc<VersionCounters>>>,
}

/// Request counters for one client API version, looked up once per connection.
pub(super) struct VersionCounters {
    version: Option<HeaderValue>,
    unary: Counter,
    streams: Counter,
}

impl VersionCounters {
    /// Whether a request carries this version.
    pub(super) fn matches(&self, headers: &HeaderMap) -> bool {
        self.version.as_ref() == headers.get(VERSION)
    }

    /// Counts one request.
    pub(super) fn count(&self, is_unary: bool) {
        if is_unary { &self.unary } else { &self.streams }.inc();
    }
}

impl ClientVersions {
    /// The counters for a request's version.
    pub(super) fn for_headers(&self, headers: &HeaderMap) -> Arc<VersionCounters> {
        let mut versions = self.versions.lock();
        if let Some(client) = versions.iter().find(|client| client.matches(headers)) {
            return client.clone();
        }
        let version = headers.get(VERSION);
        let has_capacity = versions.len() < VERSIONS_MAX;
        let name = version
            .and_then(|version| version.to_str().ok())
            .filter(|_| has_capacity)
            .unwrap_or("unknown");
        let requests = |kind: &str| {
            let labels = [("client_api_version", name.to_owned()), ("type", kind.to_owned())];
            self.requests.get_or_create(&labels).clone()
        };
        let client = Arc::new(VersionCounters {
            version: version.cloned(),
            unary: requests("unary"),
            streams: requests("stream"),
        });
        if has_capacity {
            versions.push(client.clone());
        }
        client
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "etcd_server_client_requests",
            "Number of requests, by client API version",
            self.requests.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn version_label_cardinality_is_bounded() {
        let clients = ClientVersions::default();
        let headers = |version: &str| {
            HeaderMap::from_iter([(VERSION, HeaderValue::from_str(version).unwrap())])
        };
        clients.for_headers(&headers("3.6")).count(true);
        clients.for_headers(&headers("3.6")).count(true);
        clients.for_headers(&headers("3.5")).count(false);
        clients.for_headers(&HeaderMap::new()).count(true);
        for index in 0..2 * VERSIONS_MAX {
            clients.for_headers(&headers(&format!("x{index}"))).count(true);
        }
        let mut registry = Registry::default();
        clients.register(&mut registry);
        let text = kontiki_metrics::encode_registry(&registry).unwrap();
        let count = |version: &str, kind: &str| {
            let name = format!(
                "etcd_server_client_requests_total{{client_api_version=\"{version}\",\
                 type=\"{kind}\"}} "
            );
            text.lines()
                .find_map(|line| line.strip_prefix(&name))
                .map(|count| count.parse::<usize>().unwrap())
        };
        assert_eq!((count("3.6", "unary"), count("3.5", "stream")), (Some(2), Some(1)));
        assert_eq!(
            count("unknown", "unary"),
            Some(1 + VERSIONS_MAX + 3),
            "versions beyond the limit are counted as unknown"
        );
        assert!(text.lines().count() <= 2 + 2 * VERSIONS_MAX);
    }
}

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
pub(super) struct Clients {
    requests: Family<[(&'static str, String); 2], Counter>,
    known: Mutex<Vec<Arc<Client>>>,
}

/// Request counters for one client API version, looked up once per connection.
pub(super) struct Client {
    version: Option<HeaderValue>,
    unary: Counter,
    streams: Counter,
}

impl Client {
    /// Whether a request carries this version.
    pub(super) fn sends(&self, headers: &HeaderMap) -> bool {
        self.version.as_ref() == headers.get(VERSION)
    }

    /// Counts one request.
    pub(super) fn count(&self, is_unary: bool) {
        if is_unary { &self.unary } else { &self.streams }.inc();
    }
}

impl Clients {
    /// The counters for a request's version.
    pub(super) fn of(&self, headers: &HeaderMap) -> Arc<Client> {
        let mut known = self.known.lock();
        if let Some(client) = known.iter().find(|client| client.sends(headers)) {
            return client.clone();
        }
        let version = headers.get(VERSION);
        let is_one_more = known.len() < VERSIONS_MAX;
        let name = version
            .and_then(|version| version.to_str().ok())
            .filter(|_| is_one_more)
            .unwrap_or("unknown");
        let requests = |kind: &str| {
            let labels = [("client_api_version", name.to_owned()), ("type", kind.to_owned())];
            self.requests.get_or_create(&labels).clone()
        };
        let client = Arc::new(Client {
            version: version.cloned(),
            unary: requests("unary"),
            streams: requests("stream"),
        });
        if is_one_more {
            known.push(client.clone());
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
        let clients = Clients::default();
        let headers = |version: &str| {
            HeaderMap::from_iter([(VERSION, HeaderValue::from_str(version).unwrap())])
        };
        clients.of(&headers("3.6")).count(true);
        clients.of(&headers("3.6")).count(true);
        clients.of(&headers("3.5")).count(false);
        clients.of(&HeaderMap::new()).count(true);
        for made_up in 0..2 * VERSIONS_MAX {
            clients.of(&headers(&format!("x{made_up}"))).count(true);
        }
        let mut registry = Registry::default();
        clients.register(&mut registry);
        let page = kontiki_metrics::text(&registry).unwrap();
        let count = |version: &str, kind: &str| {
            let name = format!(
                "etcd_server_client_requests_total{{client_api_version=\"{version}\",\
                 type=\"{kind}\"}} "
            );
            page.lines()
                .find_map(|line| line.strip_prefix(&name))
                .map(|count| count.parse::<usize>().unwrap())
        };
        assert_eq!((count("3.6", "unary"), count("3.5", "stream")), (Some(2), Some(1)));
        assert_eq!(
            count("unknown", "unary"),
            Some(1 + VERSIONS_MAX + 3),
            "versions beyond the limit are counted as unknown"
        );
        assert!(page.lines().count() <= 2 + 2 * VERSIONS_MAX);
    }
}

//! Routing of queries for names outside the cluster: static hosts, stub domains and upstream
//! servers.
//!
//! Invariant: each version of the settings has its own cache, so a response to a query that was in
//! flight during a change is never served under the new settings.

use std::{collections::HashMap, iter::successors, net::SocketAddr, sync::Arc};

use parking_lot::{Mutex, RwLock};

use super::{cache::Cache, forward::Upstream, hosts::Hosts, settings::Settings};

/// One version of the settings, with its cache.
pub struct Routes {
    /// Static records.
    pub hosts: Hosts,
    /// Cached responses from the stub domain servers and the upstream servers.
    pub cache: Mutex<Cache>,
    stub_domains: HashMap<String, Upstream>,
    default: Upstream,
}

impl Routes {
    /// The servers of the longest stub domain that contains `name`, or else the upstream servers.
    pub fn servers_for(&self, name: &str) -> &Upstream {
        let mut domains = successors(Some(name), |domain| Some(domain.split_once('.')?.1));
        domains.find_map(|domain| self.stub_domains.get(domain)).unwrap_or(&self.default)
    }
}

/// Holds the current [`Routes`].
pub struct Router {
    current: RwLock<Arc<Routes>>,
    /// The node's resolvers. Their in-flight query limit is shared by the upstream servers of all
    /// versions of the settings.
    node: Upstream,
    /// An `Upstream` without servers, which only holds the in-flight query limit that all stub
    /// domains share. The limit is separate so that an unreachable stub domain cannot block queries
    /// to the upstream servers.
    stub_limit: Upstream,
}

impl Router {
    /// Starts with the default settings, which forward to `node_resolvers`.
    pub fn new(node_resolvers: Vec<SocketAddr>) -> Self {
        let node = Upstream::new(node_resolvers);
        let stub_limit = Upstream::new(Vec::new());
        Self {
            current: RwLock::new(build_routes(Settings::default(), &node, &stub_limit)),
            node,
            stub_limit,
        }
    }

    /// Returns a snapshot of the current routes.
    pub fn current(&self) -> Arc<Routes> {
        Arc::clone(&self.current.read())
    }

    /// Replaces the settings and discards all cached responses.
    pub fn configure(&self, settings: Settings) {
        *self.current.write() = build_routes(settings, &self.node, &self.stub_limit);
    }
}

fn build_routes(settings: Settings, node: &Upstream, stub_limit: &Upstream) -> Arc<Routes> {
    let Settings { stub_domains, upstream, hosts } = settings;
    let stub_domains = stub_domains
        .into_iter()
        .map(|(domain, servers)| (domain, stub_limit.with_servers(servers)))
        .collect();
    let default =
        node.with_servers(if upstream.is_empty() { node.servers().to_vec() } else { upstream });
    Arc::new(Routes { hosts, cache: Mutex::default(), stub_domains, default })
}

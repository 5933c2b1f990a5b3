//! Decides which namespace has each port on the host's 127.0.0.1. Does no I/O.
//!
//! A port belongs to the namespace that was first served with it, until none of its Services
//! requests it. The ingress has its ports on behalf of the namespaces with routes on them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::services::Protocol;

/// A Service's request for a port on 127.0.0.1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub namespace: &'a str,
    pub protocol: Protocol,
    pub port: u16,
}

impl Request<'_> {
    fn key(self) -> String {
        format!("{}/{}", self.protocol, self.port)
    }
}

/// The namespaces with routes on each TCP port of the host.
pub(super) type IngressUsers = BTreeMap<u16, BTreeSet<String>>;

/// The namespace that has each port, by keys such as `TCP/80`. The supervisor saves it as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PortOwners(BTreeMap<String, String>);

impl PortOwners {
    /// Releases the ports that their owners do not request, and gives each free port to the first
    /// request for it.
    pub fn update(&self, requests: &[Request<'_>], ingress: &IngressUsers) -> Self {
        let is_available_to = |request: &Request<'_>| {
            let mut users = ingress.get(&request.port).into_iter().flatten();
            request.protocol != Protocol::Tcp
                || users.all(|namespace| namespace == request.namespace)
        };
        let already_granted = requests.iter().filter(|request| self.grants(**request));
        let mut owners = BTreeMap::new();
        for request in
            already_granted.chain(requests.iter().filter(|request| is_available_to(request)))
        {
            owners.entry(request.key()).or_insert_with(|| request.namespace.to_owned());
        }
        Self(owners)
    }

    pub fn grants(&self, request: Request<'_>) -> bool {
        self.0.get(&request.key()).is_some_and(|owner| owner == request.namespace)
    }

    /// Explains why a request is not granted.
    pub fn conflict(&self, request: Request<'_>) -> String {
        let holder = match self.0.get(&request.key()) {
            Some(owner) => format!("a Service in the namespace {owner}"),
            None => "the routes of another namespace".to_owned(),
        };
        format!(
            "{} port {} on the host's 127.0.0.1 is used by {holder}",
            request.protocol, request.port
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn tcp(namespace: &str, port: u16) -> Request<'_> {
        Request { namespace, protocol: Protocol::Tcp, port }
    }

    #[test]
    fn port_stays_with_its_first_namespace_until_released() {
        let first = PortOwners::default().update(&[tcp("shop", 8080)], &IngressUsers::new());
        let contested = first.update(&[tcp("blog", 8080), tcp("shop", 8080)], &IngressUsers::new());
        assert!(contested.grants(tcp("shop", 8080)) && !contested.grants(tcp("blog", 8080)));
        assert!(contested.conflict(tcp("blog", 8080)).contains("namespace shop"));
        assert!(
            contested.update(&[tcp("blog", 8080)], &IngressUsers::new()).grants(tcp("blog", 8080))
        );
    }

    #[test]
    fn ingress_yields_a_port_only_to_the_sole_namespace_with_routes_on_it() {
        let users = |namespaces: &[&str]| {
            IngressUsers::from([(80, namespaces.iter().map(|name| (*name).to_owned()).collect())])
        };
        let wins = |request, namespaces: &[&str]| {
            PortOwners::default().update(&[request], &users(namespaces)).grants(request)
        };
        assert!(wins(tcp("shop", 80), &["shop"]));
        assert!(!wins(tcp("shop", 80), &["blog"]));
        assert!(!wins(tcp("shop", 80), &["blog", "shop"]));
        assert!(wins(Request { protocol: Protocol::Udp, ..tcp("shop", 80) }, &["blog"]));

        let earlier = PortOwners::default().update(&[tcp("shop", 80)], &IngressUsers::new());
        assert!(earlier.update(&[tcp("shop", 80)], &users(&["blog"])).grants(tcp("shop", 80)));
    }
}

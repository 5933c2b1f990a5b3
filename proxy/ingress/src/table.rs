//! The routing table, indexed by host. An update compiles only the shards that have changed, and
//! switches to them atomically.

use std::{collections::BTreeSet, iter::once, sync::Arc};

use ahash::HashMap;
use http::request::Parts;
use kontiki_routes::{Claim, HTTP_PORT, HTTPS_PORT, Holding, Host, ServicePort, Source};
use parking_lot::{Mutex, RwLock};
use rustls::sign::CertifiedKey;

use crate::{control::Update, pool::Service, route::Route, tls};

type Services = HashMap<ServicePort, Arc<Service>>;

#[derive(Default)]
pub struct Table {
    index: RwLock<Index>,
    services: Mutex<Services>,
}

#[derive(Default)]
struct Index {
    shards: HashMap<String, Shard>,
    routes: ByHost<Route>,
    certificates: ByHost<Certificate>,
    holders: ByHost<Holder>,
}

struct Shard {
    routes: Vec<Arc<Route>>,
    certificates: Vec<Arc<Certificate>>,
    holders: Vec<Arc<Holder>>,
}

/// An object's holding of a host.
struct Holder {
    source: Arc<Source>,
    host: Host,
    holding: Holding,
    /// The ports that all namespaces share, and those of the object.
    ports: Arc<BTreeSet<u16>>,
}

struct Certificate {
    source: Arc<Source>,
    port: u16,
    host: Host,
    key: Arc<CertifiedKey>,
}

impl Table {
    /// `host` is the request's, without a port. `path` is normalized.
    pub fn route(&self, port: u16, host: &str, path: &str, request: &Parts) -> Option<Arc<Route>> {
        let host = &canonical_host(host);
        let index = self.index.read();
        index.routes.find(host, |route| {
            route.matches(port, host, path, request)
                && index.admits(port, host, &route.spec.host, &route.source)
        })
    }

    pub fn certificate(&self, port: u16, name: &str) -> Option<Arc<CertifiedKey>> {
        let name = &canonical_host(name);
        let index = self.index.read();
        let applies = |candidate: &Certificate| {
            candidate.port == port
                && candidate.host.matches(name)
                && index.admits(port, name, &candidate.host, &candidate.source)
        };
        let selected = index.certificates.find(name, applies)?;
        Some(Arc::clone(&selected.key))
    }

    pub fn apply(&self, update: &Update) -> serde_json::Result<()> {
        let mut services = self.services.lock();
        let mut shards = Vec::new();
        for (name, json) in &update.shards {
            let shard = json.as_ref().map(|json| serde_json::from_str(json.get())).transpose()?;
            shards.push((name, shard.map(|shard| compile(shard, &mut services))));
        }
        for (port, addresses) in &update.endpoints {
            services
                .entry(port.clone())
                .or_default()
                .set_endpoints(addresses, &update.unreachable_addresses);
        }
        let mut index = self.index.write();
        if update.is_full_sync {
            *index = Index::default();
        }
        for (name, shard) in shards {
            index.remove(name);
            if let Some(shard) = shard {
                index.insert(name, shard);
            }
        }
        Ok(())
    }

    /// Also drops the Services that no route uses.
    pub fn close_idle_connections(&self) {
        self.services.lock().retain(|_, service| {
            service.close_idle_connections();
            Arc::strong_count(service) > 1
        });
    }
}

/// No other spelling of a name may evade its owner.
fn canonical_host(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

fn compile(shard: kontiki_routes::Shard, services: &mut Services) -> Shard {
    let ports = Arc::new(shard.ports().into_iter().chain([HTTP_PORT, HTTPS_PORT]).collect());
    let source = Arc::new(shard.source);
    let holder = |holding: Holding| {
        let Claim::Host(host) = holding.claim.clone() else { return None };
        Some(Arc::new(Holder {
            source: Arc::clone(&source),
            host,
            holding,
            ports: Arc::clone(&ports),
        }))
    };
    let holders = shard.holdings.into_iter().flatten().filter_map(holder).collect();
    let mut routes = Vec::with_capacity(shard.routes.len());
    let mut certificates = Vec::new();
    for spec in shard.routes {
        routes.push(Arc::new(Route::new(Arc::clone(&source), spec, |port| {
            Arc::clone(services.entry(port.clone()).or_default())
        })));
    }
    for spec in shard.certificates {
        let Ok(key) = tls::parse(&spec)
            .inspect_err(|error| tracing::warn!(?source, %error, "ignoring a certificate"))
        else {
            continue;
        };
        for host in spec.hosts {
            certificates.push(Arc::new(Certificate {
                source: Arc::clone(&source),
                port: spec.port,
                host,
                key: Arc::clone(&key),
            }));
        }
    }
    Shard { routes, certificates, holders }
}

impl Index {
    /// Whether a route or certificate of `source` for `pattern` may serve `name`, which another
    /// namespace may own.
    fn admits(&self, port: u16, name: &str, pattern: &Host, source: &Source) -> bool {
        if matches!(pattern, Host::Exact(_)) {
            return true;
        }
        let applies = |holder: &Holder| holder.host.matches(name) && holder.ports.contains(&port);
        let Some(most_specific) = self.holders.find(name, applies) else { return true };
        let consents = |holder: &Holder| {
            applies(holder)
                && holder.host.precedence() == most_specific.host.precedence()
                && (holder.source.namespace == source.namespace
                    || holder.holding.admits(&source.namespace))
        };
        pattern.precedence() <= most_specific.host.precedence()
            || self.holders.find(name, consents).is_some()
    }

    fn insert(&mut self, name: &str, shard: Shard) {
        for new in &shard.routes {
            self.routes.insert(&new.spec.host, new, |old| {
                old.spec.precedence(&old.source) <= new.spec.precedence(&new.source)
            });
        }
        for new in &shard.certificates {
            self.certificates.insert(&new.host, new, |old| old.source <= new.source);
        }
        for new in &shard.holders {
            self.holders.insert(&new.host, new, |_| true);
        }
        self.shards.insert(name.to_owned(), shard);
    }

    fn remove(&mut self, name: &str) {
        let Some(shard) = self.shards.remove(name) else { return };
        shard.routes.iter().for_each(|route| self.routes.remove(&route.spec.host, route));
        shard
            .certificates
            .iter()
            .for_each(|certificate| self.certificates.remove(&certificate.host, certificate));
        shard.holders.iter().for_each(|holder| self.holders.remove(&holder.host, holder));
    }
}

/// Lists in order of precedence. The key is an exact name, `.DOMAIN` for a wildcard, or empty for
/// any host.
struct ByHost<T>(HashMap<String, Vec<Arc<T>>>);

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<T> ByHost<T> {
    fn key(host: &Host) -> String {
        match host {
            Host::Exact(name) => name.clone(),
            Host::OneLabel(domain) | Host::Subdomains(domain) => format!(".{domain}"),
            Host::Any => String::new(),
        }
    }

    fn insert(&mut self, host: &Host, item: &Arc<T>, precedes: impl Fn(&Arc<T>) -> bool) {
        let list = self.0.entry(Self::key(host)).or_default();
        list.insert(list.partition_point(precedes), Arc::clone(item));
    }

    fn remove(&mut self, host: &Host, item: &Arc<T>) {
        let key = Self::key(host);
        let Some(list) = self.0.get_mut(&key) else { return };
        list.retain(|other| !Arc::ptr_eq(other, item));
        if list.is_empty() {
            self.0.remove(&key);
        }
    }

    fn find(&self, name: &str, matches: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let keys = once(name)
            .chain(name.match_indices('.').map(|(index, _)| &name[index..]))
            .chain(once(""));
        keys.filter_map(|key| self.0.get(key)).flatten().find(|item| matches(item)).cloned()
    }
}

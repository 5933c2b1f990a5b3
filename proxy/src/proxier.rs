//! The proxier: syncs the kernel's rules with the Services in the API. Reflectors report which Services changed, and only those
//! are recomputed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use kontiki_api::{
    cidr::Cidr,
    resources::{ENDPOINT_SLICES, NODES, SERVICES},
};
use kontiki_client::reflector::{Change, Reflector, ReflectorOptions};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::{
    Options, affinity, base, conntrack,
    endpoints::{self, Family},
    failures::{Failures, Part},
    health::{Checks, Ports},
    http,
    index::{Index, Key},
    model::{Node, Service, ServicePort, Slice},
    nft,
    rules::{self, NodeContext},
    ruleset::{Fragment, State},
    status::Status,
};

/// Changes that come within this time go into one transaction.
const GATHER: Duration = Duration::from_millis(5);
/// Pause before rules that were refused are tried again.
const RETRY: Duration = Duration::from_secs(1);

/// Changes that the reflector callbacks have queued for the sync loop.
#[derive(Default)]
struct PendingChanges {
    /// Services that have changed; bounded by how many there are.
    dirty: Mutex<BTreeSet<Key>>,
    notify: Notify,
    status: Arc<Status>,
}

impl PendingChanges {
    fn of(&self, keys: impl IntoIterator<Item = Key>) {
        self.status.queued(Timestamp::now());
        self.dirty.lock().extend(keys);
        self.notify.notify_one();
    }
}

/// Watches Services, EndpointSlices and the Node, and syncs the rules.
pub struct Proxier {
    index: Arc<RwLock<Index>>,
    news: Arc<PendingChanges>,
    services: Reflector<Service>,
    slices: Reflector<Slice>,
    node: Reflector<Node>,
    node_name: String,
    node_addresses: Vec<IpAddr>,
    pod_cidr: String,
    proxies_services: bool,
    routes_pods: bool,
    failures: Failures,
    dns_address: Option<IpAddr>,
    loopback_load_balancers: Option<Cidr>,
}

impl Proxier {
    /// Begins to follow; fills the index.
    pub fn follow(options: &Options, index: Arc<RwLock<Index>>, status: Arc<Status>, cancel: &CancellationToken) -> Self {
        let news = Arc::new(PendingChanges { status, ..PendingChanges::default() });
        let all = ReflectorOptions::default();
        // The DNS server reads the index too.
        let watches = options.proxies_services || options.serves_dns;
        let (known, said) = (Arc::clone(&index), Arc::clone(&news));
        let on_service = move |change: &Change<Service>| {
            let key = (change.key.namespace.clone(), change.key.name.clone());
            known.write().set_service(&key, change.new.clone());
            said.of([key]);
        };
        let services = if watches {
            Reflector::start(options.client.clone(), SERVICES, all.clone(), on_service, cancel.clone())
        } else {
            Reflector::fixed([])
        };
        let (known, said) = (Arc::clone(&index), Arc::clone(&news));
        let on_slice = move |change: &Change<Slice>| {
            let keys = known.write().set_slice(&change.key.name, change.old.as_deref(), change.new.clone());
            said.of(keys);
        };
        let slices = if watches {
            Reflector::start(options.client.clone(), ENDPOINT_SLICES, all, on_slice, cancel.clone())
        } else {
            Reflector::fixed([])
        };
        let own =
            ReflectorOptions { field_selector: format!("metadata.name={}", options.node_name), ..ReflectorOptions::default() };
        let (known, said) = (Arc::clone(&index), Arc::clone(&news));
        let on_node = move |change: &Change<Node>| {
            said.status.set_eligible(change.new.as_ref().is_some_and(|node| node.is_eligible()));
            let zone = |node: &Option<Arc<Node>>| node.as_ref().map(|node| node.zone().to_owned()).unwrap_or_default();
            if zone(&change.old) != zone(&change.new) {
                let keys: Vec<Key> = known.read().keys().cloned().collect();
                said.of(keys);
            }
        };
        let node = Reflector::start(options.client.clone(), NODES, own, on_node, cancel.clone());
        Self {
            index,
            news,
            services,
            slices,
            node,
            node_name: options.node_name.clone(),
            node_addresses: options.node_addresses.clone(),
            pod_cidr: options.pod_cidr.clone(),
            proxies_services: options.proxies_services,
            routes_pods: options.routes_pods,
            failures: options.failures.clone(),
            dns_address: options.serves_dns.then_some(options.dns_address.into()),
            loopback_load_balancers: options.loopback_load_balancers.filter(|_| options.proxies_services),
        }
    }

    fn node_context(&self) -> NodeContext {
        let mut node = self.node.get("", &self.node_name).map(|node| (*node).clone()).unwrap_or_default();
        node.metadata.name.clone_from(&self.node_name);
        let (node_addresses, pod_cidr) = (self.node_addresses.clone(), self.pod_cidr.clone());
        NodeContext {
            node: Arc::new(node),
            node_addresses,
            pod_cidr,
            dns_address: self.dns_address,
            loopback_load_balancers: self.loopback_load_balancers,
        }
    }

    /// Keeps the rules until `cancel`.
    pub async fn run(&self, cancel: &CancellationToken) {
        tokio::select! {
            () = self.keep(nft::LOOK_PERIOD) => {}
            () = cancel.cancelled() => {}
        }
    }

    /// Looks once a `period` whether the kernel has the rules still.
    async fn keep(&self, period: Duration) {
        tokio::join!(self.services.synced(), self.slices.synced());
        self.index.write().set_complete();
        let mut tables = vec![Table::new(Family::V4), Table::new(Family::V6)];
        if !self.proxies_services && !self.routes_pods {
            tables.clear();
            nft::delete_tables(base::table).await;
        }
        let mut ports = Ports::new(http::everywhere(&self.node_addresses), Arc::clone(&self.news.status));
        let (mut are_open, mut tried, mut again) = (true, Instant::now(), false);
        let mut checks: BTreeMap<Key, (u16, usize)> = BTreeMap::new();
        let mut looks = nft::looks(period);
        loop {
            let mut keys = std::mem::take(&mut *self.news.dirty.lock());
            if !self.proxies_services {
                keys.clear();
            }
            let around = self.node_context();
            let (mut failed, begun) = (false, Instant::now());
            for table in &mut tables {
                failed |= !self.update(table, &keys, &around).await;
            }
            self.news.status.synced(!failed, Timestamp::now(), begun.elapsed());
            let before = checks.clone();
            for key in &keys {
                match self.check(key, &around) {
                    Some(check) => checks.insert(key.clone(), check),
                    None => checks.remove(key),
                };
            }
            // One that somebody else has stays his for a while, however much else changes.
            if before != checks || (!are_open && tried.elapsed() >= period) {
                let wanted: Checks = checks.iter().map(|(key, (port, count))| (*port, (key.clone(), *count))).collect();
                (are_open, tried) = (ports.set(&wanted).await, Instant::now());
            }
            if failed {
                // The table is made anew from what was remembered: at once, for what the kernel refuses is most often the change
                // alone.
                if std::mem::replace(&mut again, true) {
                    tokio::time::sleep(RETRY).await;
                }
                continue;
            }
            again = false;
            let held = tables.iter().filter(|table| table.applied).map(|table| base::table(table.family)).collect();
            let news = nft::wait(&self.news.notify, held, base::NEVER_EMPTY, &mut looks);
            // Who had a port that could not be opened may be gone meanwhile: that is no news.
            let lost = if are_open { news.await } else { tokio::time::timeout(2 * period, news).await.unwrap_or_default() };
            for table in tables.iter_mut().filter(|table| lost.contains(&base::table(table.family))) {
                table.applied = false;
            }
            tokio::time::sleep(GATHER).await;
        }
    }

    /// What a Service needs now; nothing if there is none.
    fn fragment(&self, key: &Key, around: &NodeContext, family: Family) -> Fragment {
        let index = self.index.read();
        let service = index.service(key);
        service.map(|service| rules::fragment(service, index.slices_of(key), around, family)).unwrap_or_default()
    }

    /// The fixed part of a family's table.
    fn base(&self, family: Family, pod_cidr: &str) -> String {
        let range = self.loopback_load_balancers.filter(|_| family == Family::V4);
        let sink = self.dns_address.or_else(|| self.node_addresses.first().copied());
        let refusal = range.zip(sink).map(|(range, sink)| base::refuse_unassigned(range, sink));
        base::base(family, pod_cidr, self.routes_pods) + &refusal.unwrap_or_default()
    }

    /// Brings one family's table up to date; says whether the kernel took it.
    async fn update(&self, table: &mut Table, keys: &BTreeSet<Key>, around: &NodeContext) -> bool {
        let family = table.family;
        let script = table.change(keys.iter().map(|key| (key.clone(), self.fragment(key, around, family))).collect());
        let pod_cidr = table.family.network_in(&self.pod_cidr);
        // A family that nobody uses needs no table.
        let needed = table.applied || !pod_cidr.is_empty() || table.family == Family::V4 || !table.state.is_empty();
        let anew = needed && !table.applied;
        let script = if anew { table.state.whole(&self.base(family, pod_cidr)) } else { script };
        let clients = if anew { table.clients().await } else { String::new() };
        if !needed {
            self.failures.clear(Part::Services(family));
        } else if !script.is_empty() {
            if let Err(error) = self.failures.record(Part::Services(family), nft::apply(&script).await) {
                tracing::warn!(%error, "the kernel rejected the Service rules; rebuilding all of them");
                table.applied = false;
                return false;
            }
            table.applied = true;
            if anew {
                conntrack::settings::set();
            }
            // On their own: rules matter more than that everybody finds his old endpoint.
            if !clients.is_empty()
                && let Err(error) = nft::apply(&clients).await
            {
                tracing::warn!(%error, "cannot preserve session affinity; clients may reach different endpoints");
            }
        }
        if !table.stale.is_empty() {
            forget(table.family, std::mem::take(&mut table.stale)).await;
        }
        true
    }

    /// The port and count of a Service whose load balancer asks after endpoints.
    fn check(&self, key: &Key, around: &NodeContext) -> Option<(u16, usize)> {
        let index = self.index.read();
        let service = index.service(key).filter(|service| service.is_ours())?;
        let port = service.spec.health_check_node_port;
        let wanted = port != 0 && service.spec.external_traffic_policy == "Local";
        let here = |family| {
            let found = |port: &ServicePort| endpoints::of(index.slices_of(key), port, family, &around.node).ready_here;
            service.spec.ports.iter().flat_map(found).map(|(address, _)| address).collect::<BTreeSet<IpAddr>>().len()
        };
        // One that has an address of each family counts once.
        wanted.then(|| (port, here(Family::V4).max(here(Family::V6))))
    }
}

/// One family's table.
struct Table {
    family: Family,
    state: State,
    /// Whether the kernel holds what the state says. At first nothing is known of what an earlier proxy left.
    applied: bool,
    /// What flows are to be looked for once the kernel has the rules.
    stale: conntrack::Frontends,
}

impl Table {
    fn new(family: Family) -> Self {
        Self { family, state: State::new(&base::table(family)), applied: false, stale: conntrack::Frontends::new() }
    }

    /// Takes changes in, and gives the script that makes them in the kernel. An address that several name has the flows of
    /// whom the kernel leads there.
    fn change(&mut self, changes: Vec<(Key, Fragment)>) -> String {
        let mut touched = BTreeSet::new();
        for (key, fragment) in &changes {
            let before = self.state.fragment(key).into_iter().flat_map(|before| before.targets.keys());
            touched.extend(before.chain(fragment.targets.keys()).copied());
        }
        let before = self.state.targets(&touched);
        let script = self.state.change(changes);
        self.stale.extend(conntrack::changed(&before, &self.state.targets(&touched)));
        script
    }

    /// The commands that bring back the clients whom the kernel remembers now.
    async fn clients(&self) -> String {
        if !self.state.has_sets() {
            return String::new();
        }
        let listing = nft::run(&["-j", "list", "sets", base::word(self.family)], "").await.unwrap_or_default();
        affinity::restore(&base::table(self.family), &listing, |set| self.state.has_set(set))
    }
}

async fn forget(family: Family, stale: conntrack::Frontends) {
    let done = tokio::task::spawn_blocking(move || conntrack::forget(family, &stale)).await;
    match done {
        Ok(Ok(count)) if count > 0 => tracing::debug!(count, "deleted stale conntrack entries"),
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot delete stale conntrack entries"),
        Err(error) => tracing::warn!(%error, "cannot delete stale conntrack entries"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        index::tests::{index, key, slice},
        nft::tests::{flush_once, in_a_namespace},
    };

    fn proxier(index: Index) -> Proxier {
        Proxier {
            failures: Failures::default(),
            index: Arc::new(RwLock::new(index)),
            news: Arc::default(),
            services: Reflector::fixed([]),
            slices: Reflector::fixed([]),
            node: Reflector::fixed([]),
            node_name: "a".to_owned(),
            node_addresses: vec!["192.168.7.1".parse().unwrap()],
            pod_cidr: "10.244.0.0/16".to_owned(),
            proxies_services: true,
            routes_pods: true,
            dns_address: "10.96.0.10".parse().ok(),
            loopback_load_balancers: None,
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn rules_that_somebody_flushes_come_back() {
        in_a_namespace(|| async {
            flush_once("ip kontiki", proxier(Index::default()).keep(Duration::from_millis(50))).await;
        });
    }

    /// A web server's Service, and the only endpoint of it.
    fn web(spec: &[(&str, &str)], endpoint: &str) -> (Value, Value) {
        let ports = json!([{"name": "talk", "protocol": "UDP", "port": 80}]);
        let mut service =
            json!({"metadata": {"name": "web", "namespace": "n"}, "spec": {"clusterIP": "10.96.0.7", "ports": ports}});
        for (name, value) in spec {
            service["spec"][name] = json!(value);
        }
        (service, json!({"ports": ports, "endpoints": [{"addresses": [endpoint]}]}))
    }

    #[test]
    fn flows_to_an_address_are_whose_it_is_and_nobody_elses_who_names_it() {
        let (owner, slice_of_owner) = web(&[], "10.244.0.2");
        let mut other = owner.clone();
        other["metadata"]["name"] = json!("a");
        other["spec"]["clusterIP"] = json!("10.96.0.8");
        other["spec"]["externalIPs"] = json!(["10.96.0.7"]);
        let proxier = proxier(index(&[owner, other], &[("web", slice_of_owner), ("a", web(&[], "10.244.0.9").1)]));
        let (mut table, around) = (Table::new(Family::V4), proxier.node_context());
        let mut stale = |proxier: &Proxier, name| {
            table.change(vec![(key(name), proxier.fragment(&key(name), &around, Family::V4))]);
            let stale = std::mem::take(&mut table.stale);
            stale.into_iter().map(|((_, address, _), to)| (address.unwrap().to_string(), to.len())).collect::<Vec<_>>()
        };
        let at = |address: &str| (address.to_owned(), 1);
        assert_eq!(stale(&proxier, "web"), [at("10.96.0.7")]);
        assert_eq!(stale(&proxier, "a"), [at("10.96.0.8")]);
        let moved = slice("a", web(&[], "10.244.0.10").1);
        proxier.index.write().set_slice("1", Some(&slice("a", web(&[], "10.244.0.9").1)), Some(Arc::new(moved)));
        assert_eq!(stale(&proxier, "a"), [at("10.96.0.8")]);
        // What was his is led to whoever else names it from now on.
        proxier.index.write().set_service(&key("web"), None);
        assert_eq!(stale(&proxier, "web"), [at("10.96.0.7")]);
    }

    #[test]
    fn flows_to_an_address_that_two_name_are_of_the_one_that_has_endpoints() {
        let named = |name: &str, endpoint: &str| {
            let (mut service, slice) = web(&[("clusterIP", &format!("10.96.0.{}", name.len()))], endpoint);
            service["metadata"]["name"] = json!(name);
            service["spec"]["externalIPs"] = json!(["198.51.100.1"]);
            (service, slice)
        };
        let ((idle, _), (busy, first), (_, second)) = (named("a", ""), named("busy", "10.244.0.2"), named("busy", "10.244.0.3"));
        let proxier = proxier(index(&[idle, busy], &[("busy", first.clone())]));
        let (mut table, around) = (Table::new(Family::V4), proxier.node_context());
        let mut change = |name| table.change(vec![(key(name), proxier.fragment(&key(name), &around, Family::V4))]);
        change("a");
        change("busy");
        proxier.index.write().set_slice("0", Some(&slice("busy", first)), Some(Arc::new(slice("busy", second))));
        change("busy");
        let external = table.stale.into_iter().filter(|((_, address, _), _)| *address == "198.51.100.1".parse().ok());
        let endpoints: Vec<_> = external.flat_map(|(_, endpoints)| endpoints).map(|(address, _)| address.to_string()).collect();
        assert_eq!(endpoints, ["10.244.0.3"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn flows_are_looked_for_once_the_kernel_has_the_rules() {
        in_a_namespace(|| async {
            let (service, first) = web(&[], "10.244.0.2");
            let (_, second) = web(&[], "10.244.0.3");
            let proxier = proxier(index(&[service], &[("web", first.clone())]));
            let mut table = Table::new(Family::V4);
            let around = proxier.node_context();
            assert!(proxier.update(&mut table, &[key("web")].into(), &around).await);
            proxier.index.write().set_slice("0", Some(&slice("web", first)), Some(Arc::new(slice("web", second))));
            // It refuses a change of what it does not have.
            nft::run(&["flush", "ruleset"], "").await.unwrap();
            assert!(!proxier.update(&mut table, &[key("web")].into(), &around).await);
            assert!(!table.stale.is_empty());
            assert!(proxier.update(&mut table, &BTreeSet::new(), &around).await);
            assert!(table.stale.is_empty());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn clients_stay_with_their_endpoints_when_a_proxy_begins_anew() {
        in_a_namespace(|| async {
            let (service, slice) = web(&[("sessionAffinity", "ClientIP")], "10.244.0.2");
            let proxier = proxier(index(&[service], &[("web", slice)]));
            let start = async || {
                let mut table = Table::new(Family::V4);
                assert!(proxier.update(&mut table, &[key("web")].into(), &proxier.node_context()).await);
                table.state.fragment(&key("web")).unwrap().sets.keys().next().unwrap().clone()
            };
            let set = start().await;
            nft::apply(&format!("add element ip kontiki {set} {{ 10.244.0.9 timeout 600s }}")).await.unwrap();
            start().await;
            let clients = nft::run(&["list", "set", "ip", "kontiki", &set], "").await.unwrap();
            assert!(clients.contains("10.244.0.9"), "{clients}");
        });
    }
}

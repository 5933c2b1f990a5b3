//! Indexes that keep the cost of a change independent of the table's size: which objects read an
//! input, which shards claim a match or a server name, which objects hold a host or a port, and
//! which nodes serve a port.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::names;
use kontiki_client::reflector::ObjectKey;
use kontiki_routes::{
    ADDRESS_ANNOTATION, CONFLICTS_ANNOTATION, Claim, PORTS_ANNOTATION, PortConflict, Source,
};
use parking_lot::Mutex;

use super::{
    holdings::{Holder, Holders, Holdings, Stage},
    ownership::name_of,
    shard::Stored,
};
use crate::{
    endpoint_slice::Service,
    model::{ConditionStatus, condition_type},
    node_lifecycle::Node,
    run::Queue,
};

/// The most addresses that a Gateway's status may have.
pub const ADDRESSES_MAX: usize = 16;

/// Identifies an object of any kind. As an input, an empty name stands for all objects of the kind
/// in the namespace.
pub fn key(kind: &str, namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(namespace, format!("{kind}/{name}"))
}

#[derive(Default)]
struct Reads {
    by_input: HashMap<ObjectKey, HashSet<ObjectKey>>,
    by_reader: HashMap<ObjectKey, Vec<ObjectKey>>,
}

pub struct Index {
    pub queue: Queue,
    /// Held from a compilation's first ownership decision until its holdings are recorded.
    pub planning: Mutex<()>,
    holdings: Mutex<Holdings>,
    reads: Mutex<Reads>,
    claims: Mutex<HashMap<String, BTreeSet<Source>>>,
    /// The number of ready nodes, by port and address.
    served: Mutex<BTreeMap<(u16, String), usize>>,
    /// What has a listener's port instead of the proxy, by port and node.
    conflicts: Mutex<BTreeMap<(u16, String), String>>,
}

impl Index {
    pub fn new(queue: Queue) -> Self {
        Self {
            queue,
            planning: Mutex::default(),
            holdings: Mutex::default(),
            reads: Mutex::default(),
            claims: Mutex::default(),
            served: Mutex::default(),
            conflicts: Mutex::default(),
        }
    }

    /// Makes changes of `input` enqueue `reader`. Call it before the read, so that no change is
    /// missed.
    pub fn track(&self, reader: &ObjectKey, input: ObjectKey) {
        let mut reads = self.reads.lock();
        if reads.by_input.entry(input.clone()).or_default().insert(reader.clone()) {
            reads.by_reader.entry(reader.clone()).or_default().push(input);
        }
    }

    pub fn untrack(&self, reader: &ObjectKey) {
        let mut reads = self.reads.lock();
        for input in reads.by_reader.remove(reader).unwrap_or_default() {
            if reads
                .by_input
                .get_mut(&input)
                .is_some_and(|readers| readers.remove(reader) && readers.is_empty())
            {
                reads.by_input.remove(&input);
            }
        }
    }

    fn readers(&self, input: &ObjectKey) -> HashSet<ObjectKey> {
        self.reads.lock().by_input.get(input).cloned().unwrap_or_default()
    }

    pub fn changed(&self, kind: &str, namespace: &str, name: &str) {
        self.readers(&key(kind, namespace, name))
            .into_iter()
            .for_each(|reader| self.queue.add(reader));
    }

    pub fn replace_service(&self, key: &ObjectKey, old: Option<&Service>, new: Option<&Service>) {
        self.changed("Service", &key.namespace, &key.name);
        for port in old
            .into_iter()
            .chain(new)
            .flat_map(|service| &service.spec.ports)
            .filter(|port| port.node_port != 0)
        {
            self.changed("nodePort", "", &port.node_port.to_string());
        }
    }

    /// Enqueues the Gateways, which count their routes. The delay collects changes, because
    /// counting reads every route.
    pub fn routes_changed(&self) {
        self.readers(&key("routes", "", ""))
            .into_iter()
            .for_each(|reader| self.queue.add_after(reader, Duration::from_millis(500)));
    }

    /// The oldest object whose published shard has this claim.
    pub fn holder(&self, claim: &str) -> Option<Source> {
        self.claims.lock().get(claim)?.first().cloned()
    }

    pub fn has_published(&self, claim: &str, source: &Source) -> bool {
        self.claims.lock().get(claim).is_some_and(|sources| sources.contains(source))
    }

    /// An inferred holding counts only if its namespace wins one of its conflicts, and so was being
    /// served.
    fn counts(&self, holder: &Holder) -> bool {
        let wins = |key: &String| {
            self.holder(key).is_some_and(|winner| winner.namespace == holder.source.namespace)
        };
        holder.inferred_from.as_ref().is_none_or(|keys| keys.is_empty() || keys.iter().any(wins))
    }

    pub fn holders(&self, claim: &Claim) -> Vec<Arc<Holder>> {
        let mut holders: Vec<_> = self.holdings.lock().of_claim(claim).cloned().collect();
        holders.retain(|holder| self.counts(holder));
        holders
    }

    pub fn held(&self, object: &ObjectKey, claim: &Claim) -> Option<Arc<Holder>> {
        let holder = self.holdings.lock().get(object, claim).cloned();
        holder.filter(|holder| self.counts(holder))
    }

    pub fn held_by(&self, object: &ObjectKey) -> Holders {
        let mut holders = self.holdings.lock().of_object(object);
        holders.retain(|_, holder| self.counts(holder));
        holders
    }

    /// See [`Holdings::set_releases`].
    pub fn set_releases(
        &self,
        object: &ObjectKey,
        claims: Vec<Claim>,
        now: Timestamp,
    ) -> BTreeMap<Claim, Timestamp> {
        self.holdings.lock().set_releases(object, claims, now)
    }

    pub fn replace_holdings(&self, object: &ObjectKey, stage: Stage, holders: Holders) {
        let changes = self.holdings.lock().replace(object, stage, holders);
        changes.claims.iter().for_each(|claim| self.changed("holders", "", &name_of(claim)));
        if changes.has_object_changed {
            self.changed("holdings", &object.namespace, &object.name);
        }
    }

    pub fn replace_shard(&self, old: Option<&Stored>, new: Option<&Stored>) {
        if let Some(shard) = new.or(old) {
            self.replace_holdings(
                &shard.owner(),
                Stage::Published,
                new.map(|new| new.holders.clone()).unwrap_or_default(),
            );
        }
        let mut claims = self.claims.lock();
        for claim in old.into_iter().chain(new).flat_map(|shard| &shard.claims) {
            let holders = claims.entry(claim.clone()).or_default();
            let before = holders.first().cloned();
            if let Some(old) = old {
                holders.remove(&old.source);
            }
            holders
                .extend(new.filter(|new| new.claims.contains(claim)).map(|new| new.source.clone()));
            if holders.first() != before.as_ref() {
                self.changed("claim", "", claim);
            }
            if holders.is_empty() {
                claims.remove(claim);
            }
        }
        old.into_iter().chain(new).for_each(|shard| self.queue.add(shard.owner()));
    }

    pub fn addresses(&self, port: u16) -> Vec<String> {
        let served = self.served.lock();
        let of_port = served.range((port, String::new())..(port, char::MAX.to_string()));
        of_port.take(ADDRESSES_MAX).map(|((_, address), _)| address.clone()).collect()
    }

    /// Describes the first node on which the proxy does not get the port.
    pub fn port_conflict(&self, port: u16) -> Option<String> {
        let conflicts = self.conflicts.lock();
        let ((_, node), holder) =
            conflicts.range((port, String::new())..(port, char::MAX.to_string())).next()?;
        Some(format!("port {port} is used by {holder} on the node {node}"))
    }

    fn replace_conflicts(&self, old: Option<&Node>, new: Option<&Node>) {
        let [old, new] = [old, new].map(|node| node.map(conflicts_of).unwrap_or_default());
        for entry in old.keys().chain(new.keys()) {
            let before = self.port_conflict(entry.0);
            match new.get(entry) {
                Some(holder) => self.conflicts.lock().insert(entry.clone(), holder.clone()),
                None => self.conflicts.lock().remove(entry),
            };
            if self.port_conflict(entry.0) != before {
                self.changed("port", "", &entry.0.to_string());
            }
        }
    }

    pub fn replace_node(&self, old: Option<&Node>, new: Option<&Node>) {
        self.replace_conflicts(old, new);
        let [old, new] = [old, new].map(|node| node.and_then(served_by).unwrap_or_default());
        for entry in old.symmetric_difference(&new) {
            let before = self.addresses(entry.0);
            let mut served = self.served.lock();
            let count = served.remove(entry).unwrap_or(0);
            let count = if new.contains(entry) { count + 1 } else { count.saturating_sub(1) };
            served.extend((count > 0).then(|| (entry.clone(), count)));
            drop(served);
            if self.addresses(entry.0) != before {
                self.changed("port", "", &entry.0.to_string());
            }
        }
    }
}

fn conflicts_of(node: &Node) -> BTreeMap<(u16, String), String> {
    let all: Vec<PortConflict> =
        serde_json::from_str(node.metadata.annotation(CONFLICTS_ANNOTATION)).unwrap_or_default();
    let of_proxy = all.into_iter().filter(|conflict| conflict.namespace.is_none());
    of_proxy
        .map(|conflict| ((conflict.port, node.metadata.name.clone()), conflict.holder))
        .collect()
}

fn served_by(node: &Node) -> Option<BTreeSet<(u16, String)>> {
    let annotation = |name: &str| node.metadata.annotations.get(name).map(String::as_str);
    let ports = annotation(PORTS_ANNOTATION)?.split(',').filter_map(|port| port.parse().ok());
    node.condition(condition_type::READY)
        .filter(|ready| ready.status == ConditionStatus::True && !node.metadata.is_terminating())?;
    let address = annotation(ADDRESS_ANNOTATION)
        .or_else(|| node.address("ExternalIP"))
        .or_else(|| node.address("InternalIP"))?;
    // One node's invalid address would fail every status write.
    let is_valid = address.parse::<IpAddr>().is_ok() || names::dns_subdomain(address).is_empty();
    is_valid.then(|| ports.map(|port| (port, address.to_owned())).collect())
}

//! The device inventory: all published devices, and which of them are allocated.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use kontiki_api::quantity::Quantity;
use parking_lot::Mutex;

use crate::model::{
    Labels, Meta,
    devices::{Allocated, Device, DeviceClass, DeviceId, Place, ResourceClaim, ResourceSlice},
};

use super::{
    capacity::{Amounts, read},
    catalogue::{Catalogue, Choice},
    pools::UnusablePool,
};

/// A device on offer.
#[derive(Clone, Debug)]
pub struct Offer {
    /// Driver, pool and name.
    pub id: DeviceId,
    slice: Arc<ResourceSlice>,
    number: usize,
}

impl Offer {
    /// The device.
    pub fn device(&self) -> &Device {
        &self.slice.spec.devices[self.number]
    }

    fn place(&self) -> &Place {
        let spec = &self.slice.spec;
        if spec.per_device_node_selection == Some(true) { &self.device().place } else { &spec.place }
    }

    /// Whether a node can use it.
    pub fn is_reached_from(&self, node: &str, labels: &Labels) -> bool {
        self.place().includes(node, labels)
    }

    /// The node that alone can use it, if there is one.
    pub fn only_node(&self) -> Option<&str> {
        let place = self.place();
        place.node_name.as_deref().filter(|_| place.node_selector.is_none() && place.all_nodes != Some(true))
    }

    /// The selector of nodes that can use it; `None` where all can.
    pub fn node_selector(&self) -> Option<serde_json::Value> {
        match &self.place().node_name {
            Some(node) => Some(only(node)),
            None => self.place().node_selector.clone(),
        }
    }
}

/// A selector of one node.
pub fn only(node: &str) -> serde_json::Value {
    let field = serde_json::json!({ "key": "metadata.name", "operator": "In", "values": [node] });
    serde_json::json!({ "nodeSelectorTerms": [{ "matchFields": [field] }] })
}

/// What is shared in a pool: the pool, the set of counters and one of them.
pub type Counter = (String, String, String, String);

/// What claims have left.
#[derive(Clone, Debug, Default)]
pub struct Left {
    /// Devices that somebody has for himself, or is about to get.
    pub taken: HashSet<DeviceId>,
    /// What is taken of devices that are shared.
    pub shared: HashMap<DeviceId, Amounts>,
    /// What there is of the pools' counters.
    pub counters: HashMap<Counter, i128>,
    /// Pools of which some nodes get nothing.
    pub flawed: Vec<UnusablePool>,
}

impl Left {
    /// Whether anybody has a device or a share of it.
    pub fn has(&self, device: &DeviceId) -> bool {
        self.taken.contains(device) || self.shared.contains_key(device)
    }
}

/// Whether all slices of a pool are there.
fn is_complete(slices: &[&Arc<ResourceSlice>]) -> bool {
    let all = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
    i64::try_from(slices.len()).unwrap_or(i64::MAX) >= all
}

/// Devices that a claim gets before the API says so.
struct AssumedAllocation {
    devices: Vec<Allocated>,
    /// Version of the claim that they were written with, once that is known.
    written: Option<u64>,
}

/// What there is of devices, claims and classes.
#[derive(Default)]
pub struct Inventory {
    /// Slices by name.
    pub slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// Classes by name.
    pub classes: BTreeMap<String, Arc<DeviceClass>>,
    /// Claims by namespace and name.
    pub claims: HashMap<(String, String), Arc<ResourceClaim>>,
    /// Claims that were made for pods' extended resources, by the pods' UIDs.
    extended: HashMap<String, (String, String)>,
    /// What claims get whose pods are being bound, by the claims' UIDs; by the pod's where the claim is still to be made.
    promised: HashMap<String, AssumedAllocation>,
    /// What was found out of the slices.
    catalogue: Mutex<Catalogue>,
}

impl Inventory {
    /// A claim.
    pub fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// The class whose devices stand for an extended resource: of several the newest.
    pub fn class_of(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        let such = self.classes.values().filter(|class| class.stands_for(resource));
        such.max_by_key(|class| (class.metadata.creation_timestamp, Reverse(&class.metadata.name)))
    }

    /// Whether a claim is there that was made for a pod's extended resources.
    pub fn has_extended(&self, pod: &str) -> bool {
        self.extended.contains_key(pod)
    }

    /// A claim as it is now; `None` if it is gone.
    pub fn set_claim(&mut self, key: (String, String), claim: Option<Arc<ResourceClaim>>) {
        match claim {
            Some(claim) => {
                let written = self.promised.get(&claim.metadata.uid).and_then(|promised| promised.written);
                if claim.status.allocation.is_some() || written.is_some_and(|at| at <= claim.metadata.resource_version) {
                    // Now the API says it, or that they were given back before anybody looked.
                    self.promised.remove(&claim.metadata.uid);
                    claim.extended_for().map(|pod| self.promised.remove(pod));
                }
                if let Some(pod) = claim.extended_for() {
                    self.extended.insert(pod.to_owned(), key.clone());
                }
                let uid = claim.metadata.uid.clone();
                let before = self.claims.insert(key, claim).filter(|before| before.metadata.uid != uid);
                // It was deleted and made anew before anybody looked: nobody will say any more that the first has its devices.
                before.map(|before| self.promised.remove(&before.metadata.uid));
            }
            None => {
                if let Some(before) = self.claims.remove(&key) {
                    self.promised.remove(&before.metadata.uid);
                    if let Some(pod) = before.extended_for().filter(|pod| self.extended.get(*pod) == Some(&key)) {
                        self.extended.remove(pod);
                    }
                }
            }
        }
    }

    /// Takes devices as a claim's, until the API says so or the promise is taken back.
    pub fn promise(&mut self, claim: &str, devices: Vec<Allocated>) {
        self.promised.insert(claim.to_owned(), AssumedAllocation { devices, written: None });
    }

    /// Takes note that a claim was written with what it was promised: that holds until the API tells of this version or a
    /// later one. Says whether it has already, and the devices were given back meanwhile.
    pub fn confirm(&mut self, written: &Meta) -> bool {
        let known = self.claim(&written.namespace, &written.name);
        if known.is_none_or(|known| known.metadata.resource_version >= written.resource_version) {
            return self.promised.remove(&written.uid).is_some();
        }
        if let Some(promised) = self.promised.get_mut(&written.uid) {
            promised.written = Some(written.resource_version);
        }
        false
    }

    /// Whether a claim has devices or is about to get some, by namespace and name.
    pub fn holds(&self, key: &(String, String)) -> bool {
        self.claims.get(key).is_some_and(|claim| claim.status.allocation.is_some() || self.is_promised(&claim.metadata.uid))
    }

    /// Takes a promise back.
    pub fn take_back(&mut self, claim: &str) {
        self.promised.remove(claim);
    }

    /// Whether a claim is about to get devices.
    pub fn is_promised(&self, claim: &str) -> bool {
        self.promised.contains_key(claim)
    }

    /// Slices of pools, as far as they still count, by driver and pool.
    fn pools(&self) -> BTreeMap<(&str, &str), Vec<&Arc<ResourceSlice>>> {
        let mut pools: BTreeMap<(&str, &str), Vec<&Arc<ResourceSlice>>> = BTreeMap::new();
        for slice in self.slices.values() {
            pools.entry((&slice.spec.driver, &slice.spec.pool.name)).or_default().push(slice);
        }
        for slices in pools.values_mut() {
            let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
            slices.retain(|slice| Some(slice.spec.pool.generation) == newest);
        }
        pools
    }

    /// All devices of pools that are told of completely, in the order of their pools; those last that have to be made ready first.
    pub fn offers(&self) -> Arc<[Offer]> {
        let mut catalogue = self.catalogue.lock();
        if !catalogue.is_of(&self.slices) {
            *catalogue = Catalogue::new(self.slices.clone(), self.all());
        }
        Arc::clone(&catalogue.offers)
    }

    /// Those of the offers that all these expressions are true of, if anybody has asked for them.
    pub fn chosen(&self, expressions: &[String]) -> Option<Arc<Choice>> {
        self.catalogue.lock().chosen(expressions)
    }

    /// Remembers them for others who ask.
    pub fn remember(&self, expressions: Vec<String>, choice: Arc<Choice>) {
        self.catalogue.lock().remember(expressions, choice);
    }

    fn all(&self) -> Vec<Offer> {
        let (mut offers, mut later) = (Vec::new(), Vec::new());
        for ((driver, pool), slices) in self.pools().into_iter().filter(|(_, slices)| is_complete(slices)) {
            let waits = slices.iter().flat_map(|slice| &slice.spec.devices).any(|device| !device.binding_conditions.is_empty());
            for slice in slices {
                let own = slice.spec.devices.iter().enumerate().map(|(number, device)| Offer {
                    id: DeviceId { driver: driver.to_owned(), pool: pool.to_owned(), device: device.name.clone() },
                    slice: Arc::clone(slice),
                    number,
                });
                if waits { later.extend(own) } else { offers.extend(own) }
            }
        }
        offers.append(&mut later);
        offers
    }

    /// What claims have left of these offers.
    pub fn left(&self, offers: &[Offer]) -> Left {
        let mut left = Left::default();
        for device in self.allocated() {
            if device.share_id.is_none() {
                left.taken.insert(device.id.clone());
                continue;
            }
            let amounts = left.shared.entry(device.id.clone()).or_default();
            for (name, amount) in &device.consumed_capacity {
                let sum = amounts.entry(name.clone()).or_default();
                *sum = *sum + read(amount);
            }
        }
        left.counters = self.counters(offers, &left);
        left.flawed = self.pools().values().filter_map(|slices| UnusablePool::of(slices)).collect();
        left
    }

    /// Devices that claims have or are about to get. Administrators look at devices without having them.
    fn allocated(&self) -> impl Iterator<Item = &Allocated> {
        let allocations = self.claims.values().filter_map(|claim| claim.status.allocation.as_ref());
        let known = allocations.flat_map(|allocation| &allocation.devices.results);
        let promised = self.promised.values().flat_map(|promised| &promised.devices);
        known.chain(promised).filter(|device| device.admin_access != Some(true))
    }

    /// What is left of the pools' counters when these devices are taken.
    fn counters(&self, offers: &[Offer], taken: &Left) -> HashMap<Counter, i128> {
        let mut left = HashMap::new();
        for slice in self.pools().into_values().flatten() {
            for set in &slice.spec.shared_counters {
                for (name, amount) in &set.counters {
                    let counter = (slice.spec.driver.clone(), slice.spec.pool.name.clone(), set.name.clone(), name.clone());
                    left.insert(counter, milli(&amount.value));
                }
            }
        }
        if !left.is_empty() {
            for offer in offers.iter().filter(|offer| taken.has(&offer.id)) {
                for (counter, amount) in consumed(offer) {
                    *left.entry(counter).or_default() -= amount;
                }
            }
        }
        left
    }
}

/// What a device takes of its pool's counters.
pub fn consumed(offer: &Offer) -> impl Iterator<Item = (Counter, i128)> {
    offer.device().consumes_counters.iter().flat_map(move |set| {
        set.counters.iter().map(move |(name, amount)| {
            let counter = (offer.id.driver.clone(), offer.id.pool.clone(), set.counter_set.clone(), name.clone());
            (counter, milli(&amount.value))
        })
    })
}

fn milli(text: &str) -> i128 {
    text.parse::<Quantity>().map_or(0, |amount| i128::from(amount.milli()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_that_was_made_anew_leaves_nothing_promised() {
        let mut stock = Inventory::default();
        for uid in ["first", "second"] {
            let claim = serde_json::from_value(json!({"metadata": {"name": "c", "namespace": "n", "uid": uid}})).unwrap();
            stock.set_claim(("n".to_owned(), "c".to_owned()), Some(Arc::new(claim)));
            stock.promise(uid, Vec::new());
        }
        assert!(!stock.is_promised("first") && stock.is_promised("second"));
    }
}

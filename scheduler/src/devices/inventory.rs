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
    devices::{
        Allocated, Device, DeviceClass, DeviceId, NodeSelection, ResourceClaim, ResourceSlice,
    },
};

use super::{
    capacity::{Amounts, read},
    catalogue::{Catalogue, Choice},
    pools::UnusablePool,
};

/// A device published in a ResourceSlice.
#[derive(Clone, Debug)]
pub struct Offer {
    /// Driver, pool and name.
    pub id: DeviceId,
    slice: Arc<ResourceSlice>,
    number: usize,
}

impl Offer {
    pub fn device(&self) -> &Device {
        &self.slice.spec.devices[self.number]
    }

    fn place(&self) -> &NodeSelection {
        let spec = &self.slice.spec;
        if spec.per_device_node_selection == Some(true) {
            &self.device().place
        } else {
            &spec.place
        }
    }

    /// Whether the device is accessible from a node.
    pub fn is_reached_from(&self, node: &str, labels: &Labels) -> bool {
        self.place().includes(node, labels)
    }

    /// Returns the node name if the device is local to one node.
    pub fn only_node(&self) -> Option<&str> {
        let place = self.place();
        place
            .node_name
            .as_deref()
            .filter(|_| place.node_selector.is_none() && place.all_nodes != Some(true))
    }

    /// Returns the selector of the nodes that can access the device, or `None` if all nodes can
    /// access it.
    pub fn node_selector(&self) -> Option<serde_json::Value> {
        match &self.place().node_name {
            Some(node) => Some(only(node)),
            None => self.place().node_selector.clone(),
        }
    }
}

/// Builds a node selector that matches only `node`.
pub fn only(node: &str) -> serde_json::Value {
    let field = serde_json::json!({ "key": "metadata.name", "operator": "In", "values": [node] });
    serde_json::json!({ "nodeSelectorTerms": [{ "matchFields": [field] }] })
}

/// Identifies a shared counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Counter {
    driver: String,
    pool: String,
    counter_set: String,
    name: String,
}

/// Device availability after existing and assumed allocations.
#[derive(Clone, Debug, Default)]
pub struct Availability {
    /// Devices that are allocated exclusively.
    pub taken: HashSet<DeviceId>,
    /// Consumed capacity of each shared device.
    pub shared: HashMap<DeviceId, Amounts>,
    /// Remaining value of each shared counter, in thousandths.
    pub counters: HashMap<Counter, i128>,
    /// Pools that are unusable on at least some nodes.
    pub unusable_pools: Vec<UnusablePool>,
}

impl Availability {
    /// Whether a device is allocated, exclusively or in part.
    pub fn has(&self, device: &DeviceId) -> bool {
        self.taken.contains(device) || self.shared.contains_key(device)
    }
}

/// Whether all slices of a pool have been published.
fn is_complete(slices: &[&Arc<ResourceSlice>]) -> bool {
    let all = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
    i64::try_from(slices.len()).unwrap_or(i64::MAX) >= all
}

/// An allocation that has not been observed in the API yet.
struct AssumedAllocation {
    devices: Vec<Allocated>,
    /// The claim's resource version after the allocation was written, once known.
    written: Option<u64>,
}

/// The cached ResourceSlices, DeviceClasses and ResourceClaims.
#[derive(Default)]
pub struct Inventory {
    /// Slices by name.
    pub slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// Classes by name.
    pub classes: BTreeMap<String, Arc<DeviceClass>>,
    /// Claims by namespace and name.
    pub claims: HashMap<(String, String), Arc<ResourceClaim>>,
    /// Keys of generated extended resource claims, by pod UID.
    extended: HashMap<String, (String, String)>,
    /// Assumed allocations by claim UID, or by pod UID if the claim is yet to be created.
    assumed: HashMap<String, AssumedAllocation>,
    /// Cache derived from `slices`.
    catalogue: Mutex<Catalogue>,
}

impl Inventory {
    pub fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// Returns the DeviceClass that backs an extended resource. If several do, the newest wins.
    pub fn class_of(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        let such = self.classes.values().filter(|class| class.stands_for(resource));
        such.max_by_key(|class| (class.metadata.creation_timestamp, Reverse(&class.metadata.name)))
    }

    /// Whether an extended resource claim exists for the pod with this UID.
    pub fn has_extended(&self, pod: &str) -> bool {
        self.extended.contains_key(pod)
    }

    /// Adds or updates a claim, or removes it if `claim` is `None`.
    pub fn set_claim(&mut self, key: (String, String), claim: Option<Arc<ResourceClaim>>) {
        match claim {
            Some(claim) => {
                let written =
                    self.assumed.get(&claim.metadata.uid).and_then(|promised| promised.written);
                if claim.status.allocation.is_some()
                    || written.is_some_and(|at| at <= claim.metadata.resource_version)
                {
                    // The API shows the allocation, or a later version in which it has already been
                    // released.
                    self.assumed.remove(&claim.metadata.uid);
                    claim.extended_for().map(|pod| self.assumed.remove(pod));
                }
                if let Some(pod) = claim.extended_for() {
                    self.extended.insert(pod.to_owned(), key.clone());
                }
                let uid = claim.metadata.uid.clone();
                let before =
                    self.claims.insert(key, claim).filter(|before| before.metadata.uid != uid);
                // The claim was deleted and recreated between two syncs, so the old claim's
                // allocation will never be observed.
                before.map(|before| self.assumed.remove(&before.metadata.uid));
            }
            None => {
                if let Some(before) = self.claims.remove(&key) {
                    self.assumed.remove(&before.metadata.uid);
                    if let Some(pod) =
                        before.extended_for().filter(|pod| self.extended.get(*pod) == Some(&key))
                    {
                        self.extended.remove(pod);
                    }
                }
            }
        }
    }

    /// Assumes an allocation until it is observed in the API or reverted.
    pub fn promise(&mut self, claim: &str, devices: Vec<Allocated>) {
        self.assumed.insert(claim.to_owned(), AssumedAllocation { devices, written: None });
    }

    /// Records that an assumed allocation was written to the API. The allocation stays assumed
    /// until the written resource version or a later one is observed. Returns true if such a
    /// version has already been observed without the allocation, or the claim is gone, so that the
    /// devices are free again.
    pub fn confirm(&mut self, written: &Meta) -> bool {
        let known = self.claim(&written.namespace, &written.name);
        if known.is_none_or(|known| known.metadata.resource_version >= written.resource_version) {
            return self.assumed.remove(&written.uid).is_some();
        }
        if let Some(promised) = self.assumed.get_mut(&written.uid) {
            promised.written = Some(written.resource_version);
        }
        false
    }

    /// Whether the claim with this namespace and name has an actual or assumed allocation.
    pub fn holds(&self, key: &(String, String)) -> bool {
        self.claims.get(key).is_some_and(|claim| {
            claim.status.allocation.is_some() || self.is_promised(&claim.metadata.uid)
        })
    }

    /// Reverts an assumed allocation.
    pub fn take_back(&mut self, claim: &str) {
        self.assumed.remove(claim);
    }

    /// Whether the claim with this UID has an assumed allocation.
    pub fn is_promised(&self, claim: &str) -> bool {
        self.assumed.contains_key(claim)
    }

    /// Returns the slices of each pool's latest generation, by driver and pool name.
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

    /// Returns the devices of all complete pools, in pool order. Pools with binding conditions come
    /// last.
    pub fn offers(&self) -> Arc<[Offer]> {
        let mut catalogue = self.catalogue.lock();
        if !catalogue.is_of(&self.slices) {
            *catalogue = Catalogue::new(self.slices.clone(), self.all());
        }
        Arc::clone(&catalogue.offers)
    }

    /// Returns the cached devices that match all these selector expressions.
    pub fn chosen(&self, expressions: &[String]) -> Option<Arc<Choice>> {
        self.catalogue.lock().chosen(expressions)
    }

    /// Caches a selector result for other pods.
    pub fn remember(&self, expressions: Vec<String>, choice: Arc<Choice>) {
        self.catalogue.lock().remember(expressions, choice);
    }

    fn all(&self) -> Vec<Offer> {
        let mut offers = Vec::new();
        let mut later = Vec::new();
        for ((driver, pool), slices) in
            self.pools().into_iter().filter(|(_, slices)| is_complete(slices))
        {
            let waits = slices
                .iter()
                .flat_map(|slice| &slice.spec.devices)
                .any(|device| !device.binding_conditions.is_empty());
            for slice in slices {
                let own = slice.spec.devices.iter().enumerate().map(|(number, device)| Offer {
                    id: DeviceId {
                        driver: driver.to_owned(),
                        pool: pool.to_owned(),
                        device: device.name.clone(),
                    },
                    slice: Arc::clone(slice),
                    number,
                });
                if waits { later.extend(own) } else { offers.extend(own) }
            }
        }
        offers.append(&mut later);
        offers
    }

    /// Computes device availability from the existing and assumed allocations.
    pub fn left(&self, offers: &[Offer]) -> Availability {
        let mut left = Availability::default();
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
        left.unusable_pools =
            self.pools().values().filter_map(|slices| UnusablePool::of(slices)).collect();
        left
    }

    /// Iterates over existing and assumed allocations. Skips allocations with admin access, which
    /// do not consume the device.
    fn allocated(&self) -> impl Iterator<Item = &Allocated> {
        let allocations = self.claims.values().filter_map(|claim| claim.status.allocation.as_ref());
        let known = allocations.flat_map(|allocation| &allocation.devices.results);
        let promised = self.assumed.values().flat_map(|promised| &promised.devices);
        known.chain(promised).filter(|device| device.admin_access != Some(true))
    }

    /// Returns the shared counters minus the consumption of the allocated devices.
    fn counters(&self, offers: &[Offer], taken: &Availability) -> HashMap<Counter, i128> {
        let mut left = HashMap::new();
        for slice in self.pools().into_values().flatten() {
            for set in &slice.spec.shared_counters {
                for (name, amount) in &set.counters {
                    let counter = Counter {
                        driver: slice.spec.driver.clone(),
                        pool: slice.spec.pool.name.clone(),
                        counter_set: set.name.clone(),
                        name: name.clone(),
                    };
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

/// Returns the amount of each shared counter that a device consumes, in thousandths.
pub fn consumed(offer: &Offer) -> impl Iterator<Item = (Counter, i128)> {
    offer.device().consumes_counters.iter().flat_map(move |set| {
        set.counters.iter().map(move |(name, amount)| {
            let counter = Counter {
                driver: offer.id.driver.clone(),
                pool: offer.id.pool.clone(),
                counter_set: set.counter_set.clone(),
                name: name.clone(),
            };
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
    fn recreating_a_claim_drops_its_assumed_allocation() {
        let mut stock = Inventory::default();
        for uid in ["first", "second"] {
            let claim = serde_json::from_value(
                json!({"metadata": {"name": "c", "namespace": "n", "uid": uid}}),
            )
            .unwrap();
            stock.set_claim(("n".to_owned(), "c".to_owned()), Some(Arc::new(claim)));
            stock.promise(uid, Vec::new());
        }
        assert!(!stock.is_promised("first") && stock.is_promised("second"));
    }
}

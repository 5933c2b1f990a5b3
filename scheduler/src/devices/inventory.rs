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
        AllocatedDevice, Device, DeviceClass, DeviceId, NodeSelection, ResourceClaim, ResourceSlice,
    },
};

use super::{
    cache::{DeviceCache, DeviceSet},
    capacity::{Amounts, parse_quantity},
    pools::UnusablePool,
};

/// A device published in a ResourceSlice.
#[derive(Clone, Debug)]
pub struct PublishedDevice {
    /// Driver, pool and name.
    pub id: DeviceId,
    slice: Arc<ResourceSlice>,
    index: usize,
}

impl PublishedDevice {
    pub fn device(&self) -> &Device {
        &self.slice.spec.devices[self.index]
    }

    fn node_selection(&self) -> &NodeSelection {
        let spec = &self.slice.spec;
        if spec.per_device_node_selection == Some(true) {
            &self.device().node_selection
        } else {
            &spec.node_selection
        }
    }

    /// Whether the device is accessible from a node.
    pub fn is_accessible_from(&self, node: &str, labels: &Labels) -> bool {
        self.node_selection().includes(node, labels)
    }

    /// Returns the node name if the device is local to one node.
    pub fn local_node_name(&self) -> Option<&str> {
        let selection = self.node_selection();
        selection
            .node_name
            .as_deref()
            .filter(|_| selection.node_selector.is_none() && selection.all_nodes != Some(true))
    }

    /// Returns the selector of the nodes that can access the device, or `None` if all nodes can
    /// access it.
    pub fn node_selector(&self) -> Option<serde_json::Value> {
        match &self.node_selection().node_name {
            Some(node) => Some(single_node_selector(node)),
            None => self.node_selection().node_selector.clone(),
        }
    }
}

/// Builds a node selector that matches only `node`.
pub fn single_node_selector(node: &str) -> serde_json::Value {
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
    pub exclusive: HashSet<DeviceId>,
    /// Consumed capacity of each shared device.
    pub shared: HashMap<DeviceId, Amounts>,
    /// Remaining value of each shared counter, in thousandths.
    pub counters: HashMap<Counter, i128>,
    /// Pools that are unusable on at least some nodes.
    pub unusable_pools: Vec<UnusablePool>,
}

impl Availability {
    /// Whether a device is allocated, exclusively or in part.
    pub fn is_allocated(&self, device: &DeviceId) -> bool {
        self.exclusive.contains(device) || self.shared.contains_key(device)
    }
}

/// Whether all slices of a pool have been published.
fn is_complete(slices: &[&Arc<ResourceSlice>]) -> bool {
    let expected = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
    i64::try_from(slices.len()).unwrap_or(i64::MAX) >= expected
}

/// An allocation that has not been observed in the API yet.
struct AssumedAllocation {
    devices: Vec<AllocatedDevice>,
    /// The claim's resource version after the allocation was written, once known.
    written_version: Option<u64>,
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
    extended_claims: HashMap<String, (String, String)>,
    /// Assumed allocations by claim UID, or by pod UID if the claim is yet to be created.
    assumed: HashMap<String, AssumedAllocation>,
    /// Cache derived from `slices`.
    cache: Mutex<DeviceCache>,
}

impl Inventory {
    pub fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// Returns the DeviceClass that backs an extended resource. If several do, the newest wins.
    pub fn class_for_resource(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        let classes = self.classes.values().filter(|class| class.backs_resource(resource));
        classes
            .max_by_key(|class| (class.metadata.creation_timestamp, Reverse(&class.metadata.name)))
    }

    /// Whether an extended resource claim exists for the pod with this UID.
    pub fn has_extended_claim(&self, pod: &str) -> bool {
        self.extended_claims.contains_key(pod)
    }

    /// Adds or updates a claim, or removes it if `claim` is `None`.
    pub fn set_claim(&mut self, key: (String, String), claim: Option<Arc<ResourceClaim>>) {
        match claim {
            Some(claim) => {
                let written_version = self
                    .assumed
                    .get(&claim.metadata.uid)
                    .and_then(|assumed| assumed.written_version);
                if claim.status.allocation.is_some()
                    || written_version
                        .is_some_and(|version| version <= claim.metadata.resource_version)
                {
                    // The API shows the allocation, or a later version in which it has already been
                    // released.
                    self.assumed.remove(&claim.metadata.uid);
                    claim.extended_resource_owner().map(|pod| self.assumed.remove(pod));
                }
                if let Some(pod) = claim.extended_resource_owner() {
                    self.extended_claims.insert(pod.to_owned(), key.clone());
                }
                let uid = claim.metadata.uid.clone();
                let previous =
                    self.claims.insert(key, claim).filter(|previous| previous.metadata.uid != uid);
                // The claim was deleted and recreated between two syncs, so the old claim's
                // allocation will never be observed.
                previous.map(|previous| self.assumed.remove(&previous.metadata.uid));
            }
            None => {
                if let Some(previous) = self.claims.remove(&key) {
                    self.assumed.remove(&previous.metadata.uid);
                    if let Some(pod) = previous
                        .extended_resource_owner()
                        .filter(|pod| self.extended_claims.get(*pod) == Some(&key))
                    {
                        self.extended_claims.remove(pod);
                    }
                }
            }
        }
    }

    /// Assumes an allocation until it is observed in the API or reverted.
    pub fn assume(&mut self, claim: &str, devices: Vec<AllocatedDevice>) {
        self.assumed.insert(claim.to_owned(), AssumedAllocation { devices, written_version: None });
    }

    /// Records that an assumed allocation was written to the API. The allocation stays assumed
    /// until the written resource version or a later one is observed. Returns true if such a
    /// version has already been observed without the allocation, or the claim is gone, so that the
    /// devices are free again.
    pub fn confirm(&mut self, written: &Meta) -> bool {
        let cached = self.claim(&written.namespace, &written.name);
        if cached.is_none_or(|cached| cached.metadata.resource_version >= written.resource_version)
        {
            return self.assumed.remove(&written.uid).is_some();
        }
        if let Some(assumed) = self.assumed.get_mut(&written.uid) {
            assumed.written_version = Some(written.resource_version);
        }
        false
    }

    /// Whether the claim with this namespace and name has an actual or assumed allocation.
    pub fn is_allocated(&self, key: &(String, String)) -> bool {
        self.claims.get(key).is_some_and(|claim| {
            claim.status.allocation.is_some() || self.is_assumed(&claim.metadata.uid)
        })
    }

    /// Reverts an assumed allocation.
    pub fn forget(&mut self, claim: &str) {
        self.assumed.remove(claim);
    }

    /// Whether the claim with this UID has an assumed allocation.
    pub fn is_assumed(&self, claim: &str) -> bool {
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
    pub fn published_devices(&self) -> Arc<[PublishedDevice]> {
        let mut cache = self.cache.lock();
        if !cache.is_built_from(&self.slices) {
            *cache = DeviceCache::new(self.slices.clone(), self.list_devices());
        }
        Arc::clone(&cache.devices)
    }

    /// Returns the cached devices that match all these selector expressions.
    pub fn cached_selection(&self, expressions: &[String]) -> Option<Arc<DeviceSet>> {
        self.cache.lock().cached_selection(expressions)
    }

    /// Caches a selector result for other pods.
    pub fn cache_selection(&self, expressions: Vec<String>, selection: Arc<DeviceSet>) {
        self.cache.lock().cache_selection(expressions, selection);
    }

    fn list_devices(&self) -> Vec<PublishedDevice> {
        let mut devices = Vec::new();
        let mut with_conditions = Vec::new();
        for ((driver, pool), slices) in
            self.pools().into_iter().filter(|(_, slices)| is_complete(slices))
        {
            let has_conditions = slices
                .iter()
                .flat_map(|slice| &slice.spec.devices)
                .any(|device| !device.binding_conditions.is_empty());
            for slice in slices {
                let slice_devices =
                    slice.spec.devices.iter().enumerate().map(|(index, device)| PublishedDevice {
                        id: DeviceId {
                            driver: driver.to_owned(),
                            pool: pool.to_owned(),
                            device: device.name.clone(),
                        },
                        slice: Arc::clone(slice),
                        index,
                    });
                if has_conditions {
                    with_conditions.extend(slice_devices);
                } else {
                    devices.extend(slice_devices);
                }
            }
        }
        devices.append(&mut with_conditions);
        devices
    }

    /// Computes device availability from the existing and assumed allocations.
    pub fn availability(&self, devices: &[PublishedDevice]) -> Availability {
        let mut availability = Availability::default();
        for device in self.allocated_devices() {
            if device.share_id.is_none() {
                availability.exclusive.insert(device.id.clone());
                continue;
            }
            let amounts = availability.shared.entry(device.id.clone()).or_default();
            for (name, amount) in &device.consumed_capacity {
                let sum = amounts.entry(name.clone()).or_default();
                *sum = *sum + parse_quantity(amount);
            }
        }
        availability.counters = self.remaining_counters(devices, &availability);
        availability.unusable_pools =
            self.pools().values().filter_map(|slices| UnusablePool::detect(slices)).collect();
        availability
    }

    /// Iterates over existing and assumed allocations. Skips allocations with admin access, which
    /// do not consume the device.
    fn allocated_devices(&self) -> impl Iterator<Item = &AllocatedDevice> {
        let allocations = self.claims.values().filter_map(|claim| claim.status.allocation.as_ref());
        let existing = allocations.flat_map(|allocation| &allocation.devices.results);
        let assumed = self.assumed.values().flat_map(|assumed| &assumed.devices);
        existing.chain(assumed).filter(|device| device.admin_access != Some(true))
    }

    /// Returns the shared counters minus the consumption of the allocated devices.
    fn remaining_counters(
        &self,
        devices: &[PublishedDevice],
        availability: &Availability,
    ) -> HashMap<Counter, i128> {
        let mut remaining = HashMap::new();
        for slice in self.pools().into_values().flatten() {
            for set in &slice.spec.shared_counters {
                for (name, amount) in &set.counters {
                    let counter = Counter {
                        driver: slice.spec.driver.clone(),
                        pool: slice.spec.pool.name.clone(),
                        counter_set: set.name.clone(),
                        name: name.clone(),
                    };
                    remaining.insert(counter, parse_milli(&amount.value));
                }
            }
        }
        if !remaining.is_empty() {
            for published in
                devices.iter().filter(|published| availability.is_allocated(&published.id))
            {
                for (counter, amount) in consumed_counters(published) {
                    *remaining.entry(counter).or_default() -= amount;
                }
            }
        }
        remaining
    }
}

/// Returns the amount of each shared counter that a device consumes, in thousandths.
pub fn consumed_counters(published: &PublishedDevice) -> impl Iterator<Item = (Counter, i128)> {
    published.device().consumes_counters.iter().flat_map(move |set| {
        set.counters.iter().map(move |(name, amount)| {
            let counter = Counter {
                driver: published.id.driver.clone(),
                pool: published.id.pool.clone(),
                counter_set: set.counter_set.clone(),
                name: name.clone(),
            };
            (counter, parse_milli(&amount.value))
        })
    })
}

fn parse_milli(text: &str) -> i128 {
    text.parse::<Quantity>().map_or(0, |amount| i128::from(amount.milli()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn recreating_a_claim_drops_its_assumed_allocation() {
        let mut inventory = Inventory::default();
        for uid in ["first", "second"] {
            let claim = serde_json::from_value(
                json!({"metadata": {"name": "c", "namespace": "n", "uid": uid}}),
            )
            .unwrap();
            inventory.set_claim(("n".to_owned(), "c".to_owned()), Some(Arc::new(claim)));
            inventory.assume(uid, Vec::new());
        }
        assert!(!inventory.is_assumed("first") && inventory.is_assumed("second"));
    }
}

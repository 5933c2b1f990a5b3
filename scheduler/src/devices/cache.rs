//! A cache of the published devices and of the devices that each selector matches. It is shared by
//! all pods and rebuilt when the ResourceSlices change.
//!
//! Evaluating an expression on thousands of devices takes longer than the rest of a scheduling
//! cycle.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::PublishedDevice;
use crate::model::{Labels, devices::ResourceSlice};

/// Maximum number of cached selector results. Each may list every device in the cluster.
const SELECTIONS_MAX: usize = 32;

/// The candidate devices of a request, in allocation order.
#[derive(Debug, Default)]
pub struct DeviceSet {
    devices: Vec<PublishedDevice>,
    /// Indexes of node-local devices, by node name.
    local_by_node: HashMap<String, Vec<usize>>,
    /// Indexes of the devices that are not local to one node.
    non_local: Vec<usize>,
}

impl DeviceSet {
    pub fn new(devices: Vec<PublishedDevice>) -> Self {
        let mut local_by_node = HashMap::<String, Vec<usize>>::new();
        let mut non_local = Vec::new();
        for (index, published) in devices.iter().enumerate() {
            match published.local_node_name() {
                Some(node) => local_by_node.entry(node.to_owned()).or_default().push(index),
                None => non_local.push(index),
            }
        }
        Self { devices, local_by_node, non_local }
    }

    /// Returns the candidates that are accessible from a node.
    pub fn accessible_from(&self, node: &str, labels: &Labels) -> Vec<&PublishedDevice> {
        let non_local = self
            .non_local
            .iter()
            .filter(|index| self.devices[**index].is_accessible_from(node, labels));
        let mut indexes: Vec<usize> =
            self.local_by_node.get(node).into_iter().flatten().chain(non_local).copied().collect();
        indexes.sort_unstable();
        indexes.into_iter().map(|index| &self.devices[index]).collect()
    }
}

/// The devices and cached selector results for one snapshot of the ResourceSlices.
#[derive(Default)]
pub struct DeviceCache {
    slices: BTreeMap<String, Arc<ResourceSlice>>,

    pub devices: Arc<[PublishedDevice]>,
    /// Cached selector results: maps a list of expressions to the devices that match all of them.
    selections: HashMap<Vec<String>, Arc<DeviceSet>>,
}

impl DeviceCache {
    /// Creates a cache without selector results.
    pub fn new(
        slices: BTreeMap<String, Arc<ResourceSlice>>,
        devices: Vec<PublishedDevice>,
    ) -> Self {
        Self { slices, devices: devices.into(), selections: HashMap::new() }
    }

    /// Whether the cache was built from exactly these slices, compared by pointer.
    pub fn is_built_from(&self, slices: &BTreeMap<String, Arc<ResourceSlice>>) -> bool {
        self.slices.len() == slices.len()
            && self
                .slices
                .values()
                .zip(slices.values())
                .all(|(cached, current)| Arc::ptr_eq(cached, current))
    }

    /// Returns the cached result for these selector expressions.
    pub fn cached_selection(&self, expressions: &[String]) -> Option<Arc<DeviceSet>> {
        self.selections.get(expressions).cloned()
    }

    /// Caches a selector result, clearing the cache first if it is full.
    pub fn cache_selection(&mut self, expressions: Vec<String>, selection: Arc<DeviceSet>) {
        if self.selections.len() >= SELECTIONS_MAX {
            self.selections.clear();
        }
        self.selections.insert(expressions, selection);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use crate::plugins::dynamic_resources::tests::{
        claim, decide, exact_request, gpus, single_request, slice,
    };

    #[test]
    fn cel_cost_of_identical_selectors_is_charged_once_per_pod() {
        let mut cluster = gpus(10);
        let nested = |inner: String, index: usize| {
            format!("[1, 2, 3, 4, 5, 6, 7, 8, 9].all(n{index}, {inner})")
        };
        let costly = (0..4).fold("n0 + n1 + n2 + n3 > 0".to_owned(), nested);
        let request = |index: usize| {
            json!({
                "name": format!("r{index}"),
                "exactly": exact_request(1, &costly),
            })
        };
        let requests: Vec<Value> = (0..10).map(request).collect();
        claim(&mut cluster, "c", &json!({"requests": requests}), &json!({}));
        assert_eq!(decide(&cluster, &["c"]).unwrap().1.allocate[0].devices.len(), 10);
    }

    #[test]
    fn devices_published_later_are_allocatable() {
        let mut cluster = gpus(1);
        claim(&mut cluster, "c", &single_request(2, ""), &json!({}));
        assert!(decide(&cluster, &["c"]).is_err());
        let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
        let devices = json!([{"name": "0"}, {"name": "1"}]);
        slice(
            &mut cluster,
            "a",
            &json!({
                "driver": "gpu.example.com",
                "pool": pool,
                "nodeName": "a",
                "devices": devices,
            }),
        );
        assert_eq!(decide(&cluster, &["c"]).unwrap().0, "a");
    }
}

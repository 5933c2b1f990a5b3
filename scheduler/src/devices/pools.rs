//! Resource pools from which no devices are allocated: their drivers are still publishing them, or
//! their slices are invalid.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use crate::model::{
    Labels,
    devices::{DeviceId, ResourceSlice, SliceSpec},
};

/// Why a pool is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolProblem {
    /// The number of slices differs from `resourceSliceCount`.
    Incomplete,
    /// The slices have duplicate device or counter set names, or consume undefined counters.
    Invalid,
}

/// An incomplete or invalid pool. It may still be usable on some nodes.
#[derive(Clone, Debug)]
pub struct UnusablePool(Vec<Arc<ResourceSlice>>);

impl UnusablePool {
    /// Returns `None` if the slices form a complete, valid pool.
    pub fn detect(slices: &[&Arc<ResourceSlice>]) -> Option<Self> {
        let pool_slices: Vec<&SliceSpec> = slices.iter().map(|slice| &slice.spec).collect();
        let is_unusable =
            !has_expected_slice_count(&pool_slices) || have_conflicts(&pool_slices, &pool_slices);
        is_unusable.then(|| Self(slices.iter().copied().cloned().collect()))
    }

    /// Returns the pool's problem on a node, if any. Names must be unique only among the slices
    /// that the node can access.
    pub fn problem_on(&self, node: &str, labels: &Labels) -> Option<PoolProblem> {
        let pool_slices: Vec<&SliceSpec> = self.0.iter().map(|slice| &slice.spec).collect();
        let node_slices: Vec<&SliceSpec> =
            pool_slices.iter().copied().filter(|spec| spec.is_relevant_to(node, labels)).collect();
        if node_slices.is_empty() {
            return None;
        }
        // If the node's own slices form a complete pool, ignore the others.
        let considered =
            if has_expected_slice_count(&node_slices) { &node_slices } else { &pool_slices };
        if !has_expected_slice_count(considered) {
            return Some(PoolProblem::Incomplete);
        }
        have_conflicts(&node_slices, considered).then_some(PoolProblem::Invalid)
    }

    /// `DRIVER/POOL`.
    pub fn qualified_name(&self) -> String {
        self.0
            .first()
            .map(|slice| format!("{}/{}", slice.spec.driver, slice.spec.pool.name))
            .unwrap_or_default()
    }

    /// Whether a device belongs to the pool.
    pub fn contains(&self, device: &DeviceId) -> bool {
        self.0.first().is_some_and(|slice| {
            slice.spec.driver == device.driver && slice.spec.pool.name == device.pool
        })
    }
}

/// Whether the number of slices equals their `resourceSliceCount`.
fn has_expected_slice_count(slices: &[&SliceSpec]) -> bool {
    slices
        .first()
        .is_some_and(|spec| i64::try_from(slices.len()) == Ok(spec.pool.resource_slice_count))
}

fn have_conflicts(node_slices: &[&SliceSpec], pool_slices: &[&SliceSpec]) -> bool {
    let mut names = HashSet::new();
    let mut sets = HashMap::new();
    let has_duplicates =
        node_slices.iter().flat_map(|spec| &spec.devices).any(|device| !names.insert(&device.name))
            || node_slices
                .iter()
                .flat_map(|spec| &spec.shared_counters)
                .any(|set| sets.insert(&set.name, &set.counters).is_some());
    let mut consumed = pool_slices
        .iter()
        .flat_map(|spec| &spec.devices)
        .flat_map(|device| &device.consumes_counters);
    has_duplicates
        || consumed.any(|consumed| {
            let shared = sets.get(&consumed.counter_set);
            shared.is_none_or(|shared| {
                consumed.counters.keys().any(|name| !shared.contains_key(name))
            })
        })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::cycle::{
        Decision, Scheduler,
        tests::{cluster, node, pod},
    };

    /// Schedules a pod that requests one device. The pool has one slice for each of `nodes`, both
    /// with a device named `0`.
    fn outcome(nodes: [&str; 2], slices: i64) -> String {
        let mut cluster = cluster(["a", "b"].map(|name| node(name, json!({}), json!({}))));
        for (number, node) in nodes.into_iter().enumerate() {
            let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": slices});
            let spec = json!({
                "driver": "x.org",
                "pool": pool,
                "nodeName": node,
                "devices": [{"name": "0"}],
            });
            let slice: ResourceSlice = serde_json::from_value(json!({"spec": spec})).unwrap();
            cluster.devices.slices.insert(number.to_string(), Arc::new(slice));
        }
        let class = serde_json::from_value(json!({"metadata": {"name": "any"}})).unwrap();
        cluster.devices.classes.insert("any".to_owned(), Arc::new(class));
        let request = json!({
            "name": "r",
            "exactly": {"deviceClassName": "any", "allocationMode": "ExactCount", "count": 1},
        });
        let claim = json!({
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {"devices": {"requests": [request]}},
        });
        let claim = Arc::new(serde_json::from_value(claim).unwrap());
        cluster.devices.set_claim(("n".to_owned(), "c".to_owned()), Some(claim));
        let requesting_pod = pod(
            "p",
            json!({}),
            json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}),
        );
        match Scheduler::default().decide(&requesting_pod, &cluster, &mut |_, _| {}) {
            Decision::Node { .. } => "fits".to_owned(),
            Decision::Unschedulable(failure) => failure.message,
        }
    }

    #[test]
    fn pool_with_duplicate_device_names_on_a_node_is_unusable() {
        let failure = outcome(["a", "a"], 2);
        let reasons = "0/2 nodes are available: 1 cannot allocate all claims, 1 invalid resource \
                       pools were encountered. ";
        assert!(failure.starts_with(reasons), "{failure}");
        assert_eq!(
            outcome(["a", "b"], 2),
            "fits",
            "each node can access only one of the two devices"
        );
        let failure = outcome(["a", "b"], 3);
        assert!(
            failure.starts_with("0/2 nodes are available: 2 cannot allocate all claims. "),
            "{failure}"
        );
    }
}

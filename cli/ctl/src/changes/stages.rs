//! Groups manifests into stages whose objects can be written concurrently. Performs no I/O.
//!
//! kubectl writes one object at a time, so a file may rely on its order. Invariant: an object is in
//! a later stage than every earlier object that it may depend on.

use std::collections::{BTreeMap, HashSet};

use kontiki_api::object::meta;

use crate::manifest::Manifest;

/// Objects per stage. It bounds the memory of a stage, and the time until progress is printed or an
/// interrupt takes effect.
const STAGE_OBJECTS_MAX: usize = 500;
const TIER_COUNT: usize = 3;

/// The dependency tier of a kind: an object may depend on objects of lower tiers. `None` for kinds
/// that affect the admission of other objects, which get their own stage.
fn tier(kind: &str) -> Option<usize> {
    match kind {
        "Namespace" | "CustomResourceDefinition" => Some(0),
        "ConfigMap" | "Secret" | "ServiceAccount" | "Service" | "Role" | "ClusterRole"
        | "PersistentVolume" | "NetworkPolicy" | "StorageClass" | "PriorityClass"
        | "RuntimeClass" | "IngressClass" => Some(1),
        "ResourceQuota"
        | "LimitRange"
        | "APIService"
        | "MutatingWebhookConfiguration"
        | "ValidatingWebhookConfiguration"
        | "MutatingAdmissionPolicyBinding"
        | "ValidatingAdmissionPolicyBinding" => None,
        _ => Some(2),
    }
}

/// The indexes of the manifests, by stage.
pub fn plan(manifests: &[Manifest], default_namespace: &str) -> Vec<Vec<usize>> {
    let mut stages = Vec::<Vec<usize>>::new();
    // The earliest stage allowed for each tier.
    let mut earliest = [0; TIER_COUNT];
    let mut seen = HashSet::new();
    for (index, manifest) in manifests.iter().enumerate() {
        let name = meta::name(&manifest.value);
        let namespace = meta::namespace(&manifest.value);
        let namespace = if namespace.is_empty() { default_namespace } else { namespace };
        let is_repeated = !name.is_empty() && !seen.insert((manifest.kind(), namespace, name));
        let (stage, dependent_tiers) = match tier(manifest.kind()).filter(|_| !is_repeated) {
            Some(tier) => (earliest[tier], tier + 1),
            None => (stages.len(), 0),
        };
        for first in &mut earliest[dependent_tiers..] {
            *first = (stage + 1).max(*first);
        }
        if stage == stages.len() {
            stages.push(Vec::new());
        }
        stages[stage].push(index);
    }
    stages.iter().flat_map(|stage| stage.chunks(STAGE_OBJECTS_MAX)).map(<[usize]>::to_vec).collect()
}

/// Puts the results of stages back into the order of the manifests.
pub struct ReorderBuffer<T> {
    next: usize,
    waiting: BTreeMap<usize, T>,
}

impl<T> Default for ReorderBuffer<T> {
    fn default() -> Self {
        Self { next: 0, waiting: BTreeMap::new() }
    }
}

impl<T> ReorderBuffer<T> {
    /// Buffers results by manifest index, and returns the next consecutive run of results that is
    /// available.
    pub fn push(&mut self, results: impl IntoIterator<Item = (usize, T)>) -> Vec<T> {
        self.waiting.extend(results);
        let ready: Vec<T> = (self.next..).map_while(|index| self.waiting.remove(&index)).collect();
        self.next += ready.len();
        ready
    }

    /// The results that are left if stages were skipped.
    pub fn into_remaining(self) -> Vec<T> {
        self.waiting.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stages(objects: &str) -> Vec<Vec<usize>> {
        let document = |object: &str| {
            let (kind, name) = object.split_once('/').unwrap();
            format!("---\n{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}\n")
        };
        plan(
            &crate::manifest::parse(
                "f",
                objects.split(' ').map(document).collect::<String>().as_bytes(),
            )
            .unwrap(),
            "default",
        )
    }

    #[test]
    fn dependents_wait_for_earlier_objects() {
        let interleaved =
            stages("Namespace/a ConfigMap/a Deployment/a Service/a ConfigMap/b Deployment/b");
        assert_eq!(interleaved, [vec![0], vec![1, 3, 4], vec![2, 5]]);
        assert_eq!(stages("Pod/a Pod/b ResourceQuota/q Secret/a"), [vec![0, 1], vec![2], vec![3]]);
        assert_eq!(stages("Secret/a Secret/b Secret/a"), [vec![0, 1], vec![2]]);
    }
}

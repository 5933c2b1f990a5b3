//! An index from labels and affinity terms to the nodes whose pods have them, so that counting a
//! selector's pods visits only those nodes.
//!
//! Invariant: a lookup returns every node with a pod that counts. It may return others too, which
//! is why keys can be hashes.

use ahash::{AHashMap, AHashSet, RandomState};
use kontiki_api::selector::{LabelSelector, Requirement};

use crate::model::{Pod, affinity::PodAffinityTerm};

#[derive(Clone, Copy, Hash)]
enum Key<'a> {
    All,
    Namespace(&'a str),
    /// Pods with this namespace, label key and label value.
    Label(&'a str, &'a str, &'a str),
    /// Pods with an affinity term that requires this label of other pods, or that requires no
    /// particular value.
    Term(Option<(&'a str, &'a str)>),
    /// Pods that use the PVC with this namespace and name.
    Claim(&'a str, &'a str),
}

#[derive(Default)]
pub struct PodIndex {
    hasher: RandomState,
    /// Number of pods by key and node slot. No count is zero.
    counts: AHashMap<u64, AHashMap<u32, u32>>,
}

impl PodIndex {
    /// Adds a pod to the node in `slot`, or removes it if `sign` is -1.
    pub(super) fn update(&mut self, pod: &Pod, slot: usize, sign: i32) {
        let namespace = pod.metadata.namespace.as_str();
        let slot = slot as u32;
        let mut keys = vec![Key::All, Key::Namespace(namespace)];
        keys.extend(
            pod.metadata.labels.iter().map(|(key, value)| Key::Label(namespace, key, value)),
        );
        keys.extend(pod.spec.claims.iter().map(|claim| Key::Claim(namespace, claim)));
        for (_, selector) in terms(pod) {
            match required_labels(selector).next() {
                Some((key, values)) => {
                    keys.extend(values.iter().map(|value| Key::Term(Some((key, value.as_str())))));
                }
                None => keys.push(Key::Term(None)),
            }
        }
        for key in keys {
            let hash = self.hasher.hash_one(key);
            let nodes = self.counts.entry(hash).or_default();
            let count = nodes.entry(slot).or_default();
            *count = count.saturating_add_signed(sign);
            if *count == 0 {
                nodes.remove(&slot);
            }
            if nodes.is_empty() {
                self.counts.remove(&hash);
            }
        }
    }

    /// Returns the slots of the nodes with a pod that `spread` or an affinity term of `pod` may
    /// select, whose own terms may select `pod`, or that uses one of `claims`. `slots` is the
    /// number of slots.
    pub fn related_slots<'a>(
        &self,
        pod: &'a Pod,
        spread: impl Iterator<Item = &'a LabelSelector>,
        claims: &'a [String],
        slots: usize,
    ) -> Vec<usize> {
        let namespace = pod.metadata.namespace.as_str();
        let mut keys = vec![Key::Term(None)];
        keys.extend(
            pod.metadata
                .labels
                .iter()
                .map(|(key, value)| Key::Term(Some((key.as_str(), value.as_str())))),
        );
        keys.extend(claims.iter().map(|claim| Key::Claim(namespace, claim)));
        keys.extend(spread.flat_map(|selector| self.most_selective_keys(namespace, selector)));
        for (term, selector) in terms(pod) {
            match (&term.namespaces[..], &term.namespace_selector) {
                ([namespace], None) => keys.extend(self.most_selective_keys(namespace, selector)),
                (namespaces, None) => {
                    keys.extend(namespaces.iter().map(|namespace| Key::Namespace(namespace)));
                }
                (_, Some(_)) => keys.push(Key::All),
            }
        }
        let hashes: AHashSet<u64> = keys.into_iter().map(|key| self.hasher.hash_one(key)).collect();
        let candidates =
            hashes.iter().filter_map(|hash| self.counts.get(hash)).flat_map(|nodes| nodes.keys());
        let mut is_seen = vec![false; slots];
        candidates
            .map(|slot| *slot as usize)
            .filter(|slot| !std::mem::replace(&mut is_seen[*slot], true))
            .collect()
    }

    /// Returns the keys of the selector's requirement that the fewest nodes meet.
    fn most_selective_keys<'a>(
        &self,
        namespace: &'a str,
        selector: &'a LabelSelector,
    ) -> Vec<Key<'a>> {
        let nodes = |key: &Key<'_>| {
            self.counts.get(&self.hasher.hash_one(key)).map_or(0, |nodes| nodes.len())
        };
        required_labels(selector)
            .map(|(key, values)| {
                values.iter().map(|value| Key::Label(namespace, key, value)).collect::<Vec<_>>()
            })
            .min_by_key(|keys| keys.iter().map(nodes).sum::<usize>())
            .unwrap_or_else(|| vec![Key::Namespace(namespace)])
    }
}

/// The label keys that a selector restricts to a list of values.
fn required_labels(selector: &LabelSelector) -> impl Iterator<Item = (&str, &[String])> {
    selector.requirements().iter().filter_map(|requirement| match requirement {
        Requirement::In(key, values) => Some((key.as_str(), values.as_slice())),
        _ => None,
    })
}

/// The pod's affinity and anti-affinity terms that have a selector.
fn terms(pod: &Pod) -> impl Iterator<Item = (&PodAffinityTerm, &LabelSelector)> {
    [&pod.spec.pod_affinity, &pod.spec.pod_anti_affinity]
        .into_iter()
        .flat_map(|affinity| {
            affinity.required.iter().chain(affinity.preferred.iter().map(|(_, term)| term))
        })
        .filter_map(|term| Some((term, term.selector.as_ref()?)))
}

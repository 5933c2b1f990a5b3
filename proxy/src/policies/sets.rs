//! The nftables sets that policy rules match against: addresses and ports of the pods that a policy
//! selects. Pure.
//!
//! Given the sets that rules refer to, computes one pod's elements in all of them, so that adding,
//! changing or removing a pod does not scan the other pods.

use std::collections::{BTreeMap, HashMap};

use kontiki_api::selector::LabelSelector;

use super::{
    cache::{Cache, NamespaceState},
    model::Pod,
};
use crate::{
    base::address_type,
    endpoints::Family,
    index::Key,
    ruleset::{Fragment, digest},
};

/// The membership criteria of a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetSelector {
    /// Selected pods in one namespace.
    InNamespace { namespace: String, pods: LabelSelector },
    /// Selected pods in all selected namespaces.
    AcrossNamespaces { namespaces: LabelSelector, pods: LabelSelector },
    /// A named port, across all pods.
    Ports {
        /// `TCP`, `UDP` or `SCTP`.
        protocol: String,
        /// Port name.
        port: String,
    },
}

impl SetSelector {
    /// Returns the set's nftables name, derived from a hash of the criteria.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::InNamespace { namespace, pods } => {
                format!("peers-{}", digest(&format!("in {namespace}: {pods}")))
            }
            Self::AcrossNamespaces { namespaces, pods } => {
                format!("peers-{}", digest(&format!("where {namespaces}: {pods}")))
            }
            Self::Ports { protocol, port } => {
                format!("ports-{}", digest(&format!("{protocol} {port}")))
            }
        }
    }

    /// Returns the nftables declaration of the set.
    #[must_use]
    pub fn declaration(&self, family: Family) -> Fragment {
        let address = address_type(family);
        let declaration = match self {
            Self::InNamespace { .. } | Self::AcrossNamespaces { .. } => format!("type {address};"),
            Self::Ports { .. } => format!("type {address} . inet_proto . inet_service;"),
        };
        Fragment { sets: BTreeMap::from([(self.name(), declaration)]), ..Fragment::default() }
    }

    /// Returns the namespace that the set is restricted to, or an empty string.
    fn namespace(&self) -> &str {
        if let Self::InNamespace { namespace, .. } = self { namespace } else { "" }
    }

    fn matches_namespace(&self, namespace_state: &NamespaceState) -> bool {
        match self {
            Self::InNamespace { namespace, .. } => *namespace == namespace_state.name,
            Self::AcrossNamespaces { namespaces, .. } => namespace_state
                .namespace
                .as_ref()
                .is_some_and(|namespace| namespaces.matches(&namespace.metadata.labels)),
            Self::Ports { .. } => true,
        }
    }

    /// Returns the elements that a pod in a matching namespace contributes to the set.
    fn elements(&self, pod: &Pod, family: Family) -> Vec<String> {
        let Some(address) = pod.address(family) else { return Vec::new() };
        match self {
            Self::InNamespace { pods, .. } | Self::AcrossNamespaces { pods, .. } => pods
                .matches(&pod.metadata.labels)
                .then(|| address.to_string())
                .into_iter()
                .collect(),
            Self::Ports { protocol, port } => {
                let element =
                    |number| format!("{address} . {} . {number}", protocol.to_lowercase());
                pod.ports(protocol, port).map(element).collect()
            }
        }
    }

    /// Returns the pods that contribute elements to the set.
    pub fn pods<'a>(&'a self, cache: &'a Cache, family: Family) -> impl Iterator<Item = Key> + 'a {
        let matching_namespaces = cache
            .namespaces()
            .filter(move |namespace_state| self.matches_namespace(namespace_state));
        matching_namespaces.flat_map(move |namespace_state| {
            let contributing = namespace_state.pods.iter().filter(move |(_, versions)| {
                versions.iter().any(|pod| !self.elements(pod, family).is_empty())
            });
            contributing.map(move |(name, _)| (namespace_state.name.clone(), name.clone()))
        })
    }
}

struct Set {
    selector: SetSelector,
    /// Number of pods whose rules reference the set.
    references: usize,
}

/// Reference-counted sets, keyed by namespace (empty if not restricted to one) and then by name.
#[derive(Default)]
pub struct Sets(HashMap<String, BTreeMap<String, Set>>);

impl Sets {
    /// Adds a reference to a set. Returns true if it is the first.
    pub fn acquire(&mut self, name: &str, selector: &SetSelector) -> bool {
        let sets_by_name = self.0.entry(selector.namespace().to_owned()).or_default();
        let set = sets_by_name
            .entry(name.to_owned())
            .or_insert_with(|| Set { selector: selector.clone(), references: 0 });
        set.references += 1;
        set.references == 1
    }

    /// Releases a reference to a set. Returns true if it was the last.
    pub fn release(&mut self, name: &str, selector: &SetSelector) -> bool {
        let Some(sets_by_name) = self.0.get_mut(selector.namespace()) else { return false };
        let Some(set) = sets_by_name.get_mut(name) else { return false };
        set.references = set.references.saturating_sub(1);
        let is_unused = set.references == 0;
        if is_unused {
            sets_by_name.remove(name);
        }
        is_unused
    }

    /// Returns a pod's elements in all sets.
    #[must_use]
    pub fn pod_elements(&self, cache: &Cache, key: &Key, family: Family) -> Fragment {
        let mut fragment = Fragment::default();
        let Some(namespace_state) = cache.namespace(&key.0) else { return fragment };
        let sets = [key.0.as_str(), ""]
            .into_iter()
            .filter_map(|namespace| self.0.get(namespace))
            .flatten();
        for (name, set) in sets.filter(|(_, set)| set.selector.matches_namespace(namespace_state)) {
            for element in cache.pod(key).iter().flat_map(|pod| set.selector.elements(pod, family))
            {
                fragment.add_element(name.clone(), element, None);
            }
        }
        fragment
    }
}

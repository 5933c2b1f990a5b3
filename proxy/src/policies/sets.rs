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
pub enum Members {
    /// Selected pods in one namespace.
    InNamespace { namespace: String, pods: LabelSelector },
    /// Selected pods in all selected namespaces.
    Across { namespaces: LabelSelector, pods: LabelSelector },
    /// A named port, across all pods.
    Ports {
        /// `TCP`, `UDP` or `SCTP`.
        protocol: String,
        /// Port name.
        port: String,
    },
}

impl Members {
    /// Returns the set's nftables name, derived from a hash of the criteria.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::InNamespace { namespace, pods } => {
                format!("peers-{}", digest(&format!("in {namespace}: {pods}")))
            }
            Self::Across { namespaces, pods } => {
                format!("peers-{}", digest(&format!("where {namespaces}: {pods}")))
            }
            Self::Ports { protocol, port } => {
                format!("ports-{}", digest(&format!("{protocol} {port}")))
            }
        }
    }

    /// Returns the nftables declaration of the set.
    #[must_use]
    pub fn definition(&self, family: Family) -> Fragment {
        let address = address_type(family);
        let definition = match self {
            Self::InNamespace { .. } | Self::Across { .. } => format!("type {address};"),
            Self::Ports { .. } => format!("type {address} . inet_proto . inet_service;"),
        };
        Fragment { sets: BTreeMap::from([(self.name(), definition)]), ..Fragment::default() }
    }

    /// Returns the namespace that the set is restricted to, or an empty string.
    fn home(&self) -> &str {
        if let Self::InNamespace { namespace, .. } = self { namespace } else { "" }
    }

    fn come_from(&self, place: &NamespaceState) -> bool {
        match self {
            Self::InNamespace { namespace, .. } => *namespace == place.name,
            Self::Across { namespaces, .. } => place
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
            Self::InNamespace { pods, .. } | Self::Across { pods, .. } => pods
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
        let places = cache.namespaces().filter(move |place| self.come_from(place));
        places.flat_map(move |place| {
            let meant = place.pods.iter().filter(move |(_, known)| {
                known.iter().any(|pod| !self.elements(pod, family).is_empty())
            });
            meant.map(move |(name, _)| (place.name.clone(), name.clone()))
        })
    }
}

struct Set {
    members: Members,
    /// Number of pods whose rules reference the set.
    users: usize,
}

/// Reference-counted sets, keyed by namespace (empty if not restricted to one) and then by name.
#[derive(Default)]
pub struct Sets(HashMap<String, BTreeMap<String, Set>>);

impl Sets {
    /// Adds a reference to a set. Returns true if it is the first.
    pub fn acquire(&mut self, name: &str, members: &Members) -> bool {
        let near = self.0.entry(members.home().to_owned()).or_default();
        let set = near
            .entry(name.to_owned())
            .or_insert_with(|| Set { members: members.clone(), users: 0 });
        set.users += 1;
        set.users == 1
    }

    /// Releases a reference to a set. Returns true if it was the last.
    pub fn release(&mut self, name: &str, members: &Members) -> bool {
        let Some(near) = self.0.get_mut(members.home()) else { return false };
        let Some(set) = near.get_mut(name) else { return false };
        set.users = set.users.saturating_sub(1);
        let is_unused = set.users == 0;
        if is_unused {
            near.remove(name);
        }
        is_unused
    }

    /// Returns a pod's elements in all sets.
    #[must_use]
    pub fn part(&self, cache: &Cache, key: &Key, family: Family) -> Fragment {
        let mut fragment = Fragment::default();
        let Some(place) = cache.of(&key.0) else { return fragment };
        let sets = [key.0.as_str(), ""].into_iter().filter_map(|home| self.0.get(home)).flatten();
        for (name, set) in sets.filter(|(_, set)| set.members.come_from(place)) {
            for element in cache.pod(key).iter().flat_map(|pod| set.members.elements(pod, family)) {
                fragment.element(name.clone(), element, None);
            }
        }
        fragment
    }
}

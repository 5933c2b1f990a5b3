//! A cache of the pods that NetworkPolicies apply to or select as peers. It is indexed by
//! namespace, so that a lookup scans only the relevant namespaces. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use super::model::{Namespace, Pod, Policy};
use crate::index::Key;

/// Pods with their addresses.
pub type Covered = BTreeSet<(Key, IpAddr)>;

/// The cached state of one namespace.
#[derive(Debug, Default)]
pub struct NamespaceState {
    pub name: String,
    /// The Namespace object, if it has been observed.
    pub namespace: Option<Arc<Namespace>>,
    pub policies: Vec<Arc<Policy>>,
    /// Pods by name. A pod that just got its IP has two versions: first the version from the API,
    /// then the locally announced version.
    pub pods: BTreeMap<String, Vec<Arc<Pod>>>,
}

/// The cached state of all namespaces.
#[derive(Debug)]
pub struct Cache {
    node: String,
    places: HashMap<String, NamespaceState>,
    /// Pods of this node.
    own: BTreeSet<Key>,
}

impl Cache {
    /// Creates a cache without pods.
    #[must_use]
    pub fn new(node: &str, policies: Vec<Arc<Policy>>, namespaces: Vec<Arc<Namespace>>) -> Self {
        let mut cache =
            Self { node: node.to_owned(), places: HashMap::new(), own: BTreeSet::new() };
        for namespace in namespaces {
            cache.namespace_mut(&namespace.metadata.name).namespace = Some(Arc::clone(&namespace));
        }
        for policy in policies {
            cache.namespace_mut(&policy.metadata.namespace).policies.push(Arc::clone(&policy));
        }
        cache
    }

    fn namespace_mut(&mut self, name: &str) -> &mut NamespaceState {
        self.places.entry(name.to_owned()).or_insert_with(|| NamespaceState {
            name: name.to_owned(),
            ..NamespaceState::default()
        })
    }

    /// Stores the known versions of a pod. An empty list removes it.
    pub fn set_pod(&mut self, key: &Key, known: Vec<Arc<Pod>>) {
        if known.iter().any(|pod| pod.spec.node_name == self.node) {
            self.own.insert(key.clone());
        } else {
            self.own.remove(key);
        }
        let place = self.namespace_mut(&key.0);
        if known.is_empty() {
            place.pods.remove(&key.1);
        } else {
            place.pods.insert(key.1.clone(), known);
        }
    }

    /// Iterates over all cached namespaces.
    pub fn namespaces(&self) -> impl Iterator<Item = &NamespaceState> {
        self.places.values()
    }

    /// Returns the cached state of a namespace.
    #[must_use]
    pub fn of(&self, namespace: &str) -> Option<&NamespaceState> {
        self.places.get(namespace)
    }

    /// Returns the known versions of a pod.
    #[must_use]
    pub fn pod(&self, (namespace, name): &Key) -> &[Arc<Pod>] {
        self.of(namespace)
            .and_then(|place| place.pods.get(name))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// Returns the versions of a pod that are assigned to this node.
    pub fn own(&self, key: &Key) -> impl DoubleEndedIterator<Item = &Arc<Pod>> {
        self.pod(key).iter().filter(move |pod| pod.spec.node_name == self.node)
    }

    /// Returns the keys of all pods.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<Key> {
        self.namespaces()
            .flat_map(|place| place.pods.keys().map(|name| (place.name.clone(), name.clone())))
            .collect()
    }

    /// The pods of this node with their addresses.
    #[must_use]
    pub fn covered(&self) -> Covered {
        let of = |key: &Key| {
            self.own(key)
                .flat_map(|pod| pod.addresses())
                .map(|address| (key.clone(), address))
                .collect::<Vec<_>>()
        };
        self.own.iter().flat_map(of).collect()
    }
}

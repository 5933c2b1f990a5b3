//! The pods that a node has received, and the watch events that bring them up to date. Pure.
//!
//! A view depends on pods, policies and namespaces, so the history of pods cannot resume its watch.
//! Its resource version is a digest of its contents instead: any server whose view has that digest
//! resumes the watch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use kontiki_api::object::{Chunk, list_chunks};

use super::scope::{Objects, Scope};
use crate::cache::PolicyPod;

/// Set in the version of every view. No store reaches such a revision, so a client that switches
/// between a view and the full collection gets 410 and lists again.
const VERSION_MARK: i64 = 1 << 62;

#[derive(Default)]
pub struct View {
    /// By store key.
    pods: BTreeMap<Arc<str>, Arc<PolicyPod>>,
    /// The wrapping sum of the pods' digests.
    digest: i64,
}

impl View {
    pub fn for_node(node: &str, objects: &Objects) -> Self {
        let scope = Scope::for_node(node, objects);
        let mut view = Self::default();
        for key in scope.keys(objects) {
            let pod = scope.get(objects, &key);
            view.replace(key, pod);
        }
        view
    }

    pub fn version(&self) -> i64 {
        (self.digest & i64::MAX) | VERSION_MARK
    }

    pub fn keys(&self) -> impl Iterator<Item = Arc<str>> {
        self.pods.keys().cloned()
    }

    /// Encodes the view as a PodList.
    pub fn list(&self) -> Vec<Chunk> {
        list_chunks(
            "v1",
            "PodList",
            false,
            self.version(),
            None,
            None,
            self.pods.values().map(|pod| &pod.encoded),
        )
        .collect()
    }

    /// Updates the pods with these keys and returns the encoded events. Each carries the view's
    /// version after that event.
    pub fn update(&mut self, keys: BTreeSet<Arc<str>>, scope: &Scope, objects: &Objects) -> Bytes {
        let mut events: Vec<u8> = Vec::new();
        for key in keys {
            let new = scope.get(objects, &key);
            let (event_type, pod) = match (self.replace(key, new.clone()), new) {
                (None, Some(new)) => ("ADDED", new),
                (Some(old), Some(new)) if old.digest() != new.digest() => ("MODIFIED", new),
                (Some(old), None) => ("DELETED", old),
                _ => continue,
            };
            events.extend_from_slice(format!(r#"{{"type":"{event_type}","object":"#).as_bytes());
            pod.encoded.with_resource_version(self.version()).write_to(&mut events);
            events.extend_from_slice(b"}\n");
        }
        events.into()
    }

    fn replace(&mut self, key: Arc<str>, new: Option<Arc<PolicyPod>>) -> Option<Arc<PolicyPod>> {
        let added = new.as_deref().map_or(0, PolicyPod::digest);
        let old = match new {
            Some(pod) => self.pods.insert(key, pod),
            None => self.pods.remove(&key),
        };
        self.digest = self
            .digest
            .wrapping_add(added)
            .wrapping_sub(old.as_deref().map_or(0, PolicyPod::digest));
        old
    }
}

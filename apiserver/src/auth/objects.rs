//! Read access to objects for authentication and admission.

use async_trait::async_trait;
use kontiki_api::{
    object::{Encoded, Parts, meta},
    registry,
    resources::{NODES, PODS, ResourceKey},
    status::Status,
};
use serde_json::Value;

use crate::storage::{KeyClaims, Mutation, Storage, keys};

/// Object lookups from the watch cache or the store. Pods and Nodes have only the fields that bound
/// tokens depend on.
#[async_trait]
pub trait Objects: Send + Sync {
    /// Reads from this server's cache, which may be stale.
    fn get_cached(&self, key: &ResourceKey, namespace: &str, name: &str) -> Option<Value>;

    /// Reads the object's latest stored state.
    async fn get_latest(
        &self,
        key: &ResourceKey,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Status>;

    /// Whether the cache shows an expelled node whose Node waits for its finalizers.
    fn is_expelled_and_terminating(&self, _node: &str) -> bool {
        false
    }

    /// Sets a label, unless the stored object has a different UID.
    async fn set_label(
        &self,
        key: &ResourceKey,
        object: &Value,
        label: (&str, &str),
    ) -> Result<(), Status>;
}

/// Implements [`Objects`] on the server's storage.
pub struct StoredObjects {
    pub storage: Storage,
}

fn decode(key: &ResourceKey, object: &Encoded) -> Value {
    const BOUND: &[&str] =
        &["metadata.uid", "metadata.deletionTimestamp", "spec.nodeName", "spec.serviceAccountName"];
    if matches!(*key, PODS | NODES) { object.parts(Parts::Only(&[BOUND])) } else { object.value() }
}

#[async_trait]
impl Objects for StoredObjects {
    fn get_cached(&self, key: &ResourceKey, namespace: &str, name: &str) -> Option<Value> {
        let resource = registry::find_by_key(key)?;
        let cache = self.storage.caches.get(resource)?;
        cache
            .get(&keys::object(resource, namespace, name))
            .map(|object| decode(key, &object.encoded))
    }

    async fn get_latest(
        &self,
        key: &ResourceKey,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Status> {
        let resource = registry::find_by_key(key).ok_or_else(Status::no_such_path)?;
        match self.storage.get(resource, namespace, name).await {
            Ok(object) => Ok(Some(decode(key, &object.encoded))),
            Err(status) if status.code == 404 => Ok(None),
            Err(status) => Err(status),
        }
    }

    fn is_expelled_and_terminating(&self, node: &str) -> bool {
        let cached = registry::find_by_key(&NODES)
            .and_then(|nodes| self.storage.caches.get(nodes)?.get(&keys::object(nodes, "", node)));
        cached.is_some_and(|object| object.header.is_deleting) && self.storage.is_expelled(node)
    }

    async fn set_label(
        &self,
        key: &ResourceKey,
        object: &Value,
        (label, value): (&str, &str),
    ) -> Result<(), Status> {
        let resource = registry::find_by_key(key).ok_or_else(Status::no_such_path)?;
        let uid = meta::uid(object);
        let change = |mut stored: Value| {
            if meta::uid(&stored) == uid {
                let mut labels = meta::get(&stored, "labels")
                    .and_then(Value::as_object)
                    .cloned()
                    .unwrap_or_default();
                labels.insert(label.to_owned(), value.into());
                meta::set(&mut stored, "labels", labels);
            }
            Ok(Mutation::Store(stored, KeyClaims::default()))
        };
        self.storage
            .update_with(resource, meta::namespace(object), meta::name(object), change)
            .await
            .map(drop)
    }
}

//! Object lookups for admission plugins. Decoded objects omit `managedFields`.

use std::sync::Arc;

use kontiki_api::{registry, resources::ResourceKey, status::Status};
use serde_json::Value;

use crate::{
    cache::CachedObject,
    storage::{Storage, keys},
};

/// Gets an object from the cache, falling back to the store on a miss.
pub async fn find(
    storage: &Storage,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Option<Value>, Status> {
    Ok(find_encoded(storage, key, namespace, name)
        .await?
        .map(|object| object.encoded.value_without_owners()))
}

/// Like [`find`], without decoding the object.
pub async fn find_encoded(
    storage: &Storage,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Option<Arc<CachedObject>>, Status> {
    let resource = registry::find_by_key(key).ok_or_else(Status::no_such_path)?;
    if let Ok(cached) = storage.get_cached(resource, namespace, name) {
        return Ok(Some(cached));
    }
    match storage.get(resource, namespace, name).await {
        Ok(object) => Ok(Some(object)),
        Err(status) if status.code == 404 => Ok(None),
        Err(status) => Err(status),
    }
}

/// Lists the cached objects of a namespace, or of the cluster if `namespace` is empty.
pub fn list(storage: &Storage, key: &ResourceKey, namespace: &str) -> Vec<Value> {
    let Some(resource) = registry::find_by_key(key) else { return Vec::new() };
    let Some(cache) = storage.caches.get(resource) else { return Vec::new() };
    cache
        .snapshot()
        .with_prefix(&keys::collection(resource, namespace))
        .map(|object| object.encoded.value_without_owners())
        .collect()
}

/// All objects of a small collection, sorted by name. They are decoded once and shared between
/// requests.
pub fn list_decoded(storage: &Storage, key: &ResourceKey) -> Arc<Vec<Arc<Value>>> {
    let cache = registry::find_by_key(key).and_then(|resource| storage.caches.get(resource));
    cache.map(|cache| cache.values()).unwrap_or_default()
}

//! Object lookups for admission plugins. Decoded objects omit `managedFields`.

use std::sync::Arc;

use kontiki_api::{registry, resources::ResourceKey, status::Status};
use serde_json::Value;

use crate::{
    cache::CachedObject,
    storage::{Storage, keys},
};

/// An object: from the cache, and from the store where the cache has none.
pub async fn find(storage: &Storage, key: &ResourceKey, namespace: &str, name: &str) -> Result<Option<Value>, Status> {
    Ok(find_encoded(storage, key, namespace, name).await?.map(|found| found.encoded.value_without_owners()))
}

/// The same without decoding it.
pub async fn find_encoded(
    storage: &Storage,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Option<Arc<CachedObject>>, Status> {
    let resource = registry::of(key).ok_or_else(Status::no_such_path)?;
    if let Ok(cached) = storage.get_cached(resource, namespace, name) {
        return Ok(Some(cached));
    }
    match storage.get(resource, namespace, name).await {
        Ok(found) => Ok(Some(found)),
        Err(status) if status.code == 404 => Ok(None),
        Err(status) => Err(status),
    }
}

/// The objects of a namespace, or of the cluster, as the cache has them.
pub fn list(storage: &Storage, key: &ResourceKey, namespace: &str) -> Vec<Value> {
    let Some(resource) = registry::of(key) else { return Vec::new() };
    let Some(cache) = storage.caches.of(resource) else { return Vec::new() };
    cache.snapshot().under(&keys::collection(resource, namespace)).map(|object| object.encoded.value_without_owners()).collect()
}

/// All objects of a kind of which there are few, in the order of their names: decoded once, not for each request.
pub fn all_decoded(storage: &Storage, key: &ResourceKey) -> Arc<Vec<Arc<Value>>> {
    let cache = registry::of(key).and_then(|resource| storage.caches.of(resource));
    cache.map(|cache| cache.values()).unwrap_or_default()
}

//! Deletes the objects of a terminating CRD.
//!
//! In: the CRD. Out: whether its objects are gone. They are deleted directly in storage, whatever their version and whether or
//! not it is served. Admission and conversion are skipped, because the webhooks' owner is often deleted together with the CRD.

use futures::future::try_join_all;
use kontiki_api::{object::meta, registry::Resource, status::Status};
use serde_json::Value;

use crate::{cache::CachedObject, handlers::delete, storage::Storage};

/// Objects that are deleted before others have their turn.
const DELETIONS_MAX: usize = 500;
/// Deletions that wait for the disks together.
const DELETIONS_AT_ONCE: usize = 16;

/// Deletes objects of a definition; whether none is left. Those with finalizers wait for whoever has set them.
///
/// # Errors
/// An object cannot be read or deleted; 404 where the definition is gone.
pub async fn delete_objects(storage: &Storage, definitions: &Resource, definition: &Value) -> Result<bool, Status> {
    let name = meta::name(definition);
    // What was served may have been so for a moment only: the table must know.
    storage.catch_up().await?;
    let Some(resource) = storage.caches.custom.table().stored(name) else { return Ok(true) };
    storage.all_readable(resource, &resource.prefix)?;
    let objects = storage.caches.of(resource).map(|cache| cache.snapshot()).unwrap_or_default();
    // Another server may have finished long ago. These objects are its own only if it is still there after they were looked at.
    if storage.get(definitions, "", name).await?.uid() != meta::uid(definition) {
        return Err(Status::not_found(definitions.key.group, definitions.key.plural, name));
    }
    let standing: Vec<_> = objects.values().filter(|object| !object.header.is_deleting).take(DELETIONS_MAX).collect();
    for some in standing.chunks(DELETIONS_AT_ONCE) {
        try_join_all(some.iter().map(|object| delete_object(storage, resource, object))).await?;
    }
    storage.catch_up().await?;
    Ok(storage.caches.of(resource).is_none_or(|cache| cache.snapshot().is_empty()))
}

async fn delete_object(storage: &Storage, resource: &Resource, object: &CachedObject) -> Result<(), Status> {
    match delete::without_admission(storage, resource, object).await {
        // Other servers do the same.
        Err(status) if !matches!(status.code, 404 | 409) => Err(status),
        _ => Ok(()),
    }
}

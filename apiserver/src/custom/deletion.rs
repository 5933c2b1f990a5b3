//! Deletes the objects of a terminating CRD.
//!
//! In: the CRD. Out: whether its objects are gone. They are deleted directly in storage, whatever
//! their version and whether or not it is served. Admission and conversion are skipped, because the
//! webhooks' owner is often deleted together with the CRD.

use futures::future::try_join_all;
use kontiki_api::{object::meta, registry::Resource, status::Status};
use serde_json::Value;

use crate::{cache::CachedObject, handlers::delete, storage::Storage};

/// Maximum deletions per sync, so that other CRDs are not starved.
const DELETIONS_MAX: usize = 500;
/// Concurrent deletions, which can share a disk sync.
const CONCURRENT_DELETIONS: usize = 16;

/// Deletes a batch of a CRD's objects and returns whether none remain. An object remains until its
/// finalizers are removed.
///
/// # Errors
/// An object cannot be read or deleted; 404 if the CRD does not exist.
pub async fn delete_objects(
    storage: &Storage,
    crd_resource: &Resource,
    crd: &Value,
) -> Result<bool, Status> {
    let name = meta::name(crd);
    // The CRD may have been established just before its deletion, so wait until the resource table
    // is up to date.
    storage.catch_up().await?;
    let Some(resource) = storage.caches.custom.table().stored(name) else { return Ok(true) };
    storage.check_readable(resource, &resource.prefix)?;
    let objects = storage.caches.get(resource).map(|cache| cache.snapshot()).unwrap_or_default();
    // Another server may have finished the cleanup, and the CRD may have been recreated. Checking
    // the UID after taking the snapshot proves that the objects belong to the terminating CRD.
    if storage.get(crd_resource, "", name).await?.uid() != meta::uid(crd) {
        return Err(Status::not_found(crd_resource.key.group, crd_resource.key.plural, name));
    }
    let undeleted: Vec<_> =
        objects.values().filter(|object| !object.header.is_deleting).take(DELETIONS_MAX).collect();
    for batch in undeleted.chunks(CONCURRENT_DELETIONS) {
        try_join_all(batch.iter().map(|object| delete_object(storage, resource, object))).await?;
    }
    storage.catch_up().await?;
    Ok(storage.caches.get(resource).is_none_or(|cache| cache.snapshot().is_empty()))
}

async fn delete_object(
    storage: &Storage,
    resource: &Resource,
    object: &CachedObject,
) -> Result<(), Status> {
    match delete::delete_without_admission(storage, resource, object).await {
        // 404 and 409 are expected: other servers delete the same objects concurrently.
        Err(status) if !matches!(status.code, 404 | 409) => Err(status),
        _ => Ok(()),
    }
}

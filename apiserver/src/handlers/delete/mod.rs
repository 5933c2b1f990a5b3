//! The `delete` and `deletecollection` handlers.
//!
//! <https://kubernetes.io/docs/concepts/architecture/garbage-collection/>

mod options;
mod plan;

use futures::StreamExt;
use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    object::{Encoded, meta},
    registry::Resource,
    status::Status,
};
use serde_json::Value;

use self::options::Options;
use super::{encode, hooks::unexpected_conflict, read};
use crate::{
    admission::{Operation, Request, may_write_records},
    cache::CachedObject,
    negotiate,
    response::Body,
    service::{ApiServer, Call},
    storage::{KeyClaims, Mutation, Quota, Storage, WriteResult, is_store_full},
};

/// Handles `delete`.
pub async fn handle_delete(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let options = Options::from_call(call)?;
    let namespace = call.info.namespace_of(resource);
    let name = call.info.name.as_str();
    let request = admission_request(call, resource, namespace, name, &options)?;
    let written =
        delete_object(server, Some(&request), resource, namespace, name, &options).await?;
    match written {
        DeleteOutcome::Removed(encoded) if resource.returns_deleted_object() => encode::object(
            StatusCode::OK,
            resource,
            &encoded,
            &accepted,
            encode::include_object(&call.info)?,
        ),
        DeleteOutcome::Removed(encoded) => {
            let object = encoded.value();
            let key = &resource.key;
            let status =
                Status::success(key.group, key.plural, meta::name(&object), meta::uid(&object));
            call.record_status(&status);
            let mut status = serde_json::to_value(&status)
                .map_err(|error| Status::internal_error(error.to_string()))?;
            // Kubernetes omits `code` from this response body.
            status.as_object_mut().and_then(|members| members.remove("code"));
            encode::value_response(StatusCode::OK, &status, &accepted)
        }
        DeleteOutcome::Terminating(encoded) => {
            // Kubernetes returns 202 only for the deprecated `orphanDependents=false`.
            let code = if options.orphan_dependents == Some(false) {
                StatusCode::ACCEPTED
            } else {
                StatusCode::OK
            };
            encode::object(code, resource, &encoded, &accepted, encode::include_object(&call.info)?)
        }
    }
}

enum DeleteOutcome {
    Removed(Encoded),
    Terminating(Encoded),
}

/// Builds the admission request for a deletion.
fn admission_request<'a>(
    call: &'a Call,
    resource: &'static Resource,
    namespace: &'a str,
    name: &'a str,
    options: &Options,
) -> Result<Request<'a>, Status> {
    let mut request = Request::from_call(call, resource, Operation::Delete, name)?;
    request.namespace = namespace;
    request.dry_run = options.dry_run;
    request.delete_options.clone_from(&options.admission_object);
    if let Some(warning) = plan::warning(resource, options) {
        request.warn(warning);
    }
    Ok(request)
}

/// Deletes an object without running admission, for a request that was already admitted, such as an
/// eviction.
pub async fn delete_admitted(
    server: &ApiServer,
    resource: &'static Resource,
    (namespace, name): (&str, &str),
    options: &Value,
    dry_run: bool,
) -> Result<(), Status> {
    let options = Options::from_value(options, dry_run)?;
    delete_object(server, None, resource, namespace, name, &options).await.map(drop)
}

/// Deletes an object or marks it for deletion. Skips admission if `request` is `None`.
async fn delete_object(
    server: &ApiServer,
    request: Option<&Request<'_>>,
    resource: &'static Resource,
    namespace: &str,
    name: &str,
    options: &Options,
) -> Result<DeleteOutcome, Status> {
    let result =
        try_delete(server, request, resource, namespace, name, options, Quota::Enforced).await;
    let Some(user) =
        request.map(|request| request.user).filter(|_| result.as_ref().is_err_and(is_store_full))
    else {
        return result;
    };
    // Marking an object stores another copy of it, so only cluster administrators may do that in a
    // full store.
    if !Box::pin(may_write_records(&server.access, user)).await? {
        return result;
    }
    Box::pin(try_delete(server, request, resource, namespace, name, options, Quota::Exempt)).await
}

async fn try_delete(
    server: &ApiServer,
    request: Option<&Request<'_>>,
    resource: &'static Resource,
    namespace: &str,
    name: &str,
    options: &Options,
    quota: Quota,
) -> Result<DeleteOutcome, Status> {
    let now = Timestamp::now();
    let mut transaction = server.storage.begin(resource, namespace, name).await?;
    if quota == Quota::Exempt {
        transaction.exempt_from_quota();
    }
    loop {
        let current = transaction.take_object();
        let is_first_delete = !meta::is_deleting(&current);
        let admission_result = match request {
            Some(request) => server.admission.admit(request, &mut Value::Null, &current).await,
            None => Ok(()),
        };
        let mutation = match admission_result {
            Ok(()) => plan::plan_delete(resource, current, options, now),
            Err(status) => Err(status),
        };
        let mutation = match mutation {
            Ok(Mutation::Remove(object, _)) if options.dry_run => {
                let encoded = Encoded::from_value(&object, transaction.resource_version());
                let encoded = encoded.map_err(|error| Status::internal_error(error.to_string()))?;
                return Ok(DeleteOutcome::Removed(encoded));
            }
            Ok(Mutation::Store(object, _)) if options.dry_run => {
                let encoded = Encoded::from_value(&object, transaction.resource_version());
                let encoded = encoded.map_err(|error| Status::internal_error(error.to_string()))?;
                return Ok(DeleteOutcome::Terminating(encoded));
            }
            // Even with a zero grace period, watchers must see `deletionTimestamp` set before the
            // object is removed.
            Ok(Mutation::Remove(object, _)) if is_first_delete && meta::is_deleting(&object) => {
                match transaction.commit(Ok(Mutation::Store(object, KeyClaims::default()))).await? {
                    Some(WriteResult::Stored(marked)) => {
                        return remove_marked(server, resource, namespace, name, marked).await;
                    }
                    _ => continue,
                }
            }
            mutation => mutation,
        };
        match transaction.commit(mutation).await? {
            None => {}
            Some(WriteResult::Removed(encoded)) => return Ok(DeleteOutcome::Removed(encoded)),
            Some(WriteResult::Stored(encoded) | WriteResult::Unchanged(encoded)) => {
                return Ok(DeleteOutcome::Terminating(encoded));
            }
            Some(WriteResult::AllocationConflict(_)) => return Err(unexpected_conflict()),
        }
    }
}

/// Removes an object that was just marked for deletion, unless a finalizer was added concurrently.
async fn remove_marked(
    server: &ApiServer,
    resource: &'static Resource,
    namespace: &str,
    name: &str,
    marked: Encoded,
) -> Result<DeleteOutcome, Status> {
    let key = &resource.key;
    let uid = marked.uid();
    let removal = server.storage.update_with(resource, namespace, name, |current| {
        if meta::uid(&current) != uid {
            return Err(Status::not_found(key.group, key.plural, name));
        }
        let has_finalizers = meta::finalizers(&current).next().is_some();
        Ok(if has_finalizers {
            Mutation::Store(current, KeyClaims::default())
        } else {
            Mutation::Remove(current, KeyClaims::default())
        })
    });
    match removal.await {
        Ok(WriteResult::Removed(encoded)) => Ok(DeleteOutcome::Removed(encoded)),
        // Another client, typically the kubelet, removed it first.
        Err(status) if status.code == 404 => Ok(DeleteOutcome::Removed(marked)),
        Err(status) => Err(status),
        Ok(WriteResult::Stored(encoded) | WriteResult::Unchanged(encoded)) => {
            Ok(DeleteOutcome::Terminating(encoded))
        }
        Ok(WriteResult::AllocationConflict(_)) => Err(unexpected_conflict()),
    }
}

/// Deletes an object or marks it for deletion on the server's own behalf, skipping admission.
/// Returns 404 if it was recreated with another UID.
pub async fn delete_without_admission(
    storage: &Storage,
    resource: &Resource,
    object: &CachedObject,
) -> Result<(), Status> {
    let now = Timestamp::now();
    let change = |current: Value| {
        if meta::uid(&current) != object.uid() {
            return Err(Status::not_found(resource.key.group, resource.key.plural, object.name()));
        }
        plan::plan_delete(resource, current, &Options::default(), now)
    };
    storage.update_with(resource, object.namespace(), object.name(), change).await.map(drop)
}

/// Concurrent deletions per collection, which can share a disk sync.
const CONCURRENT_DELETIONS: usize = 16;

/// Handles `deletecollection`, with one transaction per object. Objects that are already deleted
/// are ignored.
pub async fn handle_delete_collection(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let options = Options::from_call(call)?;
    let page = server.storage.list(resource, &read::list_options(resource, &call.info)?).await?;
    let names: Vec<(String, String)> = page
        .objects
        .iter()
        .map(|object| (object.namespace().to_owned(), object.name().to_owned()))
        .collect();
    let options = &options;
    let deletions = futures::stream::iter(names).map(async |(namespace, name)| {
        let mut request = admission_request(call, resource, &namespace, &name, options)?;
        request.is_delete_collection = true;
        match delete_object(server, Some(&request), resource, &namespace, &name, options).await {
            Err(status) if status.code != 404 => Err(status),
            _ => Ok(()),
        }
    });
    let mut deletions = std::pin::pin!(deletions.buffer_unordered(CONCURRENT_DELETIONS));
    while let Some(deleted) = deletions.next().await {
        deleted?;
    }
    encode::list(resource, &page, &accepted, encode::include_object(&call.info)?)
}

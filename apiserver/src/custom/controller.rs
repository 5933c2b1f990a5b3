//! The CRD lifecycle controller: accepts names, establishes the CRD, and deletes its objects before
//! the CRD itself.
//!
//! Every server runs it; repeating another server's change is a no-op. In: the cached CRDs,
//! resynced whenever they or the objects of a terminating CRD change. Out: conditions and
//! deletions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::{
    custom::{
        crd::{CLEANUP_FINALIZER, Names, has_condition},
        names::{UsedNames, reconcile},
    },
    object::{meta, set_condition, text},
    registry::{self, Resource},
    resources::CUSTOM_RESOURCE_DEFINITIONS,
    status::Status,
};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::deletion::delete_objects;
use crate::{
    cache::Snapshot,
    handlers::{managed_fields, write::WriteTarget},
    service::Handle,
    storage::{KeyClaims, Mutation},
};

/// Delay before a failed or blocked sync is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Field manager of this controller's writes, as in Kubernetes.
const FIELD_MANAGER: &str = "kube-apiserver";

/// Reconciles CRDs until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let Some(resource) = registry::find_by_key(&CUSTOM_RESOURCE_DEFINITIONS) else { return };
    let Some(cache) = handle.server().storage.caches.get(resource) else { return };
    let mut updates = handle.server().storage.caches.changes_of(&[CUSTOM_RESOURCE_DEFINITIONS]);
    let mut summaries = CrdSummaries::default();
    let mut synced_version = None;
    let mut needs_retry = false;
    loop {
        let version = cache.version();
        if needs_retry || synced_version != Some(version) {
            synced_version = Some(version);
            let crds = summaries.update(&cache.snapshot());
            needs_retry = !sync(&handle, resource, &crds, &mut summaries).await;
        }
        if cancel
            .run_until_cancelled(updates.changed_or_retry(needs_retry.then_some(RETRY_DELAY)))
            .await
            .is_none()
        {
            return;
        }
        if needs_retry {
            // Each deleted object creates a revision; coalesce them into one sync.
            tokio::time::sleep(RETRY_DELAY / 10).await;
        }
    }
}

/// A summary of each CRD, kept between syncs to avoid decoding: a cluster may have a thousand CRDs
/// of a megabyte each.
#[derive(Default)]
struct CrdSummaries(BTreeMap<String, CrdSummary>);

struct CrdSummary {
    revision: i64,
    uid: String,
    group: String,
    /// `status.acceptedNames`.
    accepted_names: Names,
    has_all_names: bool,
    /// Whether this revision is fully reconciled.
    is_reconciled: bool,
}

impl CrdSummaries {
    /// Updates the summaries and returns the CRDs to sync. A CRD needs a sync if it changed, is not
    /// fully reconciled, or has a name conflict that a change in its group may have resolved.
    fn update(&mut self, snapshot: &Snapshot) -> Vec<Value> {
        let names: BTreeSet<&str> = snapshot.values().map(|object| object.name()).collect();
        let mut changed_groups = BTreeSet::new();
        self.0.retain(|name, summary| {
            let exists = names.contains(name.as_str());
            if !exists {
                changed_groups.insert(summary.group.clone());
            }
            exists
        });
        for object in snapshot.values() {
            if self.0.get(object.name()).is_none_or(|summary| summary.revision != object.revision) {
                let summary = CrdSummary::new(&object.encoded.value(), object.revision);
                changed_groups.insert(summary.group.clone());
                self.0.insert(object.name().to_owned(), summary);
            }
        }
        let needs_sync = |summary: &CrdSummary| {
            !summary.is_reconciled
                || !summary.has_all_names && changed_groups.contains(&summary.group)
        };
        let pending =
            snapshot.values().filter(|object| self.0.get(object.name()).is_some_and(needs_sync));
        pending.map(|object| object.encoded.value()).collect()
    }

    /// Marks a CRD as reconciled and records its accepted names, so that the next CRD cannot claim
    /// them.
    fn mark_reconciled(&mut self, crd: &Value, accepted: Names) -> bool {
        if let Some(summary) = self.0.get_mut(meta::name(crd)) {
            summary.accepted_names = accepted;
            summary.is_reconciled = true;
        }
        true
    }

    /// The names accepted for the other CRDs in the same group.
    fn used_names(&self, crd: &Value) -> UsedNames {
        let mut used_names = UsedNames::default();
        for other in self
            .0
            .values()
            .filter(|other| crd["spec"]["group"] == *other.group && other.uid != meta::uid(crd))
        {
            used_names.add(&other.accepted_names);
        }
        used_names
    }
}

impl CrdSummary {
    fn new(crd: &Value, revision: i64) -> Self {
        Self {
            revision,
            uid: meta::uid(crd).to_owned(),
            group: text(crd, "/spec/group").to_owned(),
            accepted_names: Names::parse(&crd["status"]["acceptedNames"]),
            has_all_names: has_condition(crd, "NamesAccepted"),
            is_reconciled: false,
        }
    }
}

/// Syncs each CRD once. Returns whether all are fully reconciled.
async fn sync(
    handle: &Handle,
    resource: &'static Resource,
    crds: &[Value],
    summaries: &mut CrdSummaries,
) -> bool {
    let mut all_reconciled = true;
    // Sync terminating CRDs last, so that they do not delay new ones.
    let (terminating, active): (Vec<&Value>, Vec<&Value>) =
        crds.iter().partition(|crd| meta::is_deleting(crd));
    for crd in active.into_iter().chain(terminating) {
        let result = if meta::is_deleting(crd) {
            finalize(handle, resource, crd).await
        } else {
            let accepted = accept_names(handle, resource, crd, &summaries.used_names(crd)).await;
            accepted.map(|names| summaries.mark_reconciled(crd, names))
        };
        match result {
            Ok(is_reconciled) => all_reconciled &= is_reconciled,
            Err(status) if status.code == 404 => {}
            Err(status) => {
                tracing::debug!(
                    crd = meta::name(crd),
                    %status,
                    "cannot sync the CRD; retrying",
                );
                all_reconciled = false;
            }
        }
    }
    all_reconciled
}

/// Accepts a CRD's non-conflicting names and returns its resulting `acceptedNames`.
async fn accept_names(
    handle: &Handle,
    resource: &'static Resource,
    crd: &Value,
    used_names: &UsedNames,
) -> Result<Names, Status> {
    let now = Timestamp::now();
    let next = reconcile(crd, used_names, now);
    let names = Names::parse(&next["status"]["acceptedNames"]);
    if next == *crd {
        return Ok(names);
    }
    let change = |current: &Value| {
        Some(if meta::is_deleting(current) {
            current.clone()
        } else {
            reconcile(current, used_names, now)
        })
    };
    update_status(handle, resource, crd, now, change).await.map(|()| names)
}

/// Updates a CRD's status as [`FIELD_MANAGER`]. Deletes the CRD if `change` returns `None`.
async fn update_status(
    handle: &Handle,
    resource: &'static Resource,
    crd: &Value,
    now: Timestamp,
    change: impl Fn(&Value) -> Option<Value>,
) -> Result<(), Status> {
    let change = |current: Value| {
        // The change does not apply to a CRD that was recreated under the same name.
        if meta::uid(&current) != meta::uid(crd) {
            return Err(Status::not_found(
                resource.key.group,
                resource.key.plural,
                meta::name(crd),
            ));
        }
        let Some(mut next) = change(&current) else {
            return Ok(Mutation::Remove(current, KeyClaims::default()));
        };
        managed_fields::record_update(
            resource,
            WriteTarget::Status,
            &current,
            &mut next,
            FIELD_MANAGER,
            now,
        );
        Ok(Mutation::Store(next, KeyClaims::default()))
    };
    handle.server().storage.update_with(resource, "", meta::name(crd), change).await.map(drop)
}

/// Deletes a terminating CRD's objects, then removes its cleanup finalizer. Returns whether cleanup
/// is complete.
pub(super) async fn finalize(
    handle: &Handle,
    resource: &'static Resource,
    crd: &Value,
) -> Result<bool, Status> {
    if !meta::finalizers(crd).any(|name| name == CLEANUP_FINALIZER) {
        return Ok(true);
    }
    let deleted = delete_objects(&handle.server().storage, resource, crd).await;
    let now = Timestamp::now();
    let is_done = matches!(deleted, Ok(true));
    let (status, reason, message) = match &deleted {
        Ok(true) => ("False", "InstanceDeletionCompleted", "removed all instances".to_owned()),
        Ok(false) => (
            "True",
            "InstanceDeletionInProgress",
            "CustomResource deletion is in progress".to_owned(),
        ),
        Err(error) => (
            "True",
            "InstanceDeletionFailed",
            format!("could not issue all deletes: {}", error.message),
        ),
    };
    let change = |current: &Value| {
        let mut next = current.clone();
        if !meta::is_deleting(current) {
            return Some(next);
        }
        if is_done {
            let finalizers: Vec<Value> = meta::finalizers(current)
                .filter(|name| *name != CLEANUP_FINALIZER)
                .map(Value::from)
                .collect();
            if finalizers.is_empty() {
                return None;
            }
            meta::set(&mut next, "finalizers", finalizers);
        }
        set_condition(&mut next, "Terminating", status, reason, &message, now);
        Some(next)
    };
    update_status(handle, resource, crd, now, change).await?;
    deleted
}

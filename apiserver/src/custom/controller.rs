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
        definition::{CLEANUP_FINALIZER, Names, has_condition},
        names::{Taken, reconcile},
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
    handlers::{ownership, write::Part},
    service::Handle,
    storage::{Guard, Outcome},
};

/// Delay before a failed or blocked sync is retried.
const RETRY: Duration = Duration::from_millis(500);
/// Field manager of this controller's writes, as in Kubernetes.
const MANAGER: &str = "kube-apiserver";

/// Reconciles CRDs until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let Some(resource) = registry::of(&CUSTOM_RESOURCE_DEFINITIONS) else { return };
    let Some(cache) = handle.server().storage.caches.of(resource) else { return };
    let mut updates = handle.server().storage.caches.changes_of(&[CUSTOM_RESOURCE_DEFINITIONS]);
    let mut overview = Overview::default();
    let mut seen = None;
    let mut unfinished = false;
    loop {
        let changes = cache.version();
        if unfinished || seen != Some(changes) {
            seen = Some(changes);
            let definitions = overview.update(&cache.snapshot());
            unfinished = !sync(&handle, resource, &definitions, &mut overview).await;
        }
        if cancel
            .run_until_cancelled(updates.changed_or_retry(unfinished.then_some(RETRY)))
            .await
            .is_none()
        {
            return;
        }
        if unfinished {
            // Each deleted object creates a revision; coalesce them into one sync.
            tokio::time::sleep(RETRY / 10).await;
        }
    }
}

/// A summary of each CRD, kept between syncs to avoid decoding: a cluster may have a thousand CRDs
/// of a megabyte each.
#[derive(Default)]
struct Overview(BTreeMap<String, CrdSummary>);

struct CrdSummary {
    revision: i64,
    uid: String,
    group: String,
    /// `status.acceptedNames`.
    accepted: Names,
    has_all_names: bool,
    /// Whether this revision is fully reconciled.
    is_settled: bool,
}

impl Overview {
    /// Updates the summaries and returns the CRDs to sync. A CRD needs a sync if it changed, is not
    /// fully reconciled, or has a name conflict that a change in its group may have resolved.
    fn update(&mut self, now: &Snapshot) -> Vec<Value> {
        let names: BTreeSet<&str> = now.values().map(|object| object.name()).collect();
        let mut changed_groups = BTreeSet::new();
        self.0.retain(|name, known| {
            let is_there = names.contains(name.as_str());
            if !is_there {
                changed_groups.insert(known.group.clone());
            }
            is_there
        });
        for object in now.values() {
            if self.0.get(object.name()).is_none_or(|known| known.revision != object.revision) {
                let known = CrdSummary::of(&object.encoded.value(), object.revision);
                changed_groups.insert(known.group.clone());
                self.0.insert(object.name().to_owned(), known);
            }
        }
        let waits = |known: &CrdSummary| {
            !known.is_settled || !known.has_all_names && changed_groups.contains(&known.group)
        };
        let waiting = now.values().filter(|object| self.0.get(object.name()).is_some_and(waits));
        waiting.map(|object| object.encoded.value()).collect()
    }

    /// Marks a CRD as reconciled and records its accepted names, so that the next CRD cannot claim
    /// them.
    fn settle(&mut self, definition: &Value, accepted: Names) -> bool {
        if let Some(known) = self.0.get_mut(meta::name(definition)) {
            known.accepted = accepted;
            known.is_settled = true;
        }
        true
    }

    /// The names accepted for the other CRDs in the same group.
    fn taken(&self, definition: &Value) -> Taken {
        let mut taken = Taken::default();
        for other in self.0.values().filter(|other| {
            definition["spec"]["group"] == *other.group && other.uid != meta::uid(definition)
        }) {
            taken.add(&other.accepted);
        }
        taken
    }
}

impl CrdSummary {
    fn of(definition: &Value, revision: i64) -> Self {
        Self {
            revision,
            uid: meta::uid(definition).to_owned(),
            group: text(definition, "/spec/group").to_owned(),
            accepted: Names::parse(&definition["status"]["acceptedNames"]),
            has_all_names: has_condition(definition, "NamesAccepted"),
            is_settled: false,
        }
    }
}

/// Syncs each CRD once. Returns whether all are fully reconciled.
async fn sync(
    handle: &Handle,
    resource: &'static Resource,
    definitions: &[Value],
    overview: &mut Overview,
) -> bool {
    let mut done = true;
    // Sync terminating CRDs last, so that they do not delay new ones.
    let (going, coming): (Vec<&Value>, Vec<&Value>) =
        definitions.iter().partition(|definition| meta::is_deleting(definition));
    for definition in coming.into_iter().chain(going) {
        let worked = if meta::is_deleting(definition) {
            finish(handle, resource, definition).await
        } else {
            let accepted = accept(handle, resource, definition, &overview.taken(definition)).await;
            accepted.map(|names| overview.settle(definition, names))
        };
        match worked {
            Ok(finished) => done &= finished,
            Err(status) if status.code == 404 => {}
            Err(status) => {
                tracing::debug!(
                    crd = meta::name(definition),
                    %status,
                    "cannot sync the CRD; retrying",
                );
                done = false;
            }
        }
    }
    done
}

/// Accepts a CRD's non-conflicting names and returns its resulting `acceptedNames`.
async fn accept(
    handle: &Handle,
    resource: &'static Resource,
    definition: &Value,
    taken: &Taken,
) -> Result<Names, Status> {
    let now = Timestamp::now();
    let next = reconcile(definition, taken, now);
    let names = Names::parse(&next["status"]["acceptedNames"]);
    if next == *definition {
        return Ok(names);
    }
    let change = |current: &Value| {
        Some(if meta::is_deleting(current) {
            current.clone()
        } else {
            reconcile(current, taken, now)
        })
    };
    write(handle, resource, definition, now, change).await.map(|()| names)
}

/// Updates a CRD's status as [`MANAGER`]. Deletes the CRD if `change` returns `None`.
async fn write(
    handle: &Handle,
    resource: &'static Resource,
    definition: &Value,
    now: Timestamp,
    change: impl Fn(&Value) -> Option<Value>,
) -> Result<(), Status> {
    let change = |current: Value| {
        // The change does not apply to a CRD that was recreated under the same name.
        if meta::uid(&current) != meta::uid(definition) {
            return Err(Status::not_found(
                resource.key.group,
                resource.key.plural,
                meta::name(definition),
            ));
        }
        let Some(mut next) = change(&current) else {
            return Ok(Outcome::Remove(current, Guard::default()));
        };
        ownership::updated(resource, Part::Status, &current, &mut next, MANAGER, now);
        Ok(Outcome::Store(next, Guard::default()))
    };
    handle.server().storage.change(resource, "", meta::name(definition), change).await.map(drop)
}

/// Deletes a terminating CRD's objects, then removes its cleanup finalizer. Returns whether cleanup
/// is complete.
pub(super) async fn finish(
    handle: &Handle,
    resource: &'static Resource,
    definition: &Value,
) -> Result<bool, Status> {
    if !meta::finalizers(definition).any(|name| name == CLEANUP_FINALIZER) {
        return Ok(true);
    }
    let deleted = delete_objects(&handle.server().storage, resource, definition).await;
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
            let kept: Vec<Value> = meta::finalizers(current)
                .filter(|name| *name != CLEANUP_FINALIZER)
                .map(Value::from)
                .collect();
            if kept.is_empty() {
                return None;
            }
            meta::set(&mut next, "finalizers", kept);
        }
        set_condition(&mut next, "Terminating", status, reason, &message, now);
        Some(next)
    };
    write(handle, resource, definition, now, change).await?;
    deleted
}

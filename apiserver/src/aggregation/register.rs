//! Auto-registers an APIService for each local group version, because clients list APIServices to
//! find the available APIs.
//!
//! APIServices of built-in groups are reconciled once, at startup. APIServices of custom resources
//! are created and deleted with their CRDs. The spec of an APIService that another client created
//! or took over is left unchanged.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request};
use jiff::Timestamp;
use kontiki_api::{
    object::{condition, meta, set_condition},
    registry::{self, Resource, priority},
    resources::{API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS},
    status::Status,
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::check::Availability;
use crate::{
    auth::UserInfo,
    service::Handle,
    storage::{KeyClaims, Mutation, Storage},
};

/// Label that marks an APIService as automatically managed.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Delay before retrying failed actions.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of concurrent writes.
const CONCURRENT_WRITES: usize = 32;

/// Whether an APIService is reconciled once at startup or continuously.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncMode {
    OnStart,
    Always,
}

impl SyncMode {
    fn label(self) -> &'static str {
        match self {
            Self::OnStart => "onstart",
            Self::Always => "true",
        }
    }
}

/// A change to one APIService.
#[derive(Clone, Debug, PartialEq)]
enum Action {
    Create(Value),
    /// Replaces the spec of the named APIService.
    UpdateSpec(String, Value),
    /// Deletes the APIService with this name and UID.
    Delete(String, String),
    /// Marks a local APIService as available.
    MarkAvailable(String),
}

/// The desired APIServices, by name.
fn desired_services(custom: &[&'static Resource]) -> BTreeMap<String, (SyncMode, Value)> {
    let service = |(group, version): (&str, &str), mode: SyncMode| {
        let name = format!("{version}.{group}");
        let (group_priority, version_priority) = priority::served_priority(group, version);
        let mut spec = json!({
            "version": version,
            "groupPriorityMinimum": group_priority,
            "versionPriority": version_priority,
        });
        if !group.is_empty() {
            spec["group"] = json!(group);
        }
        let metadata = json!({ "name": name, "labels": { AUTOMANAGED_LABEL: mode.label() } });
        let object = json!({
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": metadata,
            "spec": spec,
        });
        (name, (mode, object))
    };
    let custom = registry::distinct_group_versions(custom)
        .into_iter()
        .map(|group_version| service(group_version, SyncMode::Always));
    // `apiregistration.k8s.io` has no APIService of its own.
    let built_in =
        registry::group_versions().into_iter().filter(|(group, _)| *group != API_SERVICES.group);
    custom.chain(built_in.map(|group_version| service(group_version, SyncMode::OnStart))).collect()
}

/// Computes the actions that reconcile `existing` with `desired_services`. Pure; `at_start` is true
/// until the first pass succeeds.
fn plan(
    existing: &BTreeMap<String, Value>,
    desired_services: &BTreeMap<String, (SyncMode, Value)>,
    at_start: bool,
) -> Vec<Action> {
    let mut actions = Vec::new();
    for (name, (mode, object)) in desired_services {
        if !existing.contains_key(name) && (at_start || *mode == SyncMode::Always) {
            actions.push(Action::Create(object.clone()));
        }
    }
    for (name, object) in existing.iter().filter(|(_, object)| !meta::is_deleting(object)) {
        let is_local = !object["spec"]["service"].is_object();
        let is_marked_available = condition(object, "Available")
            .is_some_and(|available| available["reason"] == Availability::local().reason);
        let is_managed = match object["metadata"]["labels"][AUTOMANAGED_LABEL].as_str() {
            Some("true") => true,
            Some("onstart") => at_start,
            _ => false,
        };
        match desired_services.get(name) {
            None if is_managed => {
                actions.push(Action::Delete(name.clone(), meta::uid(object).to_owned()));
            }
            Some((_, desired)) if is_managed && desired["spec"] != object["spec"] => {
                actions.push(Action::UpdateSpec(name.clone(), desired["spec"].clone()));
            }
            _ if is_local && !is_marked_available => {
                actions.push(Action::MarkAvailable(name.clone()));
            }
            _ => {}
        }
    }
    actions
}

/// Reconciles APIServices until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let storage = &handle.server().storage;
    let Some(cache) =
        registry::find_by_key(&API_SERVICES).and_then(|resource| storage.caches.get(resource))
    else {
        return;
    };
    let mut updates = storage.caches.changes_of(&[API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS]);
    let mut at_start = true;
    let mut synced_version = None;
    let mut needs_retry = false;
    loop {
        // Wait for the initial list; until then, every object would appear missing.
        let is_synced = storage.caches.current_revision() > 0;
        let table = storage.caches.custom.table();
        let version = (cache.version(), table.cache_version);
        if is_synced && (needs_retry || synced_version != Some(version)) {
            synced_version = Some(version);
            let object = |object: &std::sync::Arc<crate::cache::CachedObject>| {
                (object.name().to_owned(), object.encoded.value())
            };
            let existing: BTreeMap<_, _> = cache.snapshot().values().map(object).collect();
            let actions = plan(&existing, &desired_services(&table.resources), at_start);
            let results = futures::stream::iter(actions)
                .map(|action| apply(&handle, action))
                .buffer_unordered(CONCURRENT_WRITES);
            // Attempt every action, even if some fail.
            needs_retry = !results.fold(true, async |all_done, done| all_done & done).await;
            at_start &= needs_retry;
        }
        if cancel
            .run_until_cancelled(updates.changed_or_retry(needs_retry.then_some(RETRY_DELAY)))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Applies an action and returns false if it needs a retry. Losing a race to another server counts
/// as success.
async fn apply(handle: &Handle, action: Action) -> bool {
    let storage = &handle.server().storage;
    let (method, name, body) = match action {
        Action::Create(object) => (Method::POST, String::new(), object.to_string()),
        Action::Delete(name, uid) => {
            (Method::DELETE, name, json!({ "preconditions": { "uid": uid } }).to_string())
        }
        Action::UpdateSpec(name, spec) => {
            let change = |object: &mut Value| object["spec"] = spec.clone();
            return is_done(write(storage, &name, change).await);
        }
        Action::MarkAvailable(name) => {
            return is_done(set_availability(storage, &name, None, &Availability::local()).await);
        }
    };
    let request = Request::builder()
        .method(method)
        .uri(API_SERVICES.path("", &name))
        .header("content-type", "application/json");
    let Ok(request) = request.body(Bytes::from(body)) else { return true };
    matches!(
        handle.call(UserInfo::apiserver(), request).await.status().as_u16(),
        200 | 201 | 404 | 409
    )
}

/// Whether a write succeeded or its object is gone.
fn is_done(written: Result<(), Status>) -> bool {
    written.err().is_none_or(|status| status.code == 404)
}

/// Sets an APIService's `Available` condition, unless it is unchanged or the spec differs from the
/// probed spec, `probed_spec`.
pub(super) async fn set_availability(
    storage: &Storage,
    name: &str,
    probed_spec: Option<&Value>,
    availability: &Availability,
) -> Result<(), Status> {
    let now = Timestamp::now();
    let status = if availability.is_available { "True" } else { "False" };
    let change = |object: &mut Value| {
        if probed_spec.is_none_or(|spec| *spec == object["spec"]) {
            set_condition(
                object,
                "Available",
                status,
                availability.reason,
                &availability.message,
                now,
            );
        }
    };
    write(storage, name, change).await
}

async fn write(storage: &Storage, name: &str, change: impl Fn(&mut Value)) -> Result<(), Status> {
    let Some(resource) = registry::find_by_key(&API_SERVICES) else { return Ok(()) };
    let changed = |mut object: Value| {
        change(&mut object);
        Ok(Mutation::Store(object, KeyClaims::default()))
    };
    storage.update_with(resource, "", name, changed).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn mark_available(mut object: Value) -> Value {
        let local = Availability::local();
        set_condition(
            &mut object,
            "Available",
            "True",
            local.reason,
            &local.message,
            Timestamp::UNIX_EPOCH,
        );
        object
    }

    #[test]
    fn built_in_api_services_are_reconciled_only_at_startup() {
        let desired_services = desired_services(&[]);
        assert_eq!(
            desired_services["v1."].1["spec"],
            json!({ "version": "v1", "groupPriorityMinimum": 18_000, "versionPriority": 1 })
        );
        assert_eq!(
            desired_services["v2.autoscaling"].1["metadata"]["labels"][AUTOMANAGED_LABEL],
            "onstart"
        );
        assert!(!desired_services.contains_key("v1.apiregistration.k8s.io"));
        assert_eq!(plan(&BTreeMap::new(), &desired_services, true).len(), desired_services.len());
        assert!(
            plan(&BTreeMap::new(), &desired_services, false).is_empty(),
            "an APIService deleted after startup is not recreated"
        );
        let mut existing: BTreeMap<_, _> = desired_services
            .iter()
            .map(|(name, (_, object))| (name.clone(), mark_available(object.clone())))
            .collect();
        assert!(plan(&existing, &desired_services, true).is_empty());
        existing.get_mut("v1.apps").unwrap()["spec"]["versionPriority"] = json!(1);
        assert_eq!(
            plan(&existing, &desired_services, true),
            [Action::UpdateSpec("v1.apps".into(), desired_services["v1.apps"].1["spec"].clone())]
        );
        assert!(plan(&existing, &desired_services, false).is_empty());
    }

    #[test]
    fn api_service_of_deleted_crd_is_removed_and_unmanaged_ones_are_kept() {
        let api_service = |name: &str, label: &str, service: Value| {
            let metadata =
                json!({ "name": name, "uid": "u", "labels": { AUTOMANAGED_LABEL: label } });
            (
                name.to_owned(),
                json!({ "metadata": metadata, "spec": { "version": "v1", "service": service } }),
            )
        };
        let remote = json!({ "namespace": "n", "name": "s" });
        let existing = BTreeMap::from([
            api_service("v1.example.com", "true", Value::Null),
            api_service("v1.others.example", "", Value::Null),
            api_service("v1.remote.example", "", remote),
        ]);
        let desired_services = BTreeMap::new();
        let actions = [
            Action::Delete("v1.example.com".into(), "u".into()),
            Action::MarkAvailable("v1.others.example".into()),
        ];
        assert_eq!(plan(&existing, &desired_services, false), actions);
    }
}

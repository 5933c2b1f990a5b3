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

use super::check::Verdict;
use crate::{
    auth::UserInfo,
    service::Handle,
    storage::{KeyClaims, Mutation, Storage},
};

/// Label that marks an APIService as automatically managed.
const LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Delay before retrying failed actions.
const RETRY: Duration = Duration::from_millis(500);
/// Maximum number of concurrent writes.
const AT_ONCE: usize = 32;

/// Whether an APIService is reconciled once at startup or continuously.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncMode {
    AtStart,
    Always,
}

impl SyncMode {
    fn label(self) -> &'static str {
        match self {
            Self::AtStart => "onstart",
            Self::Always => "true",
        }
    }
}

/// A change to one APIService.
#[derive(Clone, Debug, PartialEq)]
enum Action {
    Create(Value),
    /// Replaces the spec of the named APIService.
    Respecify(String, Value),
    /// Deletes the APIService with this name and UID.
    Delete(String, String),
    /// Marks a local APIService as available.
    Affirm(String),
}

/// The desired APIServices, by name.
fn wanted(custom: &[&'static Resource]) -> BTreeMap<String, (SyncMode, Value)> {
    let service = |(group, version): (&str, &str), kept: SyncMode| {
        let name = format!("{version}.{group}");
        let (group_priority, version_priority) = priority::of_served(group, version);
        let mut spec = json!({
            "version": version,
            "groupPriorityMinimum": group_priority,
            "versionPriority": version_priority,
        });
        if !group.is_empty() {
            spec["group"] = json!(group);
        }
        let metadata = json!({ "name": name, "labels": { LABEL: kept.label() } });
        let object = json!({
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": metadata,
            "spec": spec,
        });
        (name, (kept, object))
    };
    let custom =
        registry::group_versions_of(custom).into_iter().map(|path| service(path, SyncMode::Always));
    // `apiregistration.k8s.io` has no APIService of its own.
    let own =
        registry::group_versions().into_iter().filter(|(group, _)| *group != API_SERVICES.group);
    custom.chain(own.map(|path| service(path, SyncMode::AtStart))).collect()
}

/// Computes the actions that reconcile `found` with `wanted`. Pure; `at_start` is true until the
/// first pass succeeds.
fn plan(
    found: &BTreeMap<String, Value>,
    wanted: &BTreeMap<String, (SyncMode, Value)>,
    at_start: bool,
) -> Vec<Action> {
    let mut actions = Vec::new();
    for (name, (kept, object)) in wanted {
        if !found.contains_key(name) && (at_start || *kept == SyncMode::Always) {
            actions.push(Action::Create(object.clone()));
        }
    }
    for (name, object) in found.iter().filter(|(_, object)| !meta::is_deleting(object)) {
        let is_local = !object["spec"]["service"].is_object();
        let is_affirmed = condition(object, "Available")
            .is_some_and(|found| found["reason"] == Verdict::local().reason);
        let kept = match object["metadata"]["labels"][LABEL].as_str() {
            Some("true") => true,
            Some("onstart") => at_start,
            _ => false,
        };
        match wanted.get(name) {
            None if kept => {
                actions.push(Action::Delete(name.clone(), meta::uid(object).to_owned()))
            }
            Some((_, desired)) if kept && desired["spec"] != object["spec"] => {
                actions.push(Action::Respecify(name.clone(), desired["spec"].clone()));
            }
            _ if is_local && !is_affirmed => actions.push(Action::Affirm(name.clone())),
            _ => {}
        }
    }
    actions
}

/// Reconciles APIServices until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let storage = &handle.server().storage;
    let Some(cache) = registry::of(&API_SERVICES).and_then(|resource| storage.caches.of(resource))
    else {
        return;
    };
    let mut updates = storage.caches.changes_of(&[API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS]);
    let mut at_start = true;
    let mut seen = None;
    let mut unfinished = false;
    loop {
        // Wait for the initial list; until then, every object would appear missing.
        let is_filled = storage.caches.current_revision() > 0;
        let table = storage.caches.custom.table();
        let changes = (cache.version(), table.cache_version);
        if is_filled && (unfinished || seen != Some(changes)) {
            seen = Some(changes);
            let object = |object: &std::sync::Arc<crate::cache::CachedObject>| {
                (object.name().to_owned(), object.encoded.value())
            };
            let found: BTreeMap<_, _> = cache.snapshot().values().map(object).collect();
            let actions = plan(&found, &wanted(&table.resources), at_start);
            let acts = futures::stream::iter(actions)
                .map(|action| act(&handle, action))
                .buffer_unordered(AT_ONCE);
            // Attempt every action, even if some fail.
            unfinished = !acts.fold(true, async |all, done| all & done).await;
            at_start &= unfinished;
        }
        if cancel
            .run_until_cancelled(updates.changed_or_retry(unfinished.then_some(RETRY)))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Applies an action and returns false if it needs a retry. Losing a race to another server counts
/// as success.
async fn act(handle: &Handle, action: Action) -> bool {
    let storage = &handle.server().storage;
    let (method, name, body) = match action {
        Action::Create(object) => (Method::POST, String::new(), object.to_string()),
        Action::Delete(name, uid) => {
            (Method::DELETE, name, json!({ "preconditions": { "uid": uid } }).to_string())
        }
        Action::Respecify(name, spec) => {
            let change = |object: &mut Value| object["spec"] = spec.clone();
            return settled(write(storage, &name, change).await);
        }
        Action::Affirm(name) => {
            return settled(set_availability(storage, &name, None, &Verdict::local()).await);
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
fn settled(written: Result<(), Status>) -> bool {
    written.err().is_none_or(|status| status.code == 404)
}

/// Sets an APIService's `Available` condition, unless it is unchanged or the spec differs from the
/// probed spec, `probed`.
pub(super) async fn set_availability(
    storage: &Storage,
    name: &str,
    probed: Option<&Value>,
    verdict: &Verdict,
) -> Result<(), Status> {
    let now = Timestamp::now();
    let status = if verdict.is_available { "True" } else { "False" };
    let change = |object: &mut Value| {
        if probed.is_none_or(|spec| *spec == object["spec"]) {
            set_condition(object, "Available", status, verdict.reason, &verdict.message, now);
        }
    };
    write(storage, name, change).await
}

async fn write(storage: &Storage, name: &str, change: impl Fn(&mut Value)) -> Result<(), Status> {
    let Some(resource) = registry::of(&API_SERVICES) else { return Ok(()) };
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

    fn affirmed(mut object: Value) -> Value {
        let local = Verdict::local();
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
        let wanted = wanted(&[]);
        assert_eq!(
            wanted["v1."].1["spec"],
            json!({ "version": "v1", "groupPriorityMinimum": 18_000, "versionPriority": 1 })
        );
        assert_eq!(wanted["v2.autoscaling"].1["metadata"]["labels"][LABEL], "onstart");
        assert!(!wanted.contains_key("v1.apiregistration.k8s.io"));
        assert_eq!(plan(&BTreeMap::new(), &wanted, true).len(), wanted.len());
        assert!(
            plan(&BTreeMap::new(), &wanted, false).is_empty(),
            "an APIService deleted after startup is not recreated"
        );
        let mut found: BTreeMap<_, _> = wanted
            .iter()
            .map(|(name, (_, object))| (name.clone(), affirmed(object.clone())))
            .collect();
        assert!(plan(&found, &wanted, true).is_empty());
        found.get_mut("v1.apps").unwrap()["spec"]["versionPriority"] = json!(1);
        assert_eq!(
            plan(&found, &wanted, true),
            [Action::Respecify("v1.apps".into(), wanted["v1.apps"].1["spec"].clone())]
        );
        assert!(plan(&found, &wanted, false).is_empty());
    }

    #[test]
    fn api_service_of_deleted_crd_is_removed_and_unmanaged_ones_are_kept() {
        let of = |name: &str, label: &str, service: Value| {
            let metadata = json!({ "name": name, "uid": "u", "labels": { LABEL: label } });
            (
                name.to_owned(),
                json!({ "metadata": metadata, "spec": { "version": "v1", "service": service } }),
            )
        };
        let remote = json!({ "namespace": "n", "name": "s" });
        let found = BTreeMap::from([
            of("v1.example.com", "true", Value::Null),
            of("v1.others.example", "", Value::Null),
            of("v1.remote.example", "", remote),
        ]);
        let wanted = BTreeMap::new();
        let actions = [
            Action::Delete("v1.example.com".into(), "u".into()),
            Action::Affirm("v1.others.example".into()),
        ];
        assert_eq!(plan(&found, &wanted, false), actions);
    }
}

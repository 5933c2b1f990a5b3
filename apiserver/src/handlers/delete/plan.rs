//! Decides whether a delete removes the object or marks it for deletion, from its finalizers and
//! grace period. Pure.

use jiff::{SignedDuration, Timestamp};
use kontiki_api::{
    custom::crd::CLEANUP_FINALIZER,
    object::{Pointer, meta, set_condition},
    registry::Resource,
    resources::{CUSTOM_RESOURCE_DEFINITIONS, EVENTS, EVENTS_V1, JOBS, NAMESPACES},
    status::Status,
};
use serde_json::{Value, json};

use super::options::{Options, Propagation};
use crate::{
    admission::namespace,
    handlers::hooks::on_remove,
    storage::{KeyClaims, Mutation},
};

/// Finalizers that pass the propagation policy to the garbage collector.
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
const ORPHAN_FINALIZER: &str = "orphan";
/// Kinds that orphan their dependents by default, for backward compatibility.
const ORPHAN_BY_DEFAULT_KINDS: [(&str, &str); 2] =
    [("", "ReplicationController"), ("batch", "Job")];

/// Removes the object, or stores it as terminating if a finalizer or grace period is pending.
pub(super) fn plan_delete(
    resource: &Resource,
    old: Value,
    options: &Options,
    now: Timestamp,
) -> Result<Mutation, Status> {
    check_preconditions(resource, &old, options)?;
    let current_grace = meta::get(&old, "deletionGracePeriodSeconds").and_then(Value::as_i64);
    let current_grace =
        current_grace.filter(|current_grace| *current_grace > 0 && meta::is_deleting(&old));
    // During a graceful deletion, another delete can only shorten the grace period.
    if current_grace.is_some_and(|current_grace| {
        options.grace_period_seconds.is_none_or(|seconds| seconds >= current_grace)
    }) {
        return Ok(Mutation::Store(old, KeyClaims::default()));
    }
    let mut object = old;
    set_propagation(resource, &mut object, options);
    if resource.key == CUSTOM_RESOURCE_DEFINITIONS && !meta::is_deleting(&object) {
        let mut finalizers: Vec<Value> = meta::finalizers(&object).map(Value::from).collect();
        if !finalizers.iter().any(|name| name == CLEANUP_FINALIZER) {
            finalizers.push(CLEANUP_FINALIZER.into());
            meta::set(&mut object, "finalizers", finalizers);
        }
        let message =
            "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
        set_condition(&mut object, "Terminating", "True", "InstanceDeletionPending", message, now);
    }
    if resource.key == NAMESPACES {
        object["status"]["phase"] = json!("Terminating");
    }
    let grace = resource.strategy.grace_period_seconds(&object, options.grace_period_seconds);
    let (grace_seconds, deadline) = match (current_grace, grace.unwrap_or(0)) {
        (Some(current_grace), _) => {
            shortened_grace(&object, current_grace, options.grace_period_seconds.unwrap_or(0), now)
        }
        (None, seconds) => {
            (seconds, now.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(now))
        }
    };
    let is_first_delete = !meta::is_deleting(&object);
    let has_finalizers = is_non_empty(meta::get(&object, "finalizers"));
    // A Namespace's first delete only marks it. It then waits for `spec.finalizers`.
    let namespace_must_wait = resource.key == NAMESPACES
        && (is_first_delete || is_non_empty(object.at("/spec/finalizers")));

    let remove_now = grace_seconds == 0 && !has_finalizers && !namespace_must_wait;
    // Kinds with graceful deletion get a `deletionTimestamp` even when they are removed
    // immediately.
    if (is_first_delete || current_grace.is_some()) && (!remove_now || grace.is_some()) {
        mark_deleted(resource, &mut object, grace_seconds, deadline);
    }
    if remove_now {
        let key_claims = on_remove(resource, &object);
        return Ok(Mutation::Remove(object, key_claims));
    }
    let key_claims = if is_first_delete && resource.key == NAMESPACES {
        namespace::start_termination(&object)
    } else {
        KeyClaims::default()
    };
    Ok(Mutation::Store(object, key_claims))
}

fn is_non_empty(list: Option<&Value>) -> bool {
    list.and_then(Value::as_array).is_some_and(|list| !list.is_empty())
}

/// Sets the deletion timestamp and grace period. Starting a deletion increments the generation.
fn mark_deleted(resource: &Resource, object: &mut Value, seconds: i64, deadline: Timestamp) {
    // Kubernetes has separate delete logic for these two kinds, which sets neither the grace period
    // nor the generation.
    let uses_generic_delete = ![NAMESPACES, CUSTOM_RESOURCE_DEFINITIONS].contains(&resource.key);
    if uses_generic_delete && resource.strategy.has_generation() && !meta::is_deleting(object) {
        let generation = meta::generation(object) + 1;
        meta::set(object, "generation", generation);
    }
    meta::set(object, "deletionTimestamp", meta::time(deadline));
    if uses_generic_delete {
        meta::set(object, "deletionGracePeriodSeconds", seconds);
    }
}

/// Returns the shortened grace period and its deadline, both measured from the first delete
/// request.
fn shortened_grace(
    object: &Value,
    current_grace: i64,
    seconds: i64,
    now: Timestamp,
) -> (i64, Timestamp) {
    let end = object["metadata"]["deletionTimestamp"]
        .as_str()
        .and_then(|end| end.parse::<Timestamp>().ok());
    let end = end.and_then(|end| {
        end.checked_sub(SignedDuration::from_secs(current_grace.saturating_sub(seconds))).ok()
    });
    match end.filter(|end| *end >= now) {
        Some(end) => (seconds, end),
        // The new deadline has passed. Keep one second if a nonzero period was requested, so that
        // the deletion stays graceful.
        None => (seconds.min(1), now),
    }
}

fn check_preconditions(
    resource: &Resource,
    object: &Value,
    options: &Options,
) -> Result<(), Status> {
    // Kubernetes puts the kind instead of the resource name in this error.
    let conflict = |message: &str| {
        Err(Status::conflict(resource.key.group, resource.key.kind, meta::name(object), message))
    };
    if let Some(expected) = options.uid.as_deref().filter(|expected| *expected != meta::uid(object))
    {
        return conflict(&format!(
            "the UID in the precondition ({expected}) does not match the UID in record ({}). The \
             object might have been deleted and then recreated",
            meta::uid(object)
        ));
    }
    let version = meta::resource_version(object);
    if let Some(expected) =
        options.resource_version.as_deref().filter(|expected| *expected != version)
    {
        return conflict(&format!(
            "the ResourceVersion in the precondition ({expected}) does not match the \
             ResourceVersion in record ({version}). The object might have been modified"
        ));
    }
    Ok(())
}

/// Warns that deleting a Job without a propagation policy orphans its pods.
pub(super) fn warning(resource: &Resource, options: &Options) -> Option<&'static str> {
    let should_warn = resource.key == JOBS
        && options.orphan_dependents.is_none()
        && options.propagation.is_none();
    should_warn.then_some(
        "child pods are preserved by default when jobs are deleted; set \
         propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress \
         this warning",
    )
}

/// Adds or removes the `orphan` and `foregroundDeletion` finalizers according to the propagation
/// policy.
fn set_propagation(resource: &Resource, object: &mut Value, options: &Options) {
    // The garbage collector ignores Events and would never remove these finalizers.
    let has_dependents = ![EVENTS, EVENTS_V1].contains(&resource.key);
    let current: Vec<String> = meta::finalizers(object).map(str::to_owned).collect();
    let has = |name: &str| current.iter().any(|finalizer| finalizer == name);
    let orphan = match (options.orphan_dependents, options.propagation) {
        (Some(orphan), _) => orphan,
        (None, Some(policy)) => policy == Propagation::Orphan,
        (None, None) if has(FOREGROUND_FINALIZER) => false,
        (None, None) => {
            has(ORPHAN_FINALIZER)
                || ORPHAN_BY_DEFAULT_KINDS.contains(&(resource.key.group, resource.key.kind))
        }
    };
    let foreground = match (options.orphan_dependents, options.propagation) {
        (Some(_), _) => false,
        (None, Some(policy)) => policy == Propagation::Foreground,
        (None, None) => has(FOREGROUND_FINALIZER),
    };
    let mut desired: Vec<String> = current
        .iter()
        .filter(|name| *name != FOREGROUND_FINALIZER && *name != ORPHAN_FINALIZER)
        .cloned()
        .collect();
    desired.extend((orphan && has_dependents).then(|| ORPHAN_FINALIZER.to_owned()));
    desired.extend((foreground && has_dependents).then(|| FOREGROUND_FINALIZER.to_owned()));
    if desired.is_empty() {
        meta::remove(object, "finalizers");
    } else if desired != current {
        meta::set(object, "finalizers", desired);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use kontiki_api::registry;

    fn outcome(plural: &str, group: &str, object: Value, options: &Options) -> Mutation {
        plan_delete(
            registry::find(group, "v1", plural).unwrap(),
            object,
            options,
            Timestamp::UNIX_EPOCH,
        )
        .unwrap()
    }

    #[test]
    fn scheduled_pod_gets_grace_period_and_unscheduled_pod_is_removed() {
        let running = json!({
            "metadata": {"name": "a"},
            "spec": {"nodeName": "n", "terminationGracePeriodSeconds": 7},
        });
        let Mutation::Store(object, _) = outcome("pods", "", running.clone(), &Options::default())
        else {
            panic!()
        };
        assert_eq!(object["metadata"]["deletionTimestamp"], "1970-01-01T00:00:07Z");
        assert_eq!(object["metadata"]["deletionGracePeriodSeconds"], 7);
        let force = Options { grace_period_seconds: Some(0), ..Options::default() };
        let unscheduled = json!({"metadata": {"generation": 1}, "spec": {}});
        for (pod, options) in [(running, &force), (unscheduled, &Options::default())] {
            let Mutation::Remove(removed, _) = outcome("pods", "", pod, options) else { panic!() };
            let metadata = &removed["metadata"];
            let end = (&metadata["deletionTimestamp"], &metadata["deletionGracePeriodSeconds"]);
            assert_eq!(
                end,
                (&json!("1970-01-01T00:00:00Z"), &json!(0)),
                "an immediately removed pod has a deletion timestamp and a zero grace period"
            );
        }
    }

    #[test]
    fn grace_period_can_only_be_shortened() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let meta =
            json!({"deletionTimestamp": "2026-01-01T00:01:30Z", "deletionGracePeriodSeconds": 60});
        let pod =
            json!({"metadata": meta, "spec": {"nodeName": "n"}, "status": {"phase": "Succeeded"}});
        let pods = registry::find("", "v1", "pods").unwrap();
        for (requested, seconds, end) in
            [(None, 60, "30"), (Some(90), 60, "30"), (Some(45), 45, "15"), (Some(20), 1, "00")]
        {
            let options = Options { grace_period_seconds: requested, ..Options::default() };
            let Mutation::Store(object, _) = plan_delete(pods, pod.clone(), &options, now).unwrap()
            else {
                panic!("{requested:?}")
            };
            let expected = json!({
                "deletionTimestamp": format!("2026-01-01T00:01:{end}Z"),
                "deletionGracePeriodSeconds": seconds,
            });
            assert_eq!(object["metadata"], expected, "{requested:?}");
        }
        let force = Options { grace_period_seconds: Some(0), ..Options::default() };
        assert!(matches!(plan_delete(pods, pod, &force, now).unwrap(), Mutation::Remove(..)));
    }

    #[test]
    fn foreground_delete_adds_finalizer_and_namespace_delete_sets_terminating() {
        let foreground =
            Options { propagation: Some(Propagation::Foreground), ..Options::default() };
        let Mutation::Store(object, _) =
            outcome("deployments", "apps", json!({"metadata": {}}), &foreground)
        else {
            panic!()
        };
        assert_eq!(object["metadata"]["finalizers"], json!(["foregroundDeletion"]));
        let namespace = json!({"metadata": {}, "spec": {"finalizers": ["kubernetes"]}});
        let Mutation::Store(object, _) = outcome("namespaces", "", namespace, &Options::default())
        else {
            panic!()
        };
        assert_eq!(object["status"]["phase"], "Terminating");
        assert_eq!(object["metadata"], json!({"deletionTimestamp": "1970-01-01T00:00:00Z"}));
    }

    #[test]
    fn propagation_finalizers_follow_policy_and_kind_default() {
        let finalizers = |plural: &str, group: &str, options: &Options, before: Value| match outcome(
            plural,
            group,
            json!({"metadata": {"finalizers": before}}),
            options,
        ) {
            Mutation::Store(object, _) => object["metadata"]["finalizers"].clone(),
            _ => Value::Null,
        };
        let policy = |propagation| Options { propagation: Some(propagation), ..Options::default() };
        let deprecated = |orphan| Options { orphan_dependents: Some(orphan), ..Options::default() };
        for (plural, group, options, before, expected) in [
            ("jobs", "batch", Options::default(), json!([]), json!(["orphan"])),
            ("jobs", "batch", policy(Propagation::Background), json!([]), Value::Null),
            ("replicasets", "apps", Options::default(), json!([]), Value::Null),
            (
                "replicasets",
                "apps",
                policy(Propagation::Orphan),
                json!(["x/y"]),
                json!(["x/y", "orphan"]),
            ),
            (
                "replicasets",
                "apps",
                Options::default(),
                json!(["foregroundDeletion"]),
                json!(["foregroundDeletion"]),
            ),
            (
                "replicasets",
                "apps",
                policy(Propagation::Background),
                json!(["foregroundDeletion"]),
                Value::Null,
            ),
            ("replicasets", "apps", deprecated(true), json!([]), json!(["orphan"])),
            ("jobs", "batch", deprecated(false), json!([]), Value::Null),
            ("events", "", policy(Propagation::Foreground), json!([]), Value::Null),
        ] {
            assert_eq!(
                finalizers(plural, group, &options, before.clone()),
                expected,
                "{plural} {options:?} {before}"
            );
        }
    }

    #[test]
    fn deleting_job_without_policy_warns_about_orphaned_pods() {
        let warning_of = |plural, group, options: Options| {
            warning(registry::find(group, "v1", plural).unwrap(), &options).is_some()
        };
        assert!(
            warning_of("jobs", "batch", Options::default())
                && !warning_of("deployments", "apps", Options::default())
        );
        assert!(!warning_of(
            "jobs",
            "batch",
            Options { propagation: Some(Propagation::Orphan), ..Options::default() }
        ));
    }

    #[test]
    fn uid_precondition_mismatch_returns_409() {
        let options = Options { uid: Some("b".into()), ..Options::default() };
        let resource = registry::find("", "v1", "configmaps").unwrap();
        let rejected = plan_delete(
            resource,
            json!({"metadata": {"name": "x", "uid": "a"}}),
            &options,
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(rejected.err().unwrap().code, 409);
    }
}

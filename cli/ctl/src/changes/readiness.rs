//! Decides from a workload's status whether its rollout is complete, in progress or failed.
//! Performs no I/O.

use kontiki_api::object::{condition, field, meta, text};
use serde_json::Value;

use crate::{discovery::ResourceType, object::items};

/// The annotation with the revision of a Deployment or of its ReplicaSet.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
const ROLLBACK_ON_FAILURE: &str = "kontiki.io/rollback-on-failure";
const ROLLED_BACK: &str = "RolledBack";

/// The state of a workload, with a description.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    /// The rollout is complete, or nothing is expected to happen.
    Ready(String),
    /// The rollout is in progress.
    Pending(String),
    /// The rollout does not complete without another change.
    Failed(String),
}

/// Whether `apply --wait` waits for objects of a resource.
pub fn is_workload(resource: &ResourceType) -> bool {
    matches!(
        (resource.group.as_str(), resource.kind.as_str()),
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
            | ("batch", "Job")
            | ("", "Pod" | "ReplicationController")
    )
}

/// The integer at a dotted path; 0 if it is absent.
pub fn count(object: &Value, path: &str) -> i64 {
    field(object, path).as_i64().unwrap_or(0)
}

/// Whether the controller has observed the current generation.
pub fn is_observed(object: &Value) -> bool {
    count(object, "status.observedGeneration") >= meta::generation(object)
}

/// The condition of a type, if its status is True.
pub fn true_condition<'a>(object: &'a Value, type_: &str) -> Option<&'a Value> {
    condition(object, type_).filter(|condition| condition["status"] == "True")
}

/// The revision of a Deployment or ReplicaSet.
pub fn revision(object: &Value) -> Option<i64> {
    meta::annotation(object, REVISION)?.parse().ok()
}

/// Whether a Deployment has made no progress for `progressDeadlineSeconds`.
pub fn exceeded_deadline(deployment: &Value) -> bool {
    condition(deployment, "Progressing")
        .is_some_and(|condition| condition["reason"] == "ProgressDeadlineExceeded")
}

/// The controller's message, if the current revision of a Deployment is the result of an automatic
/// rollback.
pub fn rollback_message(deployment: &Value) -> Option<&str> {
    let message = text(true_condition(deployment, ROLLED_BACK)?, "/message");
    // The condition stays until the rollout of a later edit is complete.
    let failed: i64 =
        message.strip_prefix("Rolled back from revision ")?.split(' ').next()?.parse().ok()?;
    (revision(deployment)? <= failed.saturating_add(1)).then_some(message)
}

/// Keeps only the statuses of containers whose image the apply changed, so that [`state`] can wait
/// for them to be replaced.
pub fn keep_replaced_containers(applied: &mut Value, before: Option<&Value>) {
    let containers = items(&applied["spec"]["containers"])
        .iter()
        .zip(before.map_or(&[][..], |pod| items(&pod["spec"]["containers"])));
    let replaced: Vec<Value> = containers
        .filter(|(new, old)| new["image"] != old["image"])
        .map(|(new, _)| new["name"].clone())
        .collect();
    if let Some(Value::Array(statuses)) = applied.pointer_mut("/status/containerStatuses") {
        statuses.retain(|status| replaced.contains(&status["name"]));
    }
}

/// Whether a Pod's status still describes a container from before the apply.
fn runs_replaced_container(applied: &Value, live: &Value) -> bool {
    let [replaced, current] = [applied, live].map(|pod| items(&pod["status"]["containerStatuses"]));
    let is_current =
        |old: &Value| current.iter().any(|status| status["containerID"] == old["containerID"]);
    live["status"]["phase"] == "Running" && replaced.iter().any(is_current)
}

/// The state of the rollout that the write of `applied` started. `live` is the object at a later
/// time.
pub fn state(applied: &Value, live: Option<&Value>) -> State {
    let Some(live) = live.filter(|live| meta::uid(live) == meta::uid(applied)) else {
        // A Job with a TTL may finish and disappear before the watch starts.
        let has_ttl = !field(applied, "spec.ttlSecondsAfterFinished").is_null();
        return State::Failed(
            if has_ttl { "deleted by its TTL before its result was read" } else { "deleted" }
                .to_owned(),
        );
    };
    match text(live, "/kind") {
        _ if meta::generation(live) < meta::generation(applied) => {
            State::Pending("waiting for the controller".to_owned())
        }
        "Job" => job_state(live),
        _ if meta::is_deleting(live) => State::Failed("being deleted".to_owned()),
        "Pod" if runs_replaced_container(applied, live) => {
            State::Pending("waiting for the new image".to_owned())
        }
        "Pod" => pod_state(live),
        _ if !is_observed(live) => State::Pending("waiting for the controller".to_owned()),
        "Deployment" => deployment_state(applied, live),
        "StatefulSet" => stateful_set_state(live),
        "DaemonSet" => daemon_set_state(live),
        _ => state_from_replicas(
            count(live, "spec.replicas"),
            None,
            count(live, "status.availableReplicas"),
            0,
        ),
    }
}

/// Derives the state from replica counts. `updated` is the (actual, required) number of pods with
/// the current template.
fn state_from_replicas(
    desired: i64,
    updated: Option<(i64, i64)>,
    available: i64,
    old: i64,
) -> State {
    let summary = format!("{available}/{desired} available");
    match updated {
        Some((updated, required)) if updated < required => {
            State::Pending(format!("{summary}, {updated}/{required} updated"))
        }
        _ if old > 0 => State::Pending(format!("{summary}, {old} old")),
        _ if available < desired => State::Pending(summary),
        _ => State::Ready(summary),
    }
}

fn deployment_state(applied: &Value, live: &Value) -> State {
    let is_replaced = field(applied, "spec.template") != field(live, "spec.template");
    if is_replaced && meta::annotation(live, ROLLBACK_ON_FAILURE) == Some("true") {
        return State::Failed(
            rollback_message(live).unwrap_or("the applied pod template was replaced").to_owned(),
        );
    }
    if field(live, "spec.paused") == true {
        return State::Ready("paused".to_owned());
    }
    // With automatic rollback, an exceeded deadline fails the wait just before the controller
    // restores the template. A deadline exceeded before the apply is ignored, because the apply may
    // have fixed the cause.
    if exceeded_deadline(live)
        && condition(live, "Progressing") != condition(applied, "Progressing")
    {
        return State::Failed("exceeded its progress deadline".to_owned());
    }
    let desired = count(live, "spec.replicas");
    let updated = count(live, "status.updatedReplicas");
    state_from_replicas(
        desired,
        Some((updated, desired)),
        count(live, "status.availableReplicas"),
        count(live, "status.replicas") - updated,
    )
}

fn updates_on_delete(workload: &Value) -> bool {
    field(workload, "spec.updateStrategy.type") == "OnDelete"
}

fn stateful_set_state(set: &Value) -> State {
    let desired = count(set, "spec.replicas");
    let required = desired - count(set, "spec.updateStrategy.rollingUpdate.partition");
    let updated =
        (!updates_on_delete(set)).then(|| (count(set, "status.updatedReplicas"), required));
    state_from_replicas(
        desired,
        updated,
        count(set, "status.availableReplicas"),
        count(set, "status.replicas") - desired,
    )
}

fn daemon_set_state(set: &Value) -> State {
    let desired = count(set, "status.desiredNumberScheduled");
    let updated =
        (!updates_on_delete(set)).then(|| (count(set, "status.updatedNumberScheduled"), desired));
    state_from_replicas(desired, updated, count(set, "status.numberAvailable"), 0)
}

fn job_state(job: &Value) -> State {
    if let Some(failed) = true_condition(job, "Failed") {
        return State::Failed(format!("{}: {}", text(failed, "/reason"), text(failed, "/message")));
    }
    match (true_condition(job, "Complete"), field(job, "spec.suspend") == true) {
        (Some(_), _) => State::Ready("complete".to_owned()),
        (None, true) => State::Ready("suspended".to_owned()),
        (None, false) => {
            let completions = field(job, "spec.completions").as_i64().unwrap_or(1);
            State::Pending(format!("{}/{completions} succeeded", count(job, "status.succeeded")))
        }
    }
}

fn pod_state(pod: &Value) -> State {
    match text(pod, "/status/phase") {
        "Succeeded" => State::Ready("completed".to_owned()),
        "Failed" => State::Failed("phase Failed".to_owned()),
        _ if true_condition(pod, "Ready").is_some() => State::Ready("running".to_owned()),
        "Running" => State::Pending("running, not ready".to_owned()),
        _ => State::Pending("pending".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(kind: &str, spec: Value, mut status: Value) -> Value {
        status["observedGeneration"] = 2.into();
        json!({
            "kind": kind,
            "metadata": {"uid": "u", "generation": 2},
            "spec": spec,
            "status": status,
        })
    }

    #[test]
    fn rollout_state_is_derived_from_each_kinds_status() {
        let pending = |text: &str| State::Pending(text.to_owned());
        let ready = |text: &str| State::Ready(text.to_owned());
        let two = || json!({"replicas": 2});
        let counts = |total, updated, available| {
            json!({
                "replicas": total,
                "updatedReplicas": updated,
                "availableReplicas": available,
            })
        };
        let partitioned =
            json!({"replicas": 2, "updateStrategy": {"rollingUpdate": {"partition": 1}}});
        let failed = json!({
            "conditions": [{"type": "Failed", "status": "True", "reason": "R", "message": "m"}],
        });
        for (kind, spec, status, expected) in [
            ("Deployment", two(), counts(3, 1, 2), pending("2/2 available, 1/2 updated")),
            ("Deployment", two(), counts(3, 2, 2), pending("2/2 available, 1 old")),
            ("Deployment", two(), counts(2, 2, 2), ready("2/2 available")),
            ("Deployment", json!({"replicas": 2, "paused": true}), json!({}), ready("paused")),
            ("StatefulSet", two(), counts(2, 1, 2), pending("2/2 available, 1/2 updated")),
            ("StatefulSet", partitioned, counts(2, 1, 2), ready("2/2 available")),
            (
                "DaemonSet",
                json!({}),
                json!({"desiredNumberScheduled": 1, "updatedNumberScheduled": 1}),
                pending("0/1 available"),
            ),
            ("Job", json!({"completions": 3}), json!({"succeeded": 1}), pending("1/3 succeeded")),
            ("Job", json!({}), failed, State::Failed("R: m".to_owned())),
            ("Pod", json!({}), json!({"phase": "Running"}), pending("running, not ready")),
        ] {
            let object = workload(kind, spec, status);
            assert_eq!(state(&object, Some(&object)), expected, "{object}");
        }
        let mut unobserved = workload("Deployment", two(), counts(2, 2, 2));
        unobserved["metadata"]["generation"] = 3.into();
        assert_eq!(state(&unobserved, Some(&unobserved)), pending("waiting for the controller"));
        assert_eq!(state(&unobserved, None), State::Failed("deleted".to_owned()));
    }

    #[test]
    fn a_rollback_fails_only_the_rollout_that_it_undid() {
        let message = "Rolled back from revision 2 to revision 1: crash";
        let status =
            json!({"conditions": [{"type": ROLLED_BACK, "status": "True", "message": message}]});
        let mut live = workload("Deployment", json!({"replicas": 0, "template": "good"}), status);
        live["metadata"]["annotations"] = json!({ROLLBACK_ON_FAILURE: "true", REVISION: "3"});
        let applied = workload("Deployment", json!({"template": "bad"}), json!({}));
        assert_eq!(state(&applied, Some(&live)), State::Failed(message.to_owned()));
        assert!(matches!(state(&live, Some(&live)), State::Ready(_)));
        live["metadata"]["annotations"][REVISION] = "4".into();
        assert_eq!(rollback_message(&live), None);
    }

    #[test]
    fn status_from_before_the_apply_is_ignored() {
        let exceeded = |time: &str| {
            let condition = json!({
                "type": "Progressing",
                "reason": "ProgressDeadlineExceeded",
                "lastUpdateTime": time,
            });
            workload("Deployment", json!({"replicas": 1}), json!({"conditions": [condition]}))
        };
        assert!(matches!(state(&exceeded("1"), Some(&exceeded("1"))), State::Pending(_)));
        assert!(matches!(state(&exceeded("1"), Some(&exceeded("2"))), State::Failed(_)));

        let pod = |image: &str, id: &str| {
            let ready = json!({"type": "Ready", "status": "True"});
            let container = json!({"name": "c", "containerID": id});
            let status = json!({
                "phase": "Running",
                "conditions": [ready],
                "containerStatuses": [container],
            });
            workload("Pod", json!({"containers": [{"name": "c", "image": image}]}), status)
        };
        for (image, id, is_ready) in [("old", "1", true), ("new", "1", false), ("new", "2", true)] {
            let mut applied = pod(image, "1");
            keep_replaced_containers(&mut applied, Some(&pod("old", "1")));
            assert_eq!(
                matches!(state(&applied, Some(&pod(image, id))), State::Ready(_)),
                is_ready,
                "{image} {id}"
            );
        }
    }
}

//! Sends a pod's latest status to the API server without blocking its worker.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki_api::resources::PODS;
use kontiki_backoff::Exponential;
use kontiki_client::{Client, Patch};
use rand::Rng;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{Pods, status::owned_condition_types};
use crate::lasting_failures;

/// The backoff after an error.
const BACKOFF: Exponential = Exponential::new(Duration::from_millis(50), Duration::from_secs(10));

/// The pod whose status is reported.
#[derive(Clone)]
pub struct Target {
    pub client: Client,
    pub namespace: String,
    pub name: String,
    /// The pod's UID, which prevents updates to a different pod with the same name.
    pub uid: String,
    /// Used to map a static pod's UID to the UID of its mirror pod.
    pub pods: Pods,
    /// Set when the status in the API differs from the one last sent.
    pub force_resend: Arc<AtomicBool>,
}

/// Whether `object` contains everything in `status`. Additional fields belong to other writers and
/// are ignored.
pub fn contains_status(object: &Value, status: &Value) -> bool {
    match (object, status) {
        (_, Value::Null) => true,
        (Value::Object(object), Value::Object(status)) => {
            status.iter().all(|(name, value)| match object.get(name) {
                Some(Value::Array(actual)) if name == "conditions" => has_conditions(actual, value),
                Some(actual_value) => contains_status(actual_value, value),
                None => {
                    value.is_null() || matches!(value, Value::Object(fields) if fields.is_empty())
                }
            })
        }
        (Value::Array(object), Value::Array(status)) => {
            object.len() == status.len()
                && object
                    .iter()
                    .zip(status)
                    .all(|(actual_value, value)| contains_status(actual_value, value))
        }
        _ => object == status,
    }
}

/// Whether the kubelet's conditions in `actual` match those in `reported`, ignoring order and other
/// writers' conditions.
fn has_conditions(actual: &[Value], reported: &Value) -> bool {
    let reported = reported.as_array().map(Vec::as_slice).unwrap_or_default();
    let find = |list: &[Value], kind: &Value| {
        list.iter().find(|condition| condition["type"] == *kind).cloned()
    };
    let is_stale = |condition: &Value| {
        owned_condition_types(false).any(|kind| condition["type"] == kind)
            && !reported.iter().any(|reported| reported["type"] == condition["type"])
    };
    let is_present = |reported: &Value| {
        find(actual, &reported["type"]).is_some_and(|present| contains_status(&present, reported))
    };
    reported.iter().all(is_present) && !actual.iter().any(is_stale)
}

/// Builds the strategic merge patch for a status. It preserves conditions that other clients write
/// concurrently.
fn patch(uid: &str, is_static: bool, mut status: Value) -> Value {
    if let Some(conditions) = status.get_mut("conditions").and_then(Value::as_array_mut) {
        let order: Vec<Value> =
            conditions.iter().map(|condition| json!({ "type": condition["type"] })).collect();
        for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
            // Clear these explicitly, or the merge would keep stale values.
            for field in ["reason", "message"] {
                condition.entry(field).or_insert(Value::Null);
            }
        }
        let removed = owned_condition_types(is_static)
            .filter(|kind| !order.iter().any(|reported| reported["type"] == **kind));
        conditions.extend(removed.map(|kind| json!({ "type": kind, "$patch": "delete" })));
        status["$setElementOrder/conditions"] = Value::Array(order);
    }
    // The merge key is the address, so a merge would keep old addresses.
    for addresses in ["hostIPs", "podIPs"] {
        if let Some(list) = status.get_mut(addresses).and_then(Value::as_array_mut) {
            list.push(json!({ "$patch": "replace" }));
        }
    }
    json!({ "metadata": { "uid": uid }, "status": status })
}

/// Sends each new status until the sender is dropped. `sent` tracks the last status handled.
pub async fn run(target: Target, mut statuses: watch::Receiver<Value>, sent: watch::Sender<Value>) {
    let mut backoff = BACKOFF.start();
    loop {
        let status = statuses.borrow_and_update().clone();
        let force_resend = target.force_resend.swap(false, Ordering::AcqRel);
        if !status.is_null() && (force_resend || *sent.borrow() != status) {
            let Some(uid) = target.pods.api_uid(&target.namespace, &target.name, &target.uid)
            else {
                // A static pod without a mirror pod. Creating the mirror pod triggers another
                // report.
                sent.send_replace(status);
                if statuses.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let patch = Patch::Strategic(patch(&uid, uid != target.uid, status.clone()));
            match target
                .client
                .patch::<()>(PODS, &target.namespace, &target.name, Some("status"), patch)
                .await
            {
                Ok(_) => {
                    sent.send_replace(status);
                    backoff.reset();
                }
                // The pod was deleted or replaced, so there is nothing to update.
                Err(error)
                    if error.is_not_found() || error.is_conflict() || error.is_replaced() =>
                {
                    sent.send_replace(status);
                }
                Err(error) => {
                    // An API server that is unreachable or busy is not this node's failure.
                    if error
                        .status()
                        .is_some_and(|status| matches!(status.code, 400 | 403 | 422 | 500))
                    {
                        let pod = format!("{}/{}", target.namespace, target.name);
                        lasting_failures::POD_STATUS.fail(&pod, &error);
                    }
                    tracing::warn!(
                        pod = target.name,
                        %error,
                        "cannot report a pod's status; retrying",
                    );
                    let jitter = rand::rng().random_range(0.75..1.25);
                    tokio::time::sleep(backoff.next_delay().mul_f64(jitter)).await;

                    continue;
                }
            }
        }
        if statuses.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn external_status_changes_are_detected() {
        let sent = json!({
            "phase": "Running",
            "conditions": [{"type": "Ready", "lastProbeTime": null}],
            "lastState": {},
        });
        let api_status =
            json!({"phase": "Running", "conditions": [{"type": "Ready"}], "qosClass": "Burstable"});
        assert!(contains_status(&api_status, &sent));
        assert!(!contains_status(
            &json!({"phase": "Failed", "conditions": [{"type": "Ready"}]}),
            &sent
        ));
        assert!(!contains_status(&json!({"phase": "Running", "conditions": []}), &sent));
        assert!(!contains_status(&json!({"conditions": [{"type": "Ready"}]}), &sent));
        let with = |kind: &str| {
            json!({
                "phase": "Running",
                "conditions": [{"type": kind}, {"type": "Ready"}],
            })
        };
        assert!(
            contains_status(&with("example.com/gate"), &sent)
                && !contains_status(&with("PodResizePending"), &sent)
        );
    }

    #[test]
    fn status_patch_preserves_other_writers_conditions() {
        let type_ = kontiki_api::registry::find_by_key(&PODS).unwrap().type_().unwrap();
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status});
        let conditions = [
            ("PodScheduled", "True"),
            ("example.com/gate", "True"),
            ("PodResizePending", "True"),
            ("DisruptionTarget", "True"),
        ];
        let mut conditions: Vec<Value> =
            conditions.iter().map(|(kind, status)| condition(kind, status)).collect();
        (conditions[0]["reason"], conditions[0]["message"]) =
            (json!("Unschedulable"), json!("no node"));
        let pod = json!({
            "metadata": {"uid": "u"},
            "status": {"conditions": conditions, "podIPs": [{"ip": "10.0.0.1"}]},
        });
        let reported = json!({
            "conditions": [condition("Ready", "False"), condition("PodScheduled", "True")],
            "podIPs": [{"ip": "10.0.0.2"}],
        });
        let patched = |is_static: bool| {
            let patch = patch("u", is_static, reported.clone());
            let patched = kontiki_api::patch::strategic_merge(pod.clone(), patch, type_).unwrap();
            let conditions = patched["status"]["conditions"].as_array().unwrap().clone();
            let mut kinds: Vec<String> =
                conditions.iter().map(|entry| entry["type"].as_str().unwrap().to_owned()).collect();
            kinds.sort_unstable();
            assert_eq!(patched["status"]["podIPs"], json!([{"ip": "10.0.0.2"}]));
            let scheduled =
                conditions.iter().find(|entry| entry["type"] == "PodScheduled").unwrap();
            assert!(
                scheduled["reason"].is_null() && scheduled["message"].is_null(),
                "the stale reason and message must be cleared: {scheduled}"
            );
            kinds
        };
        assert_eq!(
            patched(false),
            ["DisruptionTarget", "PodScheduled", "Ready", "example.com/gate"]
        );
        assert_eq!(patched(true), ["PodScheduled", "Ready", "example.com/gate"]);
    }
}

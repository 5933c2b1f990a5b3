//! Reports containers as not ready while their pod's worker is busy.
//!
//! A worker reports the status between its actions, and on a hung disk an action does not end.
//! Invariant: this module only withdraws readiness; the worker alone grants it.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{lost_containers::runtime_id, status::format_time, worker::Worker};
use crate::runtime::{Container, ContainerState};

/// How long a sync may take before readiness is checked beside it, and the interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const INIT_CONTAINERS: &str = "initContainerStatuses";
const CONTAINERS: &str = "containerStatuses";

impl Worker {
    /// Marks the containers that exit or fail their readiness probe. Runs beside one sync, and
    /// never returns.
    pub(super) async fn withdraw_unready_containers(
        self: Arc<Self>,
        uid: String,
        status: watch::Sender<Value>,
    ) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let mut ids = ready_container_ids(&status.borrow());
            if ids.is_empty() || self.handle.is_suspended() {
                continue;
            }
            let (_, containers) = self.options.runtime.pod_state(&uid).await.unwrap_or_default();
            ids.retain(|id| has_exited(&containers, id) || self.fails_readiness_probe(id));
            if !ids.is_empty() {
                status.send_modify(|status| mark_unready(status, &ids, Timestamp::now()));
                // The worker may have reported a newer state meanwhile, so it must report again.
                self.wake.notify_one();
            }
        }
    }
}

fn has_exited(containers: &[Container], id: &str) -> bool {
    containers
        .iter()
        .any(|container| container.id == id && container.state != ContainerState::Running)
}

fn container_id(container: &Value) -> Option<&str> {
    runtime_id(container["containerID"].as_str()?)
}

fn is_running(container: &Value) -> bool {
    container["state"]["running"].is_object()
}

/// The statuses that the pod's readiness depends on: running sidecars, and all app containers.
fn serving_containers(status: &Value) -> impl Iterator<Item = &Value> {
    let list = |name: &str| status[name].as_array().into_iter().flatten();
    list(INIT_CONTAINERS).filter(|container| is_running(container)).chain(list(CONTAINERS))
}

fn ready_container_ids(status: &Value) -> Vec<String> {
    serving_containers(status)
        .filter(|container| container["ready"] == true)
        .filter_map(|container| container_id(container).map(str::to_owned))
        .collect()
}

/// Marks these containers as not ready in a pod's status, and with them the pod.
fn mark_unready(status: &mut Value, ids: &[String], now: Timestamp) {
    for list in [INIT_CONTAINERS, CONTAINERS] {
        for container in status.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            if ids.iter().any(|id| container_id(container) == Some(id)) {
                container["ready"] = json!(false);
            }
        }
    }
    let unready: Vec<_> = serving_containers(status)
        .filter(|container| container["ready"] != true)
        .filter_map(|container| container["name"].as_str())
        .collect();
    if unready.is_empty() {
        return;
    }
    let message = format!("containers with unready status: [{}]", unready.join(" "));
    let conditions = status.get_mut("conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        let is_readiness = condition["type"] == "Ready" || condition["type"] == "ContainersReady";
        if is_readiness && condition["status"] == "True" {
            condition["status"] = json!("False");
            condition["reason"] = json!("ContainersNotReady");
            condition["message"] = json!(message);
            condition["lastTransitionTime"] = json!(format_time(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready_pod() -> Value {
        let container = |name: &str, state: &str| {
            let id = format!("kontiki://{name}-1");
            json!({ "name": name, "containerID": id, "ready": true, "state": { state: {} } })
        };
        let conditions = ["Initialized", "Ready", "ContainersReady"]
            .map(|kind| json!({ "type": kind, "status": "True" }));
        json!({
            INIT_CONTAINERS: [container("setup", "terminated"), container("sidecar", "running")],
            CONTAINERS: [container("app", "running")],
            "conditions": conditions,
        })
    }

    #[test]
    fn unready_sidecar_or_app_container_makes_the_pod_unready() {
        assert_eq!(ready_container_ids(&ready_pod()), ["sidecar-1", "app-1"]);
        for (name, other) in [("sidecar", "app-1"), ("app", "sidecar-1")] {
            let mut status = ready_pod();
            mark_unready(&mut status, &[format!("{name}-1")], Timestamp::UNIX_EPOCH);
            assert_eq!(ready_container_ids(&status), [other]);
            let conditions = &status["conditions"];
            assert_eq!(
                [0, 1, 2].map(|index| &conditions[index]["status"]),
                ["True", "False", "False"]
            );
            assert_eq!(
                conditions[1]["message"],
                format!("containers with unready status: [{name}]")
            );
        }
    }

    #[test]
    fn container_that_was_replaced_meanwhile_changes_nothing() {
        let mut status = ready_pod();
        mark_unready(&mut status, &["app-0".to_owned()], Timestamp::UNIX_EPOCH);
        assert_eq!(status, ready_pod());
    }
}

//! Publishes a pod's status after each sync, and records events for waiting containers.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kontiki_client::events::EventType;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;

use super::{
    enums::{Phase, WaitingReason},
    model::{self, Observed, Waiting, WorkerState},
    plan::{Action, Plan},
    pull,
    status::Input,
    worker::Worker,
};
use crate::runtime::ContainerState;

impl Worker {
    /// Records events for each container that enters restart or image pull backoff.
    pub(super) fn record_waiting_events(&self, pod: &Pod, plan: &Plan) {
        let mut reported = self.reported_waits.lock();
        reported.retain(|name, _| plan.waiting.contains_key(name));
        for (name, Waiting { reason, message }) in &plan.waiting {
            if reported.get(name) == Some(message) {
                continue;
            }
            reported.insert(name.clone(), message.clone());
            let Some(spec) = model::container(pod, name) else { continue };
            let spec = spec.as_ref();
            if *reason == WaitingReason::CrashLoopBackOff {
                let text = format!(
                    "Back-off restarting failed container {name} in pod {}",
                    model::describe(pod)
                );
                self.container_event(pod, spec, EventType::Warning, "BackOff", &text);
            } else if *reason == WaitingReason::ImagePullBackOff {
                self.container_event(
                    pod,
                    spec,
                    EventType::Normal,
                    "BackOff",
                    pull::without_pull_error(message),
                );
                self.container_event(
                    pod,
                    spec,
                    EventType::Warning,
                    "Failed",
                    "Error: ImagePullBackOff",
                );
            }
        }
    }

    /// Builds the status and passes it to the reporter if it changed.
    pub(super) fn report(
        &self,
        pod: &Pod,
        observed: &Observed,
        state: &WorkerState,
        plan: &Plan,
        status: &watch::Sender<Value>,
    ) {
        // Keep a reported terminal status: it cannot be recomputed once the containers are removed.
        let was_reported = model::is_deleted(pod)
            && status.borrow()["phase"].as_str().map(Phase::parse).is_some_and(Phase::is_terminal);
        if observed.sandboxes.is_empty() && (was_reported || model::is_terminal(pod)) {
            return;
        }
        let mut waiting_states = plan.waiting.clone();
        for action in &plan.actions {
            let Action::Start { container, .. } = action else { continue };
            // Keep the reported waiting reason until the next start attempt completes.
            let reported = reported_waiting_reason(&status.borrow(), container);
            waiting_states.extend(
                reported
                    .or_else(|| start_failure(observed, state, container))
                    .map(|waiting| (container.clone(), waiting)),
            );
        }
        for (name, failure) in
            state.failures.iter().filter(|(name, _)| !name.is_empty() && !model::is_deleted(pod))
        {
            let is_backing_off = failure.retry_at > Timestamp::now();
            if is_backing_off && failure.count <= 1 {
                // After a first failure, report the failure itself instead of the backoff.
                waiting_states.insert(name.clone(), Waiting::new(failure.reason, &failure.message));
            }
        }
        let now = Timestamp::now();
        let mut built = Input {
            pod,
            observed,
            state,
            waiting: &waiting_states,
            node_ips: &self.options.node_ips,
            runtime_name: &self.runtime_name(),
            has_recursive_read_only_mounts: self.has_recursive_read_only_mounts(),
            now,
        }
        .build();
        self.resource_managers.devices.add_health_to_status(model::uid(pod), &mut built);
        self.resource_managers.claims.add_health_to_status(pod, &mut built);
        status.send_if_modified(|before| {
            let changed = without_times(before) != without_times(&built);
            if changed {
                *before = built;
            }
            changed
        });
    }
}

/// The waiting reason and message of a container whose start or `postStart` hook failed.
fn start_failure(observed: &Observed, state: &WorkerState, container: &str) -> Option<Waiting> {
    let newest =
        observed.newest(container).filter(|newest| newest.state == ContainerState::Exited)?;
    if let Some(message) = state.failed_hooks.get(&newest.id) {
        return Some(Waiting::new(WaitingReason::PostStartHookError, message));
    }
    (newest.reason == "StartError")
        .then(|| Waiting::new(WaitingReason::RunContainerError, &newest.message))
}

/// A container's waiting reason and message in `status`. `None` for the initial reasons, which have
/// no message.
fn reported_waiting_reason(status: &Value, container: &str) -> Option<Waiting> {
    let lists =
        ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"].into_iter();
    let mut statuses = lists.filter_map(|list| status[list].as_array()).flatten();
    let waiting = &statuses.find(|status| status["name"] == container)?["state"]["waiting"];
    Waiting::deserialize(waiting).ok()
}

/// The status without `lastTransitionTime` fields, for comparison.
fn without_times(status: &Value) -> Value {
    let mut stripped = status.clone();
    for condition in stripped["conditions"].as_array_mut().into_iter().flatten() {
        if let Some(fields) = condition.as_object_mut() {
            fields.remove("lastTransitionTime");
        }
    }
    stripped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::ended;

    #[test]
    fn start_and_hook_failures_set_waiting_reason() {
        let mut newest = ended("a", 0, 1, 2);
        let mut state = WorkerState::default();
        let reason = |newest: &crate::runtime::Container, state: &WorkerState| {
            let observed = Observed { containers: vec![newest.clone()], ..Observed::default() };
            start_failure(&observed, state, "a").map(|waiting| waiting.reason)
        };
        assert_eq!(reason(&newest, &state), None, "an ordinary exit sets no waiting reason");
        state.failed_hooks.insert(newest.id.clone(), "no".to_owned());
        assert_eq!(reason(&newest, &state), Some(WaitingReason::PostStartHookError));
        newest.reason = "StartError".to_owned();
        assert_eq!(
            reason(&newest, &WorkerState::default()),
            Some(WaitingReason::RunContainerError)
        );
    }

    #[test]
    fn retried_container_keeps_reported_waiting_reason() {
        let reported = |waiting: Value| {
            let status =
                json!({"containerStatuses": [{"name": "a", "state": {"waiting": waiting}}]});
            reported_waiting_reason(&status, "a")
        };
        let reason = "CreateContainerConfigError";
        let message = "secret \"nope\" not found";
        assert_eq!(
            reported(json!({"reason": reason, "message": message})),
            Some(Waiting::new(WaitingReason::CreateContainerConfigError, message))
        );
        assert_eq!(
            reported(json!({"reason": "ContainerCreating"})),
            None,
            "the initial reason does not indicate a failed attempt"
        );
        assert_eq!(
            reported_waiting_reason(
                &json!({"containerStatuses": [{"name": "a", "state": {"running": {}}}]}),
                "a"
            ),
            None
        );
        assert_eq!(reported_waiting_reason(&Value::Null, "a"), None);
    }
}

//! Computes a pod's conditions. Pure.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#pod-conditions>

use k8s_openapi::api::core::v1::Container as ContainerSpec;
use serde_json::{Value, json};

use super::{Input, is_terminal, time};
use crate::{
    anonymous_volumes::IMAGE_VOLUMES_CONDITION,
    pods::{
        model::{self, is_sidecar},
        preemption, resize, restart,
    },
    runtime::{Container, ContainerState, SandboxState},
};

/// Condition types that the kubelet owns.
const CONDITIONS: [&str; 8] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "PodResizePending",
    "PodResizeInProgress",
    ALL_CONTAINERS_RESTARTING,
];

/// Set on pods that have a `RestartAllContainers` rule.
const ALL_CONTAINERS_RESTARTING: &str = "AllContainersRestarting";

/// Set on disrupted pods. The kubelet owns it only if the kubelet caused the disruption.
const DISRUPTION: &str = "DisruptionTarget";

/// Condition types that the kubelet overwrites, and removes when it does not report them. Includes
/// `DisruptionTarget` for static pods, which only the kubelet terminates.
pub fn owned(is_static: bool) -> impl Iterator<Item = &'static str> {
    CONDITIONS.into_iter().chain(is_static.then_some(DISRUPTION))
}

impl Input<'_> {
    fn condition(&self, kind: &str, wanted: Result<(), (&str, String)>) -> Value {
        let status = if wanted.is_ok() { "True" } else { "False" };
        let conditions = self
            .pod
            .status
            .as_ref()
            .and_then(|status| status.conditions.as_deref())
            .unwrap_or_default();
        let before = conditions
            .iter()
            .find(|condition| condition.type_ == kind && condition.status == status);
        let since =
            before.and_then(|before| before.last_transition_time.as_ref()).map(|time| time.0);
        let mut condition = json!({
            "type": kind,
            "status": status,
            "lastProbeTime": null,
            "lastTransitionTime": time(since.unwrap_or(self.now)),
        });
        if let Some(generation) = self.pod.metadata.generation {
            condition["observedGeneration"] = json!(generation);
        }
        if let Err((reason, message)) = wanted {
            condition["reason"] = json!(reason);
            if !message.is_empty() {
                condition["message"] = json!(message);
            }
        }
        condition
    }

    /// The kubelet's own conditions. Others are omitted because the cached copies may be stale.
    pub(super) fn conditions(&self, phase: &str) -> Vec<Value> {
        let names = |list: Vec<&ContainerSpec>| {
            let names: Vec<_> = list.iter().map(|spec| spec.name.as_str()).collect();
            format!("[{}]", names.join(" "))
        };
        let sidecars = model::init_containers(self.pod).iter().filter(|spec| is_sidecar(spec));
        let unready: Vec<_> = sidecars
            .chain(model::containers(self.pod))
            .filter(|spec| !self.is_ready(spec))
            .collect();
        let ready = match phase {
            "Succeeded" => Err(("PodCompleted", String::new())),
            "Failed" => Err(("PodFailed", String::new())),
            _ if self.memory.is_withdrawn => {
                Err(("NodeShutdown", "the node is shutting down".to_owned()))
            }
            _ if unready.is_empty() => Ok(()),
            _ => Err((
                "ContainersNotReady",
                format!("containers with unready status: {}", names(unready)),
            )),
        };
        let initialized = if phase == "Succeeded" {
            Err(("PodCompleted", String::new()))
        } else if self.is_initialized() {
            Ok(())
        } else {
            let left = model::init_containers(self.pod)
                .iter()
                .filter(|spec| !self.is_init_complete(spec))
                .collect();
            Err((
                "ContainersNotInitialized",
                format!("containers with incomplete status: {}", names(left)),
            ))
        };
        let mut conditions = vec![
            self.condition(
                "PodReadyToStartContainers",
                if self.is_ready_to_start_containers() { Ok(()) } else { Err(("", String::new())) },
            ),
            self.condition("Initialized", initialized.clone()),
            self.condition("Ready", self.gates(ready.clone())),
            self.condition("ContainersReady", ready),
            self.condition("PodScheduled", Ok(())),
        ];
        if restart::has_restart_all_rule(self.pod) {
            conditions.push(self.all_containers_restarting(phase));
        }
        if let Some(has_volumes) = self.memory.has_image_volumes {
            conditions.push(self.condition(
                IMAGE_VOLUMES_CONDITION,
                has_volumes.then_some(()).ok_or(("", String::new())),
            ));
        }
        // A completed pod is always initialized.
        if phase == "Succeeded" {
            conditions[1]["status"] = json!("True");
        }
        for condition in &mut conditions {
            if condition["reason"] == ""
                && let Some(fields) = condition.as_object_mut()
            {
                fields.remove("reason");
            }
        }
        let is_terminal = is_terminal(phase);
        if !is_terminal {
            conditions.extend(self.resize_conditions());
        }
        // `DisruptionTarget` is reported only after all containers have stopped.
        conditions.extend(self.disruption().filter(|_| is_terminal));
        conditions
    }

    /// Whether containers can start: a sandbox is ready and the volumes are mounted.
    fn is_ready_to_start_containers(&self) -> bool {
        let lacks_volumes =
            self.memory.failures.values().any(|failure| failure.reason == "ContainerCreating");
        let has_sandbox =
            self.observed.sandboxes.iter().any(|sandbox| sandbox.state == SandboxState::Ready);
        has_sandbox && !(lacks_volumes && self.observed.containers.is_empty())
    }

    /// The `AllContainersRestarting` condition.
    fn all_containers_restarting(&self, phase: &str) -> Value {
        let is_beginning = restart::Round::of(self.pod, self.observed, self.memory, self.now)
            .is_beginning(self.pod, self.observed);
        let mut condition = match phase {
            "Succeeded" => {
                self.condition(ALL_CONTAINERS_RESTARTING, Err(("PodCompleted", String::new())))
            }
            "Failed" => {
                self.condition(ALL_CONTAINERS_RESTARTING, Err(("PodFailed", String::new())))
            }
            _ if !is_beginning => {
                self.condition(ALL_CONTAINERS_RESTARTING, Err(("", String::new())))
            }
            _ => self.condition(ALL_CONTAINERS_RESTARTING, Ok(())),
        };
        if condition["status"] == "True" {
            condition["reason"] = json!("RestartAllContainersStarted");
            condition["message"] = json!("container exited with restart policy rule");
        }
        condition
    }

    /// The `DisruptionTarget` condition, if the kubelet disrupted the pod.
    /// <https://kubernetes.io/docs/concepts/workloads/pods/disruptions/#pod-disruption-conditions>
    fn disruption(&self) -> Option<Value> {
        let ended = self.memory.ended.as_ref().filter(|ended| ended.is_disruption)?;
        let mut condition = self.condition(DISRUPTION, Ok(()));
        let is_preempted = ended.reason == preemption::REASON;
        let preempted = "Pod was preempted by Kubelet to accommodate a critical pod.";
        condition["reason"] = json!("TerminationByKubelet");
        condition["message"] = json!(if is_preempted { preempted } else { &ended.message });
        Some(condition)
    }

    /// Combines `ready` with the readiness gates, whose conditions are set by other controllers.
    fn gates<'b>(&self, ready: Result<(), (&'b str, String)>) -> Result<(), (&'b str, String)> {
        ready?;
        let gates = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.readiness_gates.as_deref())
            .unwrap_or_default();
        let conditions = self
            .pod
            .status
            .as_ref()
            .and_then(|status| status.conditions.as_deref())
            .unwrap_or_default();
        let missing: Vec<String> = gates
            .iter()
            .filter_map(|gate| {
                let kind = &gate.condition_type;
                match conditions.iter().find(|condition| condition.type_ == *kind) {
                    None => Some(format!(
                        "corresponding condition of pod readiness gate \"{kind}\" does not exist."
                    )),
                    Some(condition) if condition.status != "True" => Some(format!(
                        "the status of pod readiness gate \"{kind}\" is not \"True\", but {}",
                        condition.status
                    )),
                    Some(_) => None,
                }
            })
            .collect();
        if missing.is_empty() {
            Ok(())
        } else {
            Err(("ReadinessGatesNotReady", missing.join(", ")))
        }
    }

    /// The conditions of a pending or ongoing in-place resize.
    fn resize_conditions(&self) -> Vec<Value> {
        let mut conditions = Vec::new();
        if let Some(pending) = &self.memory.allocation.pending {
            let mut condition = self.condition("PodResizePending", Ok(()));
            condition["reason"] = json!(pending.reason);
            condition["message"] = json!(pending.message);
            conditions.push(condition);
        }
        let unfit = |container: &&Container| {
            let given = self.memory.allocation.containers.get(&container.name);
            let has = self.memory.actuated.get(&container.id);
            given.zip(has).is_some_and(|(given, has)| {
                !resize::alike(&resize::effective(self.pod, given), has)
            })
        };
        let mut running = self
            .observed
            .containers
            .iter()
            .filter(|container| container.state == ContainerState::Running);
        if running.any(|container| unfit(&container)) || !self.pod_limits_applied() {
            let mut condition = self.condition("PodResizeInProgress", Ok(()));
            if let Some(error) = &self.memory.resize_error {
                condition["reason"] = json!("Error");
                condition["message"] = json!(error);
            }
            conditions.push(condition);
        }
        conditions
    }
}

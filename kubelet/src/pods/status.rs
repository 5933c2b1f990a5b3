//! Computes a pod's status from its spec, the runtime's state, the worker's state and the plan.
//! Pure.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#pod-phase>

mod conditions;

use std::{collections::BTreeMap, net::IpAddr};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerStateTerminated, Pod, VolumeMount,
};
use serde_json::{Value, json};

pub use self::conditions::owned_condition_types;
use super::{
    config,
    enums::{ContainerType, Phase, WaitingReason},
    lost_containers,
    model::{self, Observed, Waiting, WorkerState, is_sidecar},
    mounts, plan, resize,
};
use crate::runtime::{Container, ContainerState};

/// The inputs for computing a pod's status.
pub struct Input<'a> {
    pub pod: &'a Pod,
    /// The pod's sandboxes and containers in the runtime.
    pub observed: &'a Observed,
    pub state: &'a WorkerState,
    /// Waiting reason and message, by container name.
    pub waiting: &'a BTreeMap<String, Waiting>,
    pub node_ips: &'a [IpAddr],
    /// The scheme of container IDs, such as `containerd`.
    pub runtime_name: &'a str,
    /// Whether the runtime supports `recursiveReadOnly`.
    pub has_recursive_read_only_mounts: bool,
    pub now: Timestamp,
}

/// Termination reason of a container whose exit status is unknown.
const LOST_REASON: &str = "ContainerStatusUnknown";
const LOST_MESSAGE: &str = "The container could not be located when the pod was terminated";
const LOST_EXIT_CODE: i32 = 137;

pub(super) fn format_time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn format_nanoseconds(nanoseconds: i64) -> String {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).map(format_time).unwrap_or_default()
}

impl Input<'_> {
    fn newest(&self, name: &str) -> Option<&Container> {
        self.observed.newest(name)
    }

    fn is_started(&self, spec: &ContainerSpec) -> bool {
        self.newest(&spec.name).is_some_and(|newest| {
            let result = self
                .state
                .probe_results
                .get(&newest.id)
                .and_then(|probe_results| probe_results.started);
            newest.state == ContainerState::Running
                && (spec.startup_probe.is_none() || result == Some(true))
        })
    }

    fn is_ready(&self, spec: &ContainerSpec) -> bool {
        let result = self
            .newest(&spec.name)
            .and_then(|newest| self.state.probe_results.get(&newest.id))
            .and_then(|results| results.ready);
        self.is_started(spec) && (spec.readiness_probe.is_none() || result == Some(true))
    }

    fn has_succeeded(&self, spec: &ContainerSpec) -> bool {
        let succeeded =
            |newest: &Container| newest.state == ContainerState::Exited && newest.exit_code == 0;
        self.newest(&spec.name).is_some_and(|newest| {
            succeeded(newest) && !self.state.stopped_for_restart.contains(&newest.id)
        })
    }

    /// Whether the containers after this init container may start.
    fn is_init_complete(&self, spec: &ContainerSpec) -> bool {
        if is_sidecar(spec) { self.is_started(spec) } else { self.has_succeeded(spec) }
    }

    fn is_initialized(&self) -> bool {
        let started =
            model::containers(self.pod).iter().any(|spec| self.newest(&spec.name).is_some());
        started || model::init_containers(self.pod).iter().all(|spec| self.is_init_complete(spec))
    }

    fn is_running(&self) -> bool {
        self.observed.containers.iter().any(|container| container.state == ContainerState::Running)
    }

    /// Whether a non-static pod is terminating and has no running containers. No container restarts
    /// in that state, regardless of the restart policy.
    fn is_terminating_and_stopped(&self) -> bool {
        let is_terminating = model::is_deleted(self.pod) || self.state.termination.is_some();
        is_terminating && !model::is_static(self.pod) && !self.is_running()
    }

    /// A terminal phase in the API is final.
    pub fn phase(&self) -> Phase {
        let reported = model::phase(self.pod);
        if reported.is_terminal() {
            return reported;
        }
        let is_finished = || {
            self.is_terminating_and_stopped()
                || plan::is_finished(self.pod, self.observed, self.state, self.now)
        };
        match &self.state.termination {
            _ if self.is_running() => self.active_phase(),
            // A pod that exits cleanly on graceful termination has succeeded.
            Some(termination) if termination.may_succeed() && !model::is_static(self.pod) => {
                self.terminal_phase()
            }
            Some(_) => Phase::Failed,
            None if is_finished() => self.terminal_phase(),
            None => self.active_phase(),
        }
    }

    /// The phase of a non-terminal pod. It returns to `Pending` while init containers rerun, for
    /// example after a node reboot.
    fn active_phase(&self) -> Phase {
        let has_started = |spec: &ContainerSpec| {
            self.newest(&spec.name).is_some_and(|newest| newest.state != ContainerState::Created)
        };
        let runs = |spec: &ContainerSpec| {
            self.newest(&spec.name).is_some_and(|newest| newest.state == ContainerState::Running)
        };
        let initializes =
            model::init_containers(self.pod).iter().any(|spec| !is_sidecar(spec) && runs(spec));
        if model::containers(self.pod).iter().all(has_started) && !initializes {
            Phase::Running
        } else {
            Phase::Pending
        }
    }

    /// The phase of a terminated pod.
    fn terminal_phase(&self) -> Phase {
        let has_not_failed = |spec: &ContainerSpec| {
            self.newest(&spec.name).is_none_or(|newest| newest.exit_code == 0)
        };
        let init_ok = model::init_containers(self.pod)
            .iter()
            .all(|spec| is_sidecar(spec) || has_not_failed(spec));
        let all_succeeded = model::containers(self.pod).iter().all(|spec| self.has_succeeded(spec));
        if all_succeeded && init_ok { Phase::Succeeded } else { Phase::Failed }
    }

    /// The state of a container that never started. Once the pod terminates, it is reported as lost
    /// if it was due to start.
    fn unstarted_state(&self, spec: &ContainerSpec, initial: WaitingReason) -> Value {
        let init = model::init_containers(self.pod);
        let was_due = match init.iter().position(|init| init.name == spec.name) {
            Some(index) => {
                index == 0
                    || init.iter().skip(index).any(|later| self.newest(&later.name).is_some())
            }
            None => {
                model::container_type(self.pod, &spec.name) == ContainerType::Regular
                    && self.is_initialized()
            }
        };
        if was_due && self.is_terminating_and_stopped() {
            return json!({
                "terminated": {
                    "exitCode": LOST_EXIT_CODE,
                    "reason": LOST_REASON,
                    "message": LOST_MESSAGE,
                },
            });
        }
        json!({ "waiting": { "reason": initial } })
    }

    fn container_status(&self, spec: &ContainerSpec, initial: WaitingReason) -> Value {
        let newest =
            self.newest(&spec.name).filter(|newest| newest.state != ContainerState::Created);
        let waiting = self.waiting.get(&spec.name);
        let mut state = self.unstarted_state(spec, initial);
        let mut last_state = json!({});
        if let Some(waiting) = waiting {
            state = json!({ "waiting": waiting });
            last_state = newest.map_or(json!({}), |newest| self.terminated(newest));
        } else if let Some(newest) = newest {
            state = match newest.state {
                ContainerState::Running => {
                    json!({ "running": { "startedAt": format_nanoseconds(newest.started_at) } })
                }
                _ => self.terminated(newest),
            };
            let previous =
                self.observed.previous(&spec.name).map(|previous| self.terminated(previous));
            last_state = previous.or_else(|| self.reported_last_state(newest)).unwrap_or(json!({}));
        }
        let last_attempt =
            self.state.next_attempts.get(&spec.name).map_or(0, |next| next.saturating_sub(1));
        let started = self.is_started(spec);
        let ephemeral = model::container_type(self.pod, &spec.name) == ContainerType::Ephemeral;
        let is_plain_init = !is_sidecar(spec)
            && model::init_containers(self.pod).iter().any(|init| init.name == spec.name);
        let mut status = json!({
            "name": spec.name,
            "image": newest.map_or_else(
                || spec.image.clone().unwrap_or_default(),
                |newest| image_name(spec, newest),
            ),
            "imageID": newest.map_or("", |newest| newest.image_ref.as_str()),
            "ready": if is_plain_init { self.has_succeeded(spec) } else {
                !ephemeral && self.is_ready(spec)
            },
            "restartCount": newest.map_or(last_attempt, |newest| newest.attempt),
            "started": (!ephemeral).then_some(started),
            "state": state,
            "lastState": last_state,
        });
        if let Some(newest) = newest {
            status["containerID"] = json!(self.container_id(newest));
            if let Some(user) = &newest.user {
                let linux =
                    json!({ "uid": user.uid, "gid": user.gid, "supplementalGroups": user.groups });
                status["user"] = json!({ "linux": linux });
            }
        }
        if ephemeral && newest.is_some() {
            status["resources"] = json!({});
        } else if newest.is_some() {
            self.resources(spec, newest, &mut status);
        }
        let mounts = spec.volume_mounts.iter().flatten();
        let mounts: Vec<_> =
            mounts.map(|mount| volume_mount(mount, self.has_recursive_read_only_mounts)).collect();
        if !mounts.is_empty() {
            status["volumeMounts"] = json!(mounts);
        }
        status
    }

    /// The previous container instance's termination state, taken from the API status. Used if the
    /// runtime has lost that instance, for example after a power loss.
    fn reported_last_state(&self, newest: &Container) -> Option<Value> {
        let status = self.pod.status.as_ref()?;
        let statuses = [&status.container_statuses, &status.init_container_statuses]
            .into_iter()
            .flatten()
            .flatten();
        let reported = statuses.into_iter().find(|reported| reported.name == newest.name)?;
        // During restart backoff, `lastState` held this instance's own termination.
        let own_id = self.container_id(newest);
        let is_another = |terminated: &ContainerStateTerminated| {
            terminated.container_id.as_ref() != Some(&own_id)
        };
        match lost_containers::container_from_status(reported) {
            Some(mut previous) if previous.id != newest.id => {
                if previous.state == ContainerState::Unknown {
                    // Use the new instance's creation time as an upper bound for the finish time,
                    // in case a kubelet restart discarded the recorded time of the loss.
                    previous.finished_at = previous.finished_at.max(newest.created_at);
                }
                Some(self.terminated(&previous))
            }
            _ => {
                let last = reported.last_state.as_ref();
                last.filter(|last| last.terminated.as_ref().is_some_and(is_another))
                    .map(|last| json!(last))
            }
        }
    }

    /// Sets a container's `allocatedResources` and the `resources` applied to its cgroup.
    fn resources(&self, spec: &ContainerSpec, newest: Option<&Container>, status: &mut Value) {
        let allocated =
            self.state.allocation.containers.get(&spec.name).or(spec.resources.as_ref());
        let running = newest.filter(|newest| newest.state == ContainerState::Running);
        let actuated =
            running.and_then(|newest| self.state.actuated.get(&newest.id)).zip(allocated);
        let actuated = actuated
            .map(|(actuated, allocated)| resize::without_inherited_limits(actuated, allocated))
            .or_else(|| allocated.cloned());
        if let Some(requests) = allocated
            .and_then(|allocated| allocated.requests.as_ref())
            .filter(|requests| !requests.is_empty())
        {
            status["allocatedResources"] = json!(requests);
        }
        status["resources"] = actuated.map_or_else(|| json!({}), |actuated| json!(actuated));
    }

    /// Whether the limits of the pod's cgroup match its allocation.
    fn pod_limits_applied(&self) -> bool {
        self.state
            .pod_cgroup_limits
            .as_ref()
            .is_none_or(|actuated| *actuated == config::pod_resources(self.pod))
    }

    /// Sets the pod-level `allocatedResources` and the `resources` applied to the pod's cgroup.
    fn set_pod_resources(&self, status: &mut Value) {
        let reported = resize::status_resources(self.pod);
        if let Some(requests) = &reported.requests {
            status["allocatedResources"] = json!(requests);
        }
        let previous = || self.pod.status.as_ref().and_then(|status| status.resources.clone());
        let actuated =
            if self.pod_limits_applied() { reported } else { previous().unwrap_or(reported) };
        status["resources"] = json!(actuated);
    }

    fn container_id(&self, container: &Container) -> String {
        format!("{}://{}", self.runtime_name, container.id)
    }

    fn terminated(&self, container: &Container) -> Value {
        let unknown = container.state == ContainerState::Unknown;
        let lost_at = self.state.lost_at.get(&container.id).copied().filter(|_| unknown);
        let mut terminated = json!({
            "exitCode": if unknown { LOST_EXIT_CODE } else { container.exit_code },
            "reason": if unknown { LOST_REASON } else { container.reason.as_str() },
            "containerID": self.container_id(container),
            "startedAt": format_nanoseconds(container.started_at),
            "finishedAt": format_nanoseconds(lost_at.unwrap_or(container.finished_at)),
        });
        let from_file = self
            .state
            .termination_messages
            .get(&container.id)
            .filter(|message| !message.is_empty());
        let message = from_file.unwrap_or(&container.message);
        if unknown {
            terminated["message"] = json!(LOST_MESSAGE);
        } else if !message.is_empty() {
            terminated["message"] = json!(message);
        }
        json!({ "terminated": terminated })
    }

    /// Builds the PodStatus as JSON.
    pub fn build(&self) -> Value {
        if let Some(rejection) =
            self.state.termination.as_ref().filter(|termination| termination.is_rejected)
        {
            return json!({
                "phase": Phase::Failed,
                "reason": rejection.reason,
                "message": rejection.message,
                "qosClass": config::qos_class(self.pod),
                "observedGeneration": self.pod.metadata.generation,
                "startTime": self.state.start_time.map(format_time),
            });
        }
        let phase = self.phase();
        let has_init = !model::init_containers(self.pod).is_empty();
        let initial = if has_init {
            WaitingReason::PodInitializing
        } else {
            WaitingReason::ContainerCreating
        };
        let statuses = |specs: &[ContainerSpec]| -> Vec<Value> {
            let mut specs: Vec<_> = specs.iter().collect();
            specs.sort_by(|left, right| left.name.cmp(&right.name));
            specs.into_iter().map(|spec| self.container_status(spec, initial)).collect()
        };
        let mut status = json!({
            "phase": phase,
            "conditions": self.conditions(phase),
            "hostIP": self.node_ips.first(),
            "hostIPs": self.node_ips.iter().map(|ip| json!({ "ip": ip })).collect::<Vec<_>>(),
            "qosClass": config::qos_class(self.pod),
            "containerStatuses": statuses(model::containers(self.pod)),
        });
        if has_init {
            let specs = model::init_containers(self.pod);
            // Not sorted: the order of init containers is significant.
            status["initContainerStatuses"] =
                specs.iter().map(|spec| self.container_status(spec, initial)).collect();
        }
        let ephemeral = model::ephemeral_containers(self.pod);
        if !ephemeral.is_empty() {
            let specs: Vec<_> = ephemeral.iter().map(model::as_container).collect();
            status["ephemeralContainerStatuses"] = statuses(&specs).into();
        }
        self.set_pod_resources(&mut status);
        if let Some(start) = self.state.start_time {
            status["startTime"] = json!(format_time(start));
        }
        if let Some(generation) = self.pod.metadata.generation {
            status["observedGeneration"] = json!(generation);
        }
        // Report the reason only after all containers have stopped.
        if let Some(termination) =
            self.state.termination.as_ref().filter(|_| phase == Phase::Failed)
        {
            status["reason"] = json!(termination.reason);
            status["message"] = json!(termination.message);
        } else if model::is_static(self.pod) {
            // A static pod restarts after termination, so clear the stale reason.
            status["reason"] = Value::Null;
            status["message"] = Value::Null;
        }
        let ips = self.ips();
        if let Some(first) = ips.first() {
            status["podIP"] = json!(first);
            status["podIPs"] = ips.iter().map(|ip| json!({ "ip": ip })).collect();
        }
        status
    }

    fn ips(&self) -> Vec<String> {
        if self.observed.sandboxes.is_empty() {
            return Vec::new();
        }
        if model::host_network(self.pod) {
            return self.node_ips.iter().map(ToString::to_string).collect();
        }
        let newest = self.observed.sandboxes.iter().max_by_key(|sandbox| sandbox.attempt);
        let ips = newest.map(|sandbox| sandbox.ips.clone()).unwrap_or_default();
        if !ips.is_empty() {
            return ips;
        }
        // A CRI runtime does not report the addresses of a stopped sandbox.
        let reported = self.pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten());
        reported.map(|address| address.ip.clone()).collect()
    }
}

fn volume_mount(mount: &VolumeMount, has_recursive_read_only: bool) -> Value {
    let mut status = json!({ "name": mount.name, "mountPath": mount.mount_path });
    if mount.read_only == Some(true) {
        status["readOnly"] = json!(true);
        let recursive = mounts::is_recursive_read_only(mount, has_recursive_read_only);
        status["recursiveReadOnly"] = json!(if recursive { "Enabled" } else { "Disabled" });
    }
    status
}

/// The container's image name as other runtimes report it: fully qualified, with a tag. For a plain
/// process the image is only a label and is returned unchanged.
fn image_name(spec: &ContainerSpec, container: &Container) -> String {
    let named = container.labels.get(config::IMAGE_LABEL).or(spec.image.as_ref());
    let name = named.unwrap_or(&container.image);
    let reference = crate::images::name::parse(name)
        .ok()
        .filter(|_| container.image_ref != crate::runtime::PROCESS_HANDLER);
    reference.map_or_else(|| name.to_owned(), |reference| reference.whole())
}

#[cfg(test)]
mod tests;

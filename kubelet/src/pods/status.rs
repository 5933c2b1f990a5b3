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

pub use self::conditions::owned;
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
    pub memory: &'a WorkerState,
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
const LOST: &str = "ContainerStatusUnknown";
const LOST_MESSAGE: &str = "The container could not be located when the pod was terminated";
const LOST_CODE: i32 = 137;

fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn time_of(nanoseconds: i64) -> String {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).map(time).unwrap_or_default()
}

impl Input<'_> {
    fn newest(&self, name: &str) -> Option<&Container> {
        self.observed.newest(name)
    }

    fn is_started(&self, spec: &ContainerSpec) -> bool {
        self.newest(&spec.name).is_some_and(|newest| {
            let verdict =
                self.memory.verdicts.get(&newest.id).and_then(|verdicts| verdicts.started);
            newest.state == ContainerState::Running
                && (spec.startup_probe.is_none() || verdict == Some(true))
        })
    }

    fn is_ready(&self, spec: &ContainerSpec) -> bool {
        let verdict = self
            .newest(&spec.name)
            .and_then(|newest| self.memory.verdicts.get(&newest.id))
            .and_then(|found| found.ready);
        self.is_started(spec) && (spec.readiness_probe.is_none() || verdict == Some(true))
    }

    fn has_succeeded(&self, spec: &ContainerSpec) -> bool {
        let succeeded =
            |newest: &Container| newest.state == ContainerState::Exited && newest.exit_code == 0;
        self.newest(&spec.name)
            .is_some_and(|newest| succeeded(newest) && !self.memory.replaced.contains(&newest.id))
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
    fn is_last(&self) -> bool {
        let is_ended = model::is_deleted(self.pod) || self.memory.ended.is_some();
        is_ended && !model::is_static(self.pod) && !self.is_running()
    }

    /// A terminal phase in the API is final.
    pub fn phase(&self) -> Phase {
        let reported = model::phase(self.pod);
        if reported.is_terminal() {
            return reported;
        }
        let is_over =
            || self.is_last() || plan::is_over(self.pod, self.observed, self.memory, self.now);
        match &self.memory.ended {
            _ if self.is_running() => self.progress(),
            // A pod that exits cleanly on graceful termination has succeeded.
            Some(ended) if ended.may_succeed() && !model::is_static(self.pod) => self.outcome(),
            Some(_) => Phase::Failed,
            None if is_over() => self.outcome(),
            None => self.progress(),
        }
    }

    /// The phase of a non-terminal pod. It returns to `Pending` while init containers rerun, for
    /// example after a node reboot.
    fn progress(&self) -> Phase {
        let begun = |spec: &ContainerSpec| {
            self.newest(&spec.name).is_some_and(|newest| newest.state != ContainerState::Created)
        };
        let runs = |spec: &ContainerSpec| {
            self.newest(&spec.name).is_some_and(|newest| newest.state == ContainerState::Running)
        };
        let initializes =
            model::init_containers(self.pod).iter().any(|spec| !is_sidecar(spec) && runs(spec));
        if model::containers(self.pod).iter().all(begun) && !initializes {
            Phase::Running
        } else {
            Phase::Pending
        }
    }

    /// The phase of a terminated pod.
    fn outcome(&self) -> Phase {
        let has_not_failed = |spec: &ContainerSpec| {
            self.newest(&spec.name).is_none_or(|newest| newest.exit_code == 0)
        };
        let init_ok = model::init_containers(self.pod)
            .iter()
            .all(|spec| is_sidecar(spec) || has_not_failed(spec));
        let all = model::containers(self.pod).iter().all(|spec| self.has_succeeded(spec));
        if all && init_ok { Phase::Succeeded } else { Phase::Failed }
    }

    /// The state of a container that never started. Once the pod terminates, it is reported as lost
    /// if it was due to start.
    fn absent(&self, spec: &ContainerSpec, initial: WaitingReason) -> Value {
        let init = model::init_containers(self.pod);
        let has_turn = match init.iter().position(|init| init.name == spec.name) {
            Some(at) => {
                at == 0 || init.iter().skip(at).any(|later| self.newest(&later.name).is_some())
            }
            None => {
                model::list_of(self.pod, &spec.name) == ContainerType::Regular
                    && self.is_initialized()
            }
        };
        if has_turn && self.is_last() {
            return json!({
                "terminated": { "exitCode": LOST_CODE, "reason": LOST, "message": LOST_MESSAGE },
            });
        }
        json!({ "waiting": { "reason": initial } })
    }

    fn container_status(&self, spec: &ContainerSpec, initial: WaitingReason) -> Value {
        let newest =
            self.newest(&spec.name).filter(|newest| newest.state != ContainerState::Created);
        let waiting = self.waiting.get(&spec.name);
        let mut state = self.absent(spec, initial);
        let mut last = json!({});
        if let Some(waiting) = waiting {
            state = json!({ "waiting": waiting });
            last = newest.map_or(json!({}), |newest| self.terminated(newest));
        } else if let Some(newest) = newest {
            state = match newest.state {
                ContainerState::Running => {
                    json!({ "running": { "startedAt": time_of(newest.started_at) } })
                }
                _ => self.terminated(newest),
            };
            let before =
                self.observed.before_newest(&spec.name).map(|before| self.terminated(before));
            last = before.or_else(|| self.reported_last_state(newest)).unwrap_or(json!({}));
        }
        let known =
            self.memory.next_attempts.get(&spec.name).map_or(0, |next| next.saturating_sub(1));
        let started = self.is_started(spec);
        let ephemeral = model::list_of(self.pod, &spec.name) == ContainerType::Ephemeral;
        let finished_init = !is_sidecar(spec)
            && model::init_containers(self.pod).iter().any(|init| init.name == spec.name);
        let mut status = json!({
            "name": spec.name,
            "image": newest.map_or_else(
                || spec.image.clone().unwrap_or_default(),
                |newest| image_name(spec, newest),
            ),
            "imageID": newest.map_or("", |newest| newest.image_ref.as_str()),
            "ready": if finished_init { self.has_succeeded(spec) } else {
                !ephemeral && self.is_ready(spec)
            },
            "restartCount": newest.map_or(known, |newest| newest.attempt),
            "started": (!ephemeral).then_some(started),
            "state": state,
            "lastState": last,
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
        let all = [&status.container_statuses, &status.init_container_statuses]
            .into_iter()
            .flatten()
            .flatten();
        let known = all.into_iter().find(|known| known.name == newest.name)?;
        // During restart backoff, `lastState` held this instance's own termination.
        let own = self.container_id(newest);
        let is_another = |end: &ContainerStateTerminated| end.container_id.as_ref() != Some(&own);
        match lost_containers::last_seen(known) {
            Some(mut before) if before.id != newest.id => {
                if before.state == ContainerState::Unknown {
                    // Use the new instance's creation time as an upper bound for the finish time,
                    // in case a kubelet restart discarded the recorded time of the loss.
                    before.finished_at = before.finished_at.max(newest.created_at);
                }
                Some(self.terminated(&before))
            }
            _ => {
                let last = known.last_state.as_ref();
                last.filter(|last| last.terminated.as_ref().is_some_and(is_another))
                    .map(|last| json!(last))
            }
        }
    }

    /// Sets a container's `allocatedResources` and the `resources` applied to its cgroup.
    fn resources(&self, spec: &ContainerSpec, newest: Option<&Container>, status: &mut Value) {
        let given = self.memory.allocation.containers.get(&spec.name).or(spec.resources.as_ref());
        let running = newest.filter(|newest| newest.state == ContainerState::Running);
        let has = running.and_then(|newest| self.memory.actuated.get(&newest.id)).zip(given);
        let has = has.map(|(has, given)| resize::own_part(has, given)).or_else(|| given.cloned());
        if let Some(requests) =
            given.and_then(|given| given.requests.as_ref()).filter(|requests| !requests.is_empty())
        {
            status["allocatedResources"] = json!(requests);
        }
        status["resources"] = has.map_or_else(|| json!({}), |has| json!(has));
    }

    /// Whether the limits of the pod's cgroup match its allocation.
    fn pod_limits_applied(&self) -> bool {
        self.memory.group_limits.as_ref().is_none_or(|has| *has == config::pod_resources(self.pod))
    }

    /// Sets the pod-level `allocatedResources` and the `resources` applied to the pod's cgroup.
    fn set_pod_resources(&self, status: &mut Value) {
        let reported = resize::status_resources(self.pod);
        if let Some(requests) = &reported.requests {
            status["allocatedResources"] = json!(requests);
        }
        let before = || self.pod.status.as_ref().and_then(|status| status.resources.clone());
        let has = if self.pod_limits_applied() { reported } else { before().unwrap_or(reported) };
        status["resources"] = json!(has);
    }

    fn container_id(&self, container: &Container) -> String {
        format!("{}://{}", self.runtime_name, container.id)
    }

    fn terminated(&self, container: &Container) -> Value {
        let unknown = container.state == ContainerState::Unknown;
        let lost_at = self.memory.lost_at.get(&container.id).copied().filter(|_| unknown);
        let mut terminated = json!({
            "exitCode": if unknown { LOST_CODE } else { container.exit_code },
            "reason": if unknown { LOST } else { container.reason.as_str() },
            "containerID": self.container_id(container),
            "startedAt": time_of(container.started_at),
            "finishedAt": time_of(lost_at.unwrap_or(container.finished_at)),
        });
        let left = self.memory.messages.get(&container.id).filter(|message| !message.is_empty());
        let message = left.unwrap_or(&container.message);
        if unknown {
            terminated["message"] = json!(LOST_MESSAGE);
        } else if !message.is_empty() {
            terminated["message"] = json!(message);
        }
        json!({ "terminated": terminated })
    }

    /// Builds the PodStatus as JSON.
    pub fn build(&self) -> Value {
        if let Some(refused) = self.memory.ended.as_ref().filter(|ended| ended.refused) {
            return json!({
                "phase": Phase::Failed,
                "reason": refused.reason,
                "message": refused.message,
                "qosClass": config::qos_class(self.pod),
                "observedGeneration": self.pod.metadata.generation,
                "startTime": self.memory.start_time.map(time),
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
        if let Some(start) = self.memory.start_time {
            status["startTime"] = json!(time(start));
        }
        if let Some(generation) = self.pod.metadata.generation {
            status["observedGeneration"] = json!(generation);
        }
        // Report the reason only after all containers have stopped.
        if let Some(ended) = self.memory.ended.as_ref().filter(|_| phase == Phase::Failed) {
            status["reason"] = json!(ended.reason);
            status["message"] = json!(ended.message);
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
    let named = container.labels.get(config::IMAGE).or(spec.image.as_ref());
    let wanted = named.unwrap_or(&container.image);
    let reference = crate::images::name::parse(wanted)
        .ok()
        .filter(|_| container.image_ref != crate::runtime::PROCESS_HANDLER);
    reference.map_or_else(|| wanted.to_owned(), |reference| reference.whole())
}

#[cfg(test)]
mod tests;

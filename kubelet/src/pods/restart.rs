//! Restart policies and rules: whether a container's exit restarts that container or all containers of its pod. Pure.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#container-restart-rules>

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, ContainerStatus, Pod};

use super::{
    lost_containers::runtime_id,
    model::{self, Observed, WorkerState},
};
use crate::runtime::{Container, ContainerState};

/// The action that lets all containers of a pod begin anew.
const ALL: &str = "RestartAllContainers";

/// What the first rule that speaks of a container's end wants.
fn action<'a>(spec: &'a ContainerSpec, container: &Container) -> Option<&'a str> {
    let rules = spec.restart_policy_rules.as_deref().unwrap_or_default();
    let speaks = |codes: &k8s_openapi::api::core::v1::ContainerRestartRuleOnExitCodes| {
        let listed = codes.values.as_deref().unwrap_or_default().contains(&container.exit_code);
        if codes.operator == "NotIn" { !listed } else { listed }
    };
    let rule = rules.iter().find(|rule| rule.exit_codes.as_ref().is_some_and(speaks))?;
    (container.state == ContainerState::Exited).then_some(rule.action.as_str())
}

fn policy<'a>(pod: &'a Pod, spec: &'a ContainerSpec) -> &'a str {
    spec.restart_policy.as_deref().unwrap_or_else(|| model::restart_policy(pod))
}

/// Whether a container whose probe has failed is started again.
pub fn survives_probes(pod: &Pod, spec: &ContainerSpec) -> bool {
    policy(pod, spec) != "Never"
}

/// Whether a container that ended so is started again: because it was ended for that, by its own rules, its own policy, the pod's
/// policy.
pub fn restarts(pod: &Pod, spec: &ContainerSpec, container: &Container, memory: &WorkerState) -> bool {
    if memory.replaced.contains(&container.id) || action(spec, container).is_some() {
        return true;
    }
    match policy(pod, spec) {
        "Always" => true,
        "OnFailure" => container.exit_code != 0 || container.state == ContainerState::Unknown,
        _ => false,
    }
}

/// Whether anything of a pod may ever be started a second time. Sidecars do not count: they are only there for the others.
pub fn may_restart(pod: &Pod) -> bool {
    let own = |spec: &ContainerSpec| spec.restart_policy.as_deref().is_some_and(|policy| policy != "Never");
    let mut working = model::init_containers(pod).iter().filter(|spec| !model::is_sidecar(spec)).chain(model::containers(pod));
    model::restart_policy(pod) != "Never" || working.any(own) || all(pod).any(|spec| spec.restart_policy_rules.is_some())
}

fn all(pod: &Pod) -> impl Iterator<Item = &ContainerSpec> {
    model::init_containers(pod).iter().chain(model::containers(pod))
}

/// Whether a pod has a rule that lets all of it begin anew.
pub fn may_begin_anew(pod: &Pod) -> bool {
    all(pod).flat_map(|spec| spec.restart_policy_rules.iter().flatten()).any(|rule| rule.action == ALL)
}

/// Whether a container ended so that all of its pod begins anew.
pub fn begins_anew(spec: &ContainerSpec, container: &Container) -> bool {
    action(spec, container) == Some(ALL)
}

/// Ends that let all of a pod begin anew.
fn ends<'a>(pod: &'a Pod, observed: &'a Observed) -> impl Iterator<Item = &'a Container> {
    all(pod).flat_map(|spec| {
        let own = observed.containers.iter().filter(move |container| container.name == spec.name);
        own.filter(move |container| begins_anew(spec, container))
    })
}

impl WorkerState {
    /// Takes note of ends that let all of the pod begin anew. What was started by then belongs to the past, also what was
    /// started after that end; that a container runs again says that its end was noticed before.
    pub fn note_ends(&mut self, pod: &Pod, observed: &Observed, now: Timestamp) {
        self.begun_anew.retain(|id, _| observed.containers.iter().any(|container| container.id == *id));
        for end in ends(pod, observed) {
            let is_newest = observed.newest(&end.name).is_some_and(|newest| newest.id == end.id);
            let noticed = if is_newest { now.as_nanosecond().try_into().unwrap_or(i64::MAX) } else { end.finished_at };
            self.begun_anew.entry(end.id.clone()).or_insert(noticed);
        }
    }
}

impl WorkerState {
    /// Takes over whom the kubelet before this one was to start anew: the status says that they wait for that.
    pub fn note_known(&mut self, pod: &Pod) {
        let Some(status) = &pod.status else { return };
        let is_waiting = |status: &&ContainerStatus| {
            let waiting = status.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"))
        };
        let all = [&status.container_statuses, &status.init_container_statuses].into_iter().flatten().flatten();
        let ends = all.filter(is_waiting).filter_map(|status| status.last_state.as_ref()?.terminated.as_ref());
        let ids = ends.filter_map(|end| runtime_id(end.container_id.as_deref()?));
        self.replaced.extend(ids.map(str::to_owned));
    }
}

/// The current round of a pod's containers. All of them begin anew, in place and in their order, once one has ended as a rule
/// says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Nanoseconds since the epoch; 0 is the first round.
    since: i64,
}

impl Round {
    /// Of what the runtime has and the worker remembers.
    pub fn of(pod: &Pod, observed: &Observed, memory: &WorkerState, now: Timestamp) -> Self {
        let noticed = ends(pod, observed).filter_map(|end| memory.begun_anew.get(&end.id).copied());
        // After a clock was put back, what is started now would be older than that, and never young enough.
        let since = noticed.filter(|noticed| i128::from(*noticed) <= now.as_nanosecond()).max();
        Self { since: since.unwrap_or(0) }
    }

    /// Whether a container was started in it, or was to be and could not.
    pub fn has(self, container: &Container) -> bool {
        let began = if container.started_at > 0 { container.started_at } else { container.created_at };
        began >= self.since || container.state == ContainerState::Created
    }

    /// Whether some containers of the round before are still to follow.
    pub fn is_beginning(self, pod: &Pod, observed: &Observed) -> bool {
        self.since > 0 && all(pod).any(|spec| observed.newest(&spec.name).is_some_and(|newest| !self.has(newest)))
    }
}

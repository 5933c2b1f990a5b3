//! Restart policies and rules: whether a container's exit restarts that container or all containers
//! of its pod. Pure.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#container-restart-rules>

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, ContainerStatus, Pod};

use super::{
    enums::{RestartPolicy, WaitingReason},
    lost_containers::runtime_id,
    model::{self, Observed, WorkerState},
};
use crate::runtime::{Container, ContainerState};

/// The `action` of a container restart rule.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleAction {
    Restart,
    RestartAllContainers,
}

impl RuleAction {
    /// An unknown action restarts only its container.
    fn parse(text: &str) -> Self {
        match text {
            "RestartAllContainers" => Self::RestartAllContainers,
            _ => Self::Restart,
        }
    }
}

/// The action of the first restart rule that matches an exited container's exit code.
fn action(spec: &ContainerSpec, container: &Container) -> Option<RuleAction> {
    let rules = spec.restart_policy_rules.as_deref().unwrap_or_default();
    let matches_exit_code =
        |codes: &k8s_openapi::api::core::v1::ContainerRestartRuleOnExitCodes| {
            let listed = codes.values.as_deref().unwrap_or_default().contains(&container.exit_code);
            if codes.operator == "NotIn" { !listed } else { listed }
        };
    let rule = rules.iter().find(|rule| rule.exit_codes.as_ref().is_some_and(matches_exit_code))?;
    (container.state == ContainerState::Exited).then(|| RuleAction::parse(&rule.action))
}

fn policy(pod: &Pod, spec: &ContainerSpec) -> RestartPolicy {
    model::container_restart_policy(spec).unwrap_or_else(|| model::restart_policy(pod))
}

/// Whether a container whose probe has failed is started again.
pub fn restarts_after_probe_failure(pod: &Pod, spec: &ContainerSpec) -> bool {
    policy(pod, spec) != RestartPolicy::Never
}

/// Whether an exited container restarts. Checks, in order: whether it was stopped for a restart,
/// its restart rules, its restart policy, and the pod's policy.
pub fn should_restart(
    pod: &Pod,
    spec: &ContainerSpec,
    container: &Container,
    state: &WorkerState,
) -> bool {
    if state.stopped_for_restart.contains(&container.id) || action(spec, container).is_some() {
        return true;
    }
    match policy(pod, spec) {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => {
            container.exit_code != 0 || container.state == ContainerState::Unknown
        }
        RestartPolicy::Never | RestartPolicy::Unknown => false,
    }
}

/// Whether any container of the pod can ever restart. A sidecar's policy is ignored, since sidecars
/// only support the other containers.
pub fn may_restart(pod: &Pod) -> bool {
    let has_restarting_policy = |spec: &ContainerSpec| {
        model::container_restart_policy(spec).is_some_and(|policy| policy != RestartPolicy::Never)
    };
    let mut non_sidecars = model::init_containers(pod)
        .iter()
        .filter(|spec| !model::is_sidecar(spec))
        .chain(model::containers(pod));
    model::restart_policy(pod) != RestartPolicy::Never
        || non_sidecars.any(has_restarting_policy)
        || all_containers(pod).any(|spec| spec.restart_policy_rules.is_some())
}

fn all_containers(pod: &Pod) -> impl Iterator<Item = &ContainerSpec> {
    model::init_containers(pod).iter().chain(model::containers(pod))
}

/// Whether the pod has a `RestartAllContainers` rule.
pub fn has_restart_all_rule(pod: &Pod) -> bool {
    all_containers(pod)
        .flat_map(|spec| spec.restart_policy_rules.iter().flatten())
        .any(|rule| RuleAction::parse(&rule.action) == RuleAction::RestartAllContainers)
}

/// Whether the container's exit triggers `RestartAllContainers`.
pub fn triggers_restart_all(spec: &ContainerSpec, container: &Container) -> bool {
    action(spec, container) == Some(RuleAction::RestartAllContainers)
}

/// The exited containers that trigger `RestartAllContainers`.
fn restart_all_exits<'a>(
    pod: &'a Pod,
    observed: &'a Observed,
) -> impl Iterator<Item = &'a Container> {
    all_containers(pod).flat_map(|spec| {
        let instances =
            observed.containers.iter().filter(move |container| container.name == spec.name);
        instances.filter(move |container| triggers_restart_all(spec, container))
    })
}

impl WorkerState {
    /// Records when each exit that triggers `RestartAllContainers` was observed. All containers
    /// started by then belong to the previous round, even those started after the exit. A newer
    /// instance of the container means that its exit was already handled.
    pub fn record_restart_all_exits(&mut self, pod: &Pod, observed: &Observed, now: Timestamp) {
        self.restart_all_at
            .retain(|id, _| observed.containers.iter().any(|container| container.id == *id));
        for exit in restart_all_exits(pod, observed) {
            let is_newest = observed.newest(&exit.name).is_some_and(|newest| newest.id == exit.id);
            let observed_at = if is_newest {
                now.as_nanosecond().try_into().unwrap_or(i64::MAX)
            } else {
                exit.finished_at
            };
            self.restart_all_at.entry(exit.id.clone()).or_insert(observed_at);
        }
    }
}

impl WorkerState {
    /// Recovers pending restarts after a kubelet restart: the containers whose status is
    /// `CrashLoopBackOff`.
    pub fn restore_pending_restarts(&mut self, pod: &Pod) {
        let Some(status) = &pod.status else { return };
        let is_waiting = |status: &&ContainerStatus| {
            let waiting = status.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some_and(|waiting| {
                waiting.reason.as_deref() == Some(WaitingReason::CrashLoopBackOff.as_str())
            })
        };
        let statuses = [&status.container_statuses, &status.init_container_statuses]
            .into_iter()
            .flatten()
            .flatten();
        let terminations = statuses
            .filter(is_waiting)
            .filter_map(|status| status.last_state.as_ref()?.terminated.as_ref());
        let ids = terminations.filter_map(|exit| runtime_id(exit.container_id.as_deref()?));
        self.stopped_for_restart.extend(ids.map(str::to_owned));
    }
}

/// The current round of a pod's containers. A `RestartAllContainers` rule starts a new round,
/// restarting all of them in place and in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Nanoseconds since the epoch; 0 is the first round.
    started_at: i64,
}

impl Round {
    /// Derives the round from the runtime's and the worker's state.
    pub fn current(pod: &Pod, observed: &Observed, state: &WorkerState, now: Timestamp) -> Self {
        let observed_at = restart_all_exits(pod, observed)
            .filter_map(|exit| state.restart_all_at.get(&exit.id).copied());
        // Ignore future times: after the clock steps back, newly started containers would never
        // count as part of the round.
        let started_at =
            observed_at.filter(|observed_at| i128::from(*observed_at) <= now.as_nanosecond()).max();
        Self { started_at: started_at.unwrap_or(0) }
    }

    /// Whether the container was started, or failed to start, in this round.
    pub fn contains(self, container: &Container) -> bool {
        let start_time =
            if container.started_at > 0 { container.started_at } else { container.created_at };
        start_time >= self.started_at || container.state == ContainerState::Created
    }

    /// Whether any container of the previous round has yet to restart.
    pub fn is_restarting(self, pod: &Pod, observed: &Observed) -> bool {
        self.started_at > 0
            && all_containers(pod).any(|spec| {
                observed.newest(&spec.name).is_some_and(|newest| !self.contains(newest))
            })
    }
}

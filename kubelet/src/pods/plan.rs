//! Computes the next actions for a pod from its spec, the runtime's state, the worker's state and
//! the time. Pure.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/>

pub(crate) mod stops;

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};

pub use self::stops::Stop;
use super::{
    back_off, config, crash_loop,
    enums::WaitingReason,
    model::{self, Observed, Waiting, WorkerState, is_sidecar},
    resize,
    restart::{Round, may_restart, restarts, survives_probes, triggers_restart_all},
};
use crate::runtime::{Container, ContainerState, Sandbox, SandboxState};

/// The event message for a container that `RestartAllContainers` stops.
const RESTART_ALL_MESSAGE: &str = "Restarting all containers of the pod";

/// A step in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create a sandbox.
    RunSandbox {
        /// The number of previous sandboxes.
        attempt: u32,
    },
    /// Stop a sandbox, killing its processes.
    StopSandbox { id: String },
    /// Remove a stopped sandbox with its containers.
    RemoveSandbox { id: String },
    /// Create and start a container.
    Start {
        /// The sandbox's ID.
        sandbox: String,
        /// The container's name.
        container: String,
        /// The restart count.
        attempt: u32,
    },
    /// Stop a container.
    Stop(Stop),
    /// Remove a container that is not running.
    Remove { id: String },
    /// Release the pod's devices, claims, and CPU and memory assignments.
    ReleaseResources,
    /// Apply the allocated limits to the cgroups of the pod and its running containers.
    Resize { containers: Vec<ContainerRef> },
}

/// A running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerRef {
    /// The runtime's ID.
    pub id: String,
    /// The name in the pod spec.
    pub name: String,
}

/// The actions to execute, and the deadline for the next sync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Executed in order. Stops may run concurrently.
    pub actions: Vec<Action>,
    /// When the next backoff or deadline expires.
    pub wake: Option<Timestamp>,
    /// The waiting reason and message, by container name.
    pub waiting: BTreeMap<String, Waiting>,
    /// Nothing of the pod is left on the node.
    pub gone: bool,
    /// Containers whose cgroup limits must be updated.
    resized: Vec<ContainerRef>,
}

impl Plan {
    fn wake_at(&mut self, at: Timestamp) {
        self.wake = Some(self.wake.map_or(at, |wake| wake.min(at)));
    }
}

/// Plans the next actions. `removed` means that the pod has been removed from the API.
pub fn plan(
    pod: &Pod,
    removed: bool,
    observed: &Observed,
    memory: &WorkerState,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    if removed || model::is_deleted(pod) {
        take_down(pod, removed, observed, memory, &mut plan);
    } else if memory.ended.is_some() || is_over(pod, observed, memory, now) {
        end(pod, observed, memory, &mut plan);
    } else {
        run(pod, observed, memory, now, &mut plan);
    }
    if let Some(at) = memory.teardown.retry_at.filter(|at| *at > now) {
        plan.actions.retain(|action| {
            !matches!(action, Action::StopSandbox { .. } | Action::RemoveSandbox { .. })
        });
        plan.wake_at(at);
    }
    plan
}

/// Whether the pod has finished, with no container left to start or restart.
pub fn is_over(pod: &Pod, observed: &Observed, memory: &WorkerState, now: Timestamp) -> bool {
    if model::is_over(pod) {
        return true;
    }
    let has_begun =
        observed.containers.iter().any(|container| container.state != ContainerState::Created);
    if has_begun
        && !may_restart(pod)
        && !observed.sandboxes.iter().any(|sandbox| sandbox.state == SandboxState::Ready)
    {
        // The sandbox is gone, and the restart policy does not allow a new one.
        return true;
    }
    let round = Round::of(pod, observed, memory, now);
    let newest = |container: &ContainerSpec| {
        observed.newest(&container.name).filter(|newest| round.has(newest))
    };
    let done = |container: &ContainerSpec| {
        let newest = newest(container);
        newest.is_some_and(|newest| has_ended(newest) && !restarts(pod, container, newest, memory))
    };
    let init_failed = model::init_containers(pod).iter().any(|container| {
        let newest = newest(container);
        let failed = |newest: &Container| {
            has_ended(newest) && newest.exit_code != 0 && !restarts(pod, container, newest, memory)
        };
        !is_sidecar(container) && newest.is_some_and(failed)
    });
    init_failed || model::containers(pod).iter().all(done)
}

fn has_ended(container: &Container) -> bool {
    matches!(container.state, ContainerState::Exited | ContainerState::Unknown)
}

/// Builds an action that stops a container, optionally marking it for restart.
fn stop(container: &Container, grace: Duration, message: String, will_restart: bool) -> Action {
    Action::Stop(Stop { message, restarts: will_restart, ..Stop::of(container, grace) })
}

fn grace(pod: &Pod) -> Duration {
    Duration::from_secs(u64::try_from(model::grace_seconds(pod)).unwrap_or(0))
}

/// The pod's grace period, capped by the grace period of a node-initiated termination.
fn last_grace(pod: &Pod, memory: &WorkerState) -> Duration {
    let given = memory.ended.as_ref().and_then(|ended| ended.grace);
    given.map_or_else(|| grace(pod), |given| given.min(grace(pod)))
}

/// Plans the teardown of a deleted pod, removing all its containers and sandboxes.
fn take_down(pod: &Pod, removed: bool, observed: &Observed, memory: &WorkerState, plan: &mut Plan) {
    // A pod that left the API without a deletion timestamp was force-deleted. A static pod whose
    // manifest was removed terminates gracefully.
    let grace = if removed && !model::is_deleted(pod) && !model::is_static(pod) {
        Duration::from_secs(1)
    } else {
        last_grace(pod, memory)
    };
    plan.actions.extend(stops::all(pod, observed, grace).into_iter().map(Action::Stop));
    if !plan.actions.is_empty() {
        return;
    }
    for sandbox in &observed.sandboxes {
        if sandbox.state == SandboxState::Ready {
            plan.actions.push(Action::StopSandbox { id: sandbox.id.clone() });
        } else {
            plan.actions.push(Action::RemoveSandbox { id: sandbox.id.clone() });
        }
    }
    plan.gone = observed.sandboxes.is_empty();
}

/// Stops the containers and sandboxes of a finished pod. Its logs are kept.
fn end(pod: &Pod, observed: &Observed, memory: &WorkerState, plan: &mut Plan) {
    plan.actions
        .extend(stops::all(pod, observed, last_grace(pod, memory)).into_iter().map(Action::Stop));
    if !plan.actions.is_empty() {
        return;
    }
    stop_sandboxes(observed.sandboxes.iter(), memory, plan);
}

/// Stops the sandboxes that may still have processes or addresses.
fn stop_sandboxes<'a>(
    sandboxes: impl Iterator<Item = &'a Sandbox>,
    memory: &WorkerState,
    plan: &mut Plan,
) {
    let pending = sandboxes.filter(|sandbox| memory.teardown.needs_stop(sandbox));
    plan.actions.extend(pending.map(|sandbox| Action::StopSandbox { id: sandbox.id.clone() }));
}

fn run(pod: &Pod, observed: &Observed, memory: &WorkerState, now: Timestamp, plan: &mut Plan) {
    let newest = observed.sandboxes.iter().max_by_key(|sandbox| sandbox.attempt);
    let Some(sandbox) = newest.filter(|sandbox| sandbox.state == SandboxState::Ready) else {
        plan.actions.extend(stops::all(pod, observed, grace(pod)).into_iter().map(Action::Stop));
        if plan.actions.is_empty() {
            replace_sandbox(newest, observed, memory, now, plan);
        }
        return;
    };
    stop_sandboxes(observed.sandboxes.iter().filter(|old| old.id != sandbox.id), memory, plan);
    remove_old(pod, observed, plan);
    if let Some(at) = deadline(pod, memory) {
        plan.wake_at(at);
    }
    let round = Round::of(pod, observed, memory, now);
    let running =
        observed.containers.iter().filter(|container| container.state == ContainerState::Running);
    let past: Vec<_> = running
        .filter(|container| !is_ephemeral(pod, container) && !round.has(container))
        .collect();
    if !past.is_empty() {
        plan.actions.extend(past.into_iter().map(|container| {
            stop(container, Duration::ZERO, RESTART_ALL_MESSAGE.to_owned(), false)
        }));
        return;
    }
    for ephemeral in model::ephemeral_containers(pod) {
        // Ephemeral containers are never restarted.
        if observed
            .newest(&ephemeral.name)
            .is_none_or(|newest| newest.state == ContainerState::Created)
        {
            begin(pod, &model::as_container(ephemeral), sandbox, observed, memory, now, plan);
        }
    }
    if start_init(pod, sandbox, observed, memory, now, plan) {
        for container in model::containers(pod) {
            keep(pod, container, sandbox, observed, memory, now, plan);
        }
    }
    let containers = std::mem::take(&mut plan.resized);
    // A change to the pod's cgroup alone waits until no other action is pending.
    let is_other =
        memory.group_limits.as_ref().is_some_and(|has| *has != config::pod_resources(pod));
    if !containers.is_empty() || is_other && plan.actions.is_empty() {
        plan.actions.push(Action::Resize { containers });
    }
}

fn is_ephemeral(pod: &Pod, container: &Container) -> bool {
    model::ephemeral_containers(pod).iter().any(|ephemeral| ephemeral.name == container.name)
}

/// When `activeDeadlineSeconds` expires. `None` for a pod that is already terminal.
pub fn deadline(pod: &Pod, memory: &WorkerState) -> Option<Timestamp> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds.filter(|_| !model::is_over(pod))?;
    memory.start_time?.checked_add(jiff::SignedDuration::from_secs(seconds)).ok()
}

fn replace_sandbox(
    newest: Option<&Sandbox>,
    observed: &Observed,
    memory: &WorkerState,
    now: Timestamp,
    plan: &mut Plan,
) {
    // Plan nothing during the backoff, because a worker syncs again immediately after any action.
    if let Some(failure) = memory.failures.get("").filter(|failure| failure.retry_at > now) {
        plan.wake_at(failure.retry_at);
        return;
    }
    // Tear down the old sandboxes before creating a new one. Otherwise each attempt would consume
    // another IP address.
    stop_sandboxes(observed.sandboxes.iter(), memory, plan);
    if !plan.actions.is_empty() {
        return;
    }
    plan.actions
        .push(Action::RunSandbox { attempt: newest.map_or(0, |sandbox| sandbox.attempt + 1) });
    // Keep the latest sandbox for its containers' states and logs.
    let old = observed
        .sandboxes
        .iter()
        .filter(|sandbox| newest.is_some_and(|newest| sandbox.id != newest.id));
    plan.actions.extend(old.map(|sandbox| Action::RemoveSandbox { id: sandbox.id.clone() }));
}

/// Removes all but the last two instances of each container.
fn remove_old(pod: &Pod, observed: &Observed, plan: &mut Plan) {
    for spec in model::containers(pod).iter().chain(model::init_containers(pod)) {
        let mut same: Vec<_> =
            observed.containers.iter().filter(|container| container.name == spec.name).collect();
        same.sort_by_key(|container| std::cmp::Reverse(container.attempt));
        let old = same.into_iter().skip(2).filter(|container| has_ended(container));
        plan.actions.extend(old.map(|container| Action::Remove { id: container.id.clone() }));
    }
}

/// Advances the init containers. Returns whether the regular containers may start.
fn start_init(
    pod: &Pod,
    sandbox: &Sandbox,
    observed: &Observed,
    memory: &WorkerState,
    now: Timestamp,
    plan: &mut Plan,
) -> bool {
    let round = Round::of(pod, observed, memory, now);
    let here = |name: &str| {
        observed.newest(name).filter(|newest| newest.sandbox_id == sandbox.id && round.has(newest))
    };
    // If a later container has started, treat earlier init containers as completed and earlier
    // sidecars as started, even if they have since been removed or are in backoff.
    let is_initialized =
        model::containers(pod).iter().any(|container| here(&container.name).is_some());
    let specs = model::init_containers(pod);
    let latest = specs.iter().rposition(|spec| here(&spec.name).is_some());
    for (at, spec) in specs.iter().enumerate() {
        let newest = here(&spec.name);
        let done_before = is_initialized || latest.is_some_and(|latest| at < latest);
        if is_sidecar(spec) {
            keep(pod, spec, sandbox, observed, memory, now, plan);
            let started = newest.is_some_and(|newest| {
                newest.state == ContainerState::Running
                    && (spec.startup_probe.is_none()
                        || verdicts(memory, newest).started == Some(true))
            });
            if !started && !done_before {
                return false;
            }
            continue;
        }
        if done_before {
            continue;
        }
        match newest {
            Some(newest)
                if has_ended(newest)
                    && newest.exit_code == 0
                    && !memory.replaced.contains(&newest.id) => {}
            Some(newest) if newest.state == ContainerState::Running => {
                fit(pod, spec, newest, memory, plan);
                return false;
            }
            _ => {
                begin(pod, spec, sandbox, observed, memory, now, plan);
                return false;
            }
        }
    }
    true
}

fn verdicts(memory: &WorkerState, container: &Container) -> crate::probes::Verdicts {
    memory.verdicts.get(&container.id).copied().unwrap_or_default()
}

/// Keeps a container running according to its restart policy.
fn keep(
    pod: &Pod,
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    observed: &Observed,
    memory: &WorkerState,
    now: Timestamp,
    plan: &mut Plan,
) {
    let round = Round::of(pod, observed, memory, now);
    let words = |why: &str, will_restart: bool| match (is_sidecar(spec), will_restart) {
        // A sidecar is always restarted.
        (true, _) => format!("Init container {} {why}", spec.name),
        (false, true) => format!("Container {} {why}, will be restarted", spec.name),
        (false, false) => format!("Container {} {why}", spec.name),
    };
    match observed.newest(&spec.name).filter(|newest| round.has(newest)) {
        Some(newest)
            if newest.state == ContainerState::Running && newest.sandbox_id == sandbox.id =>
        {
            if is_outdated(spec, newest) {
                let message = words("definition changed", true);
                plan.actions.push(stop(newest, grace(pod), message, true));
                return;
            }
            if memory.half_stopped.as_ref().is_some_and(|ids| ids.contains(&newest.id)) {
                let will_restart = survives_probes(pod, spec);
                let message = words("was being stopped by a shutdown", will_restart);
                plan.actions.push(stop(newest, grace(pod), message, will_restart));
                return;
            }
            let found = verdicts(memory, newest);
            let failed = match (found.live, found.started) {
                (Some(false), _) => Some(("liveness", &spec.liveness_probe)),
                (_, Some(false)) => Some(("startup", &spec.startup_probe)),
                _ => None,
            };
            if let Some((kind, probe)) = failed {
                let will_restart = survives_probes(pod, spec);
                let message = words(&format!("failed {kind} probe"), will_restart);
                let own = probe.as_ref().and_then(|probe| probe.termination_grace_period_seconds);
                let seconds = own.unwrap_or_else(|| model::grace_seconds(pod));
                let grace = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
                plan.actions.push(stop(newest, grace, message, will_restart));
            } else {
                fit(pod, spec, newest, memory, plan);
            }
        }
        Some(newest)
            if has_ended(newest) && !is_sidecar(spec) && !restarts(pod, spec, newest, memory) => {}
        _ => begin(pod, spec, sandbox, observed, memory, now, plan),
    }
}

/// Whether the spec's image has changed since the container was created. False for a container
/// without the image label.
pub fn is_outdated(spec: &ContainerSpec, container: &Container) -> bool {
    container
        .labels
        .get(config::IMAGE)
        .is_some_and(|image| *image != spec.image.as_deref().unwrap_or_default())
}

/// Plans a resize or restart if a running container's actuated resources differ from its
/// allocation.
fn fit(pod: &Pod, spec: &ContainerSpec, newest: &Container, memory: &WorkerState, plan: &mut Plan) {
    let wanted = resize::effective(pod, &spec.resources.clone().unwrap_or_default());
    let Some(has) = memory.actuated.get(&newest.id).filter(|has| !resize::alike(has, &wanted))
    else {
        return;
    };
    if resize::needs_restart(spec, has, &wanted) {
        let message = format!("Container {} resize requires restart", spec.name);
        plan.actions.push(stop(newest, grace(pod), message, true));
    } else {
        plan.resized.push(ContainerRef { id: newest.id.clone(), name: spec.name.clone() });
    }
}

/// Starts a container, or schedules a sync for when its backoff expires.
fn begin(
    pod: &Pod,
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    observed: &Observed,
    memory: &WorkerState,
    now: Timestamp,
    plan: &mut Plan,
) {
    let name = &spec.name;
    let image = spec.image.as_deref().unwrap_or_default();
    if let Some(failure) =
        memory.failures.get(name).filter(|failure| failure.retry_at > now && failure.image == image)
    {
        plan.waiting.insert(name.clone(), failure.waiting.clone());
        plan.wake_at(failure.retry_at);
        return;
    }
    let newest = observed.newest(name);
    // With `RestartAllContainers`, only the container that triggered the restart backs off.
    let round = Round::of(pod, observed, memory, now);
    let waits = |newest: &&Container| {
        has_ended(newest) && (round.has(newest) || triggers_restart_all(spec, newest))
    };
    if let Some(newest) = newest.filter(|newest| newest.sandbox_id == sandbox.id).filter(waits) {
        let wait = crash_loop::wait(pod, spec, newest, observed, memory);
        let ended = Timestamp::from_nanosecond(i128::from(newest.finished_at)).unwrap_or(now);
        let due = ended.checked_add(wait).unwrap_or(now);
        if due > now {
            let message = format!(
                "back-off {} restarting failed container={name} pod={}",
                back_off::format_duration(wait),
                model::describe(pod)
            );
            plan.waiting
                .insert(name.clone(), Waiting::new(WaitingReason::CrashLoopBackOff, message));
            plan.wake_at(due);
            return;
        }
    }
    if let Some(unstarted) = newest.filter(|newest| newest.state == ContainerState::Created) {
        // The kubelet exited between creating and starting this container. It may have started
        // anyway, so remove it before creating the next one.
        plan.actions.push(Action::Remove { id: unstarted.id.clone() });
        return;
    }
    let seen = newest.map(|newest| newest.attempt + 1);
    let attempt = seen.max(memory.next_attempts.get(name).copied()).unwrap_or(0);
    plan.actions.push(Action::Start {
        sandbox: sandbox.id.clone(),
        container: name.clone(),
        attempt,
    });
}

#[cfg(test)]
mod tests;

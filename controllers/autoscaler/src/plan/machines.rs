//! The phases of a machine that is being added or removed.
//!
//! ```text
//! Starting --Ready--> (a node of the group) --unneeded--> Draining --no pods--> Deleting --> (gone)
//!     |                          ^                           |                      ^
//!     |                          +------- Restoring <--------+                      |
//!     +--- error or timeout --------------------------------------------------------+
//! ```

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kontiki_client::events::EventType;
use kontiki_scheduler::{cluster::Cluster, model::Node};

use super::{Action, CallResult, Pass, TO_BE_DELETED, eviction, template};
use crate::{
    metrics::CounterEvent,
    provider::{Group, Removal},
    state::{Backoff, GroupState, Machine, Phase, RemovalReason, State, has_elapsed},
};

/// How long after a node is tainted the scheduler may still bind a pod to it. A drain waits this
/// long, or one scan interval if that is shorter.
const BINDING_DELAY: Duration = Duration::from_secs(2);

fn deleting_phase(reason: RemovalReason) -> Phase {
    Phase::Deleting { reason, backoff: Backoff::default() }
}

fn is_unregistered(machine: &Machine) -> bool {
    machine.node.is_none()
}

impl Pass<'_> {
    pub(super) fn apply_result(&mut self, result: &CallResult, state: &mut State) {
        let group = &result.group;
        let now = self.input.now;
        let Some(state) = state.groups.get_mut(group) else { return };
        let is_affected = |machine: &Machine| result.machines.contains(&machine.id);
        if result.is_creation {
            let Some(error) = &result.error else { return };
            let failed: Vec<_> = state
                .machines
                .iter_mut()
                .filter(|machine| is_affected(machine) && machine.is_starting())
                .collect();
            // Do not report twice: by the time a hung call fails, its machines have already timed
            // out.
            if !failed.is_empty() {
                failed.into_iter().for_each(|machine| {
                    machine.enter(deleting_phase(RemovalReason::FailedToStart), now);
                });
                self.fail_scale_up(
                    group,
                    &mut state.backoff,
                    "FailedToScaleUpGroup",
                    "cloudProviderError",
                    error,
                );
            }
            return;
        }
        let Some(index) = state.machines.iter().position(is_affected) else { return };
        let name = state.machines[index].name().to_owned();
        let Phase::Deleting { reason, backoff } = &mut state.machines[index].phase else { return };
        if let Some(error) = &result.error {
            backoff.fail(error, &self.planner.settings, now, self.input.jitter);
            self.actions.push(Action::Count(CounterEvent::ProviderError));
            self.group_event(
                EventType::Warning,
                "ScaleDownFailed",
                format!("cannot delete {name} of group {group}: {error}"),
            );
            return;
        }
        self.actions.push(Action::Count(CounterEvent::Removed(*reason)));
        let event = if *reason == RemovalReason::FailedToStart {
            "DeleteUnregistered"
        } else {
            "ScaleDown"
        };
        self.group_event(EventType::Normal, event, format!("removed {name} from group {group}"));
        state.machines.remove(index);
    }

    fn fail_scale_up(
        &mut self,
        group: &str,
        backoff: &mut Backoff,
        event: &'static str,
        metric: &'static str,
        error: &str,
    ) {
        backoff.fail(error, &self.planner.settings, self.input.now, self.input.jitter);
        self.actions.push(Action::Count(CounterEvent::FailedScaleUp(metric)));
        self.group_event(
            EventType::Warning,
            event,
            format!("scale-up of group {group} failed: {error}"),
        );
    }

    /// Brings a group's state up to date with its nodes, and takes the next step for each of its
    /// machines.
    pub(super) fn advance_machines(
        &mut self,
        group: &Group,
        cluster: &Cluster,
        state: &mut GroupState,
    ) {
        let nodes: BTreeSet<String> =
            group.nodes.iter().filter(|name| cluster.node(name).is_some()).cloned().collect();
        if let Some(target) = group.target_size {
            self.match_target_size(target.min(group.max_size.max(nodes.len())), &nodes, state);
        }
        state.ready = nodes
            .iter()
            .filter_map(|name| cluster.node(name))
            .filter(|info| info.node.status.is_ready)
            .count();
        state.min_size = group.min_size;
        state.max_size = group.max_size;
        state.nodes = nodes;
        self.fail_errored_instances(group, state);

        let mut machines = std::mem::take(&mut state.machines);
        machines.retain_mut(|machine| {
            let node =
                machine.node.as_ref().and_then(|name| cluster.node(name)).map(|info| &info.node);
            if let Some(node) = node {
                self.cancel_removal_for_volumes(machine, node, cluster);
            }
            match machine.phase {
                Phase::Starting { .. } => return self.advance_start(group, machine, node, state),
                Phase::Draining { .. } => self.advance_drain(machine, node),
                Phase::Restoring { was_cordoned } => {
                    // The request that adds the taint may still be under way.
                    let Some(node) = node.filter(|node| is_tainted(node)) else {
                        return !has_elapsed(machine.since, BINDING_DELAY, self.input.now);
                    };
                    self.actions.push(Action::Restore {
                        node: node.metadata.name.clone(),
                        cordoned: was_cordoned,
                    });
                }
                Phase::Deleting { .. } => {}
            }
            true
        });
        for machine in &machines {
            if let Phase::Deleting { backoff, .. } = &machine.phase
                && !backoff.is_active(self.input.now)
                && !self.input.running.contains(&machine.id)
            {
                let expected_machines = machines
                    .iter()
                    .filter(|other| other.is_starting() && is_unregistered(other))
                    .count();
                let removal = Removal {
                    id: machine.id.clone(),
                    node: machine.node.clone(),
                    expected_machines,
                };
                self.actions.push(Action::Delete { group: Arc::new(group.clone()), removal });
            }
        }
        state.machines = machines;
    }

    /// Cancels the removal of a node that holds a volume.
    fn cancel_removal_for_volumes(
        &mut self,
        machine: &mut Machine,
        node: &Node,
        cluster: &Cluster,
    ) {
        if machine.is_being_removed()
            && !self.input.running.contains(&machine.id)
            && let Some(volume) = eviction::volume_blocker(node, cluster)
        {
            self.event(
                "Node",
                &node.metadata,
                EventType::Warning,
                "ScaleDownFailed",
                format!("node is kept: {volume}"),
            );
            let was_cordoned = matches!(machine.phase, Phase::Draining { was_cordoned: true, .. });
            machine.enter(Phase::Restoring { was_cordoned }, self.input.now);
        }
    }

    /// Reconciles the tracked machines with the target size of a provider that names its own
    /// machines. Assigns new nodes to the oldest requests, and adds placeholders for unrequested
    /// machines, which may come from a call that returned an error but took effect.
    fn match_target_size(&self, target: usize, nodes: &BTreeSet<String>, state: &mut GroupState) {
        let new: Vec<&String> = nodes
            .difference(&state.nodes)
            .filter(|name| state.machine_for_node(name).is_none())
            .collect();
        let mut waiting: Vec<_> = state
            .machines
            .iter_mut()
            .filter(|machine| machine.is_starting() && is_unregistered(machine))
            .collect();
        // Prefer requested machines: an unrequested one may be the result of a stale target size.
        waiting.sort_by_key(|machine| machine.phase == Phase::Starting { is_requested: false });
        waiting.into_iter().zip(new).for_each(|(machine, node)| machine.node = Some(node.clone()));

        let missing = target.saturating_sub(nodes.len());
        let mut tracked =
            state.machines.iter().filter(|machine| !nodes.contains(machine.name())).count();
        while tracked > missing {
            let is_placeholder = |machine: &Machine| {
                is_unregistered(machine) && machine.phase == Phase::Starting { is_requested: false }
            };
            let Some(index) = state.machines.iter().rposition(is_placeholder) else { break };
            state.machines.remove(index);
            tracked -= 1;
        }
        if self.input.are_groups_outdated {
            return;
        }
        let now = self.input.now;
        for ordinal in tracked..missing {
            let id = format!("instance-{:x}-{ordinal}", now.as_millisecond());
            state.machines.push(Machine {
                id,
                node: None,
                since: now,
                phase: Phase::Starting { is_requested: false },
            });
        }
    }

    /// Fails one pending request for each instance that the provider could not create.
    fn fail_errored_instances(&mut self, group: &Group, state: &mut GroupState) {
        let already_failed = state
            .machines
            .iter()
            .filter(|machine| is_unregistered(machine) && machine.is_being_removed())
            .count();
        let waiting = state
            .machines
            .iter_mut()
            .filter(|machine| machine.is_starting() && is_unregistered(machine));
        // An outdated list may still show the instances that were just deleted.
        let errors =
            if self.input.are_groups_outdated { &[][..] } else { &group.instance_errors[..] };
        for (machine, error) in waiting.zip(errors.iter().skip(already_failed)) {
            machine.enter(deleting_phase(RemovalReason::FailedToStart), self.input.now);
            self.fail_scale_up(
                &group.name,
                &mut state.backoff,
                "FailedToScaleUpGroup",
                "cloudProviderError",
                error,
            );
        }
    }

    /// Advances a starting machine. Returns false once its node has started and the machine needs
    /// no more tracking.
    fn advance_start(
        &mut self,
        group: &Group,
        machine: &mut Machine,
        node: Option<&Arc<Node>>,
        state: &mut GroupState,
    ) -> bool {
        if let Some(node) = node {
            let mut labels = group.labels.clone();
            labels.retain(|key, _| !node.metadata.labels.contains_key(key));
            if !labels.is_empty() {
                self.actions.push(Action::Label { node: node.metadata.name.clone(), labels });
            } else if state.nodes.contains(&node.metadata.name)
                && template::has_started(node, group)
            {
                state.backoff.failures = 0;
                return false;
            }
        }
        let timeout = group.settings.provision_time;
        if has_elapsed(machine.since, timeout, self.input.now) {
            let milestone = if node.is_some() { "become ready" } else { "join" };
            let error = format!("{} did not {milestone} within {timeout:?}", machine.name());
            self.fail_scale_up(
                &group.name,
                &mut state.backoff,
                "ScaleUpTimedOut",
                "timeout",
                &error,
            );
            let reason = RemovalReason::FailedToStart;
            // Drain a Ready node before deleting it: it may already run pods, for example if only a
            // device resource is missing.
            let phase = match node.filter(|node| node.status.is_ready) {
                Some(node) => {
                    Phase::Draining { tainted: None, was_cordoned: node.spec.unschedulable, reason }
                }
                None => deleting_phase(reason),
            };
            machine.enter(phase, self.input.now);
        }
        true
    }

    fn advance_drain(&mut self, machine: &mut Machine, node: Option<&Arc<Node>>) {
        let now = self.input.now;
        let settings = self.planner.settings;
        let Phase::Draining { tainted, was_cordoned, reason } = &mut machine.phase else { return };
        let was_cordoned = *was_cordoned;
        let reason = *reason;
        let Some(node) = node else { return machine.enter(deleting_phase(reason), now) };
        let name = &node.metadata.name;
        let pods = self.pods_by_node.get(name.as_str()).into_iter().flatten().copied();
        let pods: Vec<_> = pods.filter(|pod| eviction::delays_removal(pod, node, now)).collect();
        let timeout = has_elapsed(machine.since, settings.drain_timeout, now).then(|| {
            let example = pods.first().map(|pod| {
                format!(": pod {}/{} is still there", pod.metadata.namespace, pod.metadata.name)
            });
            format!(
                "the drain did not finish within {:?}{}",
                settings.drain_timeout,
                example.unwrap_or_default()
            )
        });
        let is_drained = pods.is_empty() && is_tainted(node);
        let blocker = eviction::node_blocker(node)
            .or_else(|| pods.iter().find_map(|pod| eviction::pod_blocker(pod)));
        if let Some(blocker) = blocker.or(timeout.filter(|_| !is_drained)) {
            self.event(
                "Node",
                &node.metadata,
                EventType::Warning,
                "ScaleDownFailed",
                format!("node is kept: {blocker}"),
            );
            return machine.enter(Phase::Restoring { was_cordoned }, now);
        }
        if !is_tainted(node) {
            *tainted = None;
            return self.actions.push(Action::Cordon { node: name.clone() });
        }
        if has_elapsed(*tainted.get_or_insert(now), BINDING_DELAY.min(settings.scan_interval), now)
            && is_drained
        {
            return machine.enter(deleting_phase(reason), now);
        }
        for pod in pods.into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
            self.explain(
                "Pod",
                &pod.metadata,
                "ScaleDown",
                format!("evicting the pod in order to remove node {name}"),
            );
            self.actions.push(Action::Evict(Arc::clone(pod)));
        }
    }
}

fn is_tainted(node: &Node) -> bool {
    node.spec.taints.iter().any(|taint| taint.key == TO_BE_DELETED)
}

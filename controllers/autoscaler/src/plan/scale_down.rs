//! Finds unneeded nodes, and starts draining each one once it has been unneeded for long enough.
//!
//! A node is unneeded if it is underutilized or unready, and all its pods can be evicted and
//! rescheduled. Removals are simulated cumulatively, so two candidates never rely on each other's
//! capacity.

use std::{collections::HashMap, sync::Arc};

use kontiki_client::events::EventType;
use kontiki_scheduler::{
    model::{Node, Pod, requests::Requests},
    simulation::Simulation,
};

use super::{Action, Pass, eviction, placement};
use crate::{
    GroupSettings,
    provider::Group,
    state::{GroupState, Machine, Phase, RemovalReason, State, has_elapsed},
};

/// Maximum number of concurrent node removals. Only one of those nodes may have pods to evict.
const REMOVALS_MAX: usize = 10;

#[derive(Debug, thiserror::Error)]
#[error("pod {}/{} fits on no other node", .0.metadata.namespace, .0.metadata.name)]
struct UnmovablePod(Arc<Pod>);

struct Utilization {
    /// The requested fraction of a node.
    fraction: f64,
    /// The node is underutilized below this fraction.
    threshold: f64,
}

struct Candidate<'a> {
    group: &'a Group,
    node: Arc<Node>,
    utilization: f64,
}

impl Pass<'_> {
    pub(super) fn scale_down(
        &mut self,
        groups: &[Group],
        pending: &[Arc<Pod>],
        simulation: &mut Simulation<'_>,
        state: &mut State,
    ) {
        let now = self.input.now;
        let being_removed: Vec<&Machine> = state
            .groups
            .values()
            .flat_map(|group| &group.machines)
            .filter(|machine| machine.is_being_removed())
            .collect();
        let evicts = |machine: &&Machine| {
            matches!(
                machine.phase,
                Phase::Draining { reason, .. } if reason != RemovalReason::Empty,
            )
        };
        // Failing deletions do not count towards `REMOVALS_MAX`, so that they cannot block other
        // removals.
        let is_active = |machine: &&&Machine| {
            !matches!(
                &machine.phase,
                Phase::Deleting { backoff, .. } if backoff.failures > 0,
            )
        };
        let mut removals = being_removed.iter().filter(is_active).count();
        let mut is_evicting = being_removed.iter().any(evicts);
        for name in being_removed.iter().filter_map(|machine| machine.node.as_ref()) {
            // Ignore placement failures: unschedulable pods become pending and trigger a scale-up.
            drop(move_pods(simulation, name));
        }
        placement::place_pending(simulation, pending);

        let mut candidates = self.candidates(groups, simulation, state);
        // Nodes that were already unneeded go first, so that the choice is stable.
        let since = |candidate: &Candidate<'_>| {
            self.planner.unneeded.get(&candidate.node.metadata.uid).copied().unwrap_or(now)
        };
        candidates
            .sort_by(|a, b| since(a).cmp(&since(b)).then(a.utilization.total_cmp(&b.utilization)));
        let mut spare: HashMap<&str, usize> = HashMap::new();
        let previous = std::mem::take(&mut self.planner.unneeded);
        for Candidate { group, node, utilization } in candidates {
            let name = &node.metadata.name;
            let uid = &node.metadata.uid;
            let state = state.groups.entry(group.name.clone()).or_default();
            let spare = spare.entry(&group.name).or_insert_with(|| spare_nodes(group, state));
            let at_minimum =
                (*spare == 0).then(|| format!("group {} is at its minimum size", group.name));
            let checkpoint = simulation.checkpoint();
            if let Some(reason) = self
                .blocker(&node, simulation)
                .or(at_minimum)
                .or_else(|| move_pods(simulation, name).err().map(|error| error.to_string()))
            {
                simulation.roll_back(checkpoint);
                self.explain(
                    "Node",
                    &node.metadata,
                    "NoScaleDown",
                    format!("node is underused, but is kept: {reason}"),
                );
                continue;
            }
            *spare -= 1;
            let since = previous.get(uid).copied().unwrap_or(now);
            let has_pods = self.pods_on(name).any(|pod| eviction::delays_removal(pod, &node, now));
            let (required_time, reason) = match (node.status.is_ready, has_pods) {
                (false, _) => (group.settings.unready_time, RemovalReason::Unready),
                (true, true) => (group.settings.unneeded_time, RemovalReason::Underutilized),
                (true, false) => (group.settings.unneeded_time, RemovalReason::Empty),
            };
            let is_past_cooldown = state
                .last_scale_up
                .is_none_or(|last| has_elapsed(last, self.planner.settings.delay_after_add, now));
            if !has_elapsed(since, required_time, now)
                || !is_past_cooldown
                || removals >= REMOVALS_MAX
                || (has_pods && is_evicting)
            {
                self.planner.unneeded.insert(uid.clone(), since);
                continue;
            }
            removals += 1;
            is_evicting |= has_pods;
            let phase =
                Phase::Draining { tainted: None, was_cordoned: node.spec.unschedulable, reason };
            state.machines.push(Machine {
                id: name.clone(),
                node: Some(name.clone()),
                since: now,
                phase,
            });
            let message = format!(
                "removing the node: {:.0}% of it is requested, and its pods fit elsewhere",
                utilization * 100.0
            );
            self.event("Node", &node.metadata, EventType::Normal, "ScaleDown", message);
            self.actions.push(Action::Cordon { node: name.clone() });
        }
    }

    fn pods_on(&self, node: &str) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods_by_node.get(node).into_iter().flatten().copied()
    }

    /// The underused and the unready nodes of all groups.
    fn candidates<'g>(
        &self,
        groups: &'g [Group],
        simulation: &Simulation<'_>,
        state: &State,
    ) -> Vec<Candidate<'g>> {
        let mut candidates = Vec::new();
        for group in groups.iter().filter(|group| group.problem.is_none()) {
            let Some(state) = state.groups.get(&group.name) else { continue };
            let names = state.nodes.iter().filter(|name| {
                !group.fixed_nodes.contains(*name) && state.machine_for_node(name).is_none()
            });
            for info in names.filter_map(|name| simulation.cluster().node(name)) {
                let Utilization { fraction: utilization, threshold } =
                    utilization(&info.node, self.pods_on(info.name()), &group.settings);
                if utilization < threshold || !info.node.status.is_ready {
                    candidates.push(Candidate { group, node: Arc::clone(&info.node), utilization });
                }
            }
        }
        candidates
    }

    fn blocker(&self, node: &Node, simulation: &Simulation<'_>) -> Option<String> {
        let pod_blocker = |pod: &Arc<Pod>| {
            eviction::pod_blocker(pod)
                .or_else(|| eviction::budget_blocker(pod, simulation.cluster()))
                .or_else(|| eviction::gang_blocker(pod, simulation.cluster()))
        };
        let pods =
            self.pods_on(&node.metadata.name).filter(|pod| eviction::needs_rescheduling(pod));
        // Take the minimum so that every pass reports the same reason.
        eviction::node_blocker(node)
            .or_else(|| eviction::volume_blocker(node, simulation.cluster()))
            .or_else(|| pods.filter_map(pod_blocker).min())
    }
}

/// How many nodes a group has above its minimum. Machines that are starting may still fail, and do
/// not count.
fn spare_nodes(group: &Group, state: &GroupState) -> usize {
    let starting = state.machines.iter().filter(|machine| machine.is_starting()).count();
    state.remaining_size().saturating_sub(starting + group.min_size)
}

fn utilization<'p>(
    node: &Node,
    pods: impl Iterator<Item = &'p Arc<Pod>>,
    settings: &GroupSettings,
) -> Utilization {
    let mut requested = Requests::default();
    let is_ignored =
        |pod: &Pod| settings.ignore_daemon_sets_utilization && eviction::is_node_bound(pod);
    pods.filter(|pod| !is_ignored(pod)).for_each(|pod| requested.add(&pod.spec.requests));
    let allocatable = &node.status.allocatable.amounts;
    let fraction = |requested: i64, allocatable: i64| requested as f64 / allocatable.max(1) as f64;
    match allocatable.others.iter().find(|(resource, _)| resource.ends_with("/gpu")) {
        Some((resource, gpus)) => Utilization {
            fraction: fraction(requested.other(resource), *gpus),
            threshold: settings.gpu_utilization_threshold,
        },
        None => {
            let cpu = fraction(requested.milli_cpu, allocatable.milli_cpu);
            let memory = fraction(requested.memory, allocatable.memory);
            Utilization { fraction: cpu.max(memory), threshold: settings.utilization_threshold }
        }
    }
}

/// Removes a node from the simulation and reschedules its pods, including pods that earlier
/// simulated removals moved onto it.
fn move_pods(simulation: &mut Simulation<'_>, node: &str) -> Result<(), UnmovablePod> {
    let pods = simulation.cluster().node(node).into_iter().flat_map(|info| &info.pods);
    let pods = placement::sort_for_packing(
        pods.filter(|pod| eviction::needs_rescheduling(pod)).cloned().collect(),
    );
    simulation.remove_node(node);
    pods.iter().try_for_each(|pod| match placement::place(simulation, pod, "") {
        Ok(_) => Ok(()),
        Err(_) => Err(UnmovablePod(Arc::clone(pod))),
    })
}

//! Requests nodes for groups below their minimum size, and for pods that fit neither an existing
//! nor a starting node.
//!
//! Groups are chosen by least waste: the group whose new nodes would leave the least CPU and memory
//! unused is scaled up first.

use super::placement::PlacementError;
use std::{collections::HashMap, sync::Arc};

use kontiki_client::events::EventType;
use kontiki_scheduler::{
    cluster::Members,
    model::{Node, Pod, pod::PodSignature, pod_group::RESERVED_SUFFIX},
    simulation::Simulation,
};

use super::{Action, Pass, placement};
use crate::{
    metrics::CounterEvent,
    provider::Group,
    state::{GroupState, Machine, Phase, State},
};

/// The simulated result of scaling up one group for the pending pods.
#[derive(Default)]
struct Estimate {
    nodes: usize,
    placed: Vec<Arc<Pod>>,
    remaining: Vec<Arc<Pod>>,
    /// Why the remaining pods were not placed.
    reasons: HashMap<PodSignature, NoScaleUpReason>,
    /// The unused fractions of CPU and of memory, added up and averaged over the new nodes.
    waste: f64,
}

/// Why no node can be added to a group.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum GroupLimit {
    #[error("not supported")]
    Unsupported,
    #[error("in backoff after failed scale-up")]
    Backoff,
    #[error("max node group size reached")]
    MaxSize,
    #[error("no name is free for a new node")]
    NoFreeName,
}

/// Why a group is not scaled up for a pod.
#[derive(Debug, thiserror::Error)]
enum NoScaleUpReason {
    #[error("no node template")]
    NoTemplate,
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error(transparent)]
    Limit(#[from] GroupLimit),
}

#[derive(Clone, Copy)]
struct Candidate<'a> {
    group: &'a Group,
    template: Option<&'a Node>,
    /// See [`Pass::capacity`].
    capacity: Result<usize, GroupLimit>,
}

impl Pass<'_> {
    /// Returns the pending pods to keep nodes for: all but the gangs that cannot be placed.
    pub(super) fn scale_up(
        &mut self,
        groups: &[Group],
        pending: &[Arc<Pod>],
        simulation: &mut Simulation<'_>,
        state: &mut State,
    ) -> Vec<Arc<Pod>> {
        let mut templates = Vec::new();
        for group in groups {
            let state = state.groups.entry(group.name.clone()).or_default();
            self.update_sample(group, state, simulation.cluster());
            let template = self.template(group);
            let lacks_template =
                template.is_none().then(|| "it has neither a node nor a template".to_owned());
            state.problem = group.problem.clone().or(lacks_template);
            let missing = group.min_size.saturating_sub(state.remaining_size());
            self.request_machines(
                group,
                state,
                missing.min(self.capacity(group, state).unwrap_or(0)),
            );
            templates.push(template);
        }
        if pending.is_empty() {
            return Vec::new();
        }
        let mut candidates = Vec::new();
        for (group, template) in groups.iter().zip(&templates) {
            let state = state.groups.entry(group.name.clone()).or_default();
            for template in state
                .machines
                .iter()
                .filter(|machine| machine.is_starting())
                .filter_map(|_| template.as_ref())
            {
                self.add_node(simulation, template);
            }
            candidates.push(Candidate {
                group,
                template: template.as_ref(),
                capacity: self.capacity(group, state),
            });
        }
        let (gangs, mut to_keep) = placement::split_gangs(simulation.cluster(), pending);
        let singles = to_keep.clone();
        for (key, Members { pending: pods, needed, .. }) in gangs {
            let fits = self.scale_up_for(&mut candidates, &pods, needed, simulation, state);
            let is_reserved =
                simulation.cluster().groups.get(&key).is_some_and(|group| {
                    group.scheduled_condition.message.ends_with(RESERVED_SUFFIX)
                });
            if is_reserved && !fits {
                // The scheduler keeps other pods out of this capacity.
                placement::place_pending(simulation, &pods);
            }
            if is_reserved || fits {
                to_keep.extend(pods);
            }
        }
        self.scale_up_for(&mut candidates, &singles, 0, simulation, state);
        to_keep
    }

    /// Places pods and requests the nodes that they need. If fewer than `needed` would fit, changes
    /// nothing and returns false.
    fn scale_up_for(
        &mut self,
        candidates: &mut [Candidate<'_>],
        pending: &[Arc<Pod>],
        needed: usize,
        simulation: &mut Simulation<'_>,
        state: &mut State,
    ) -> bool {
        let start = simulation.checkpoint();
        let mut remaining_candidates = candidates.to_vec();
        let mut pods = placement::place_pending(simulation, pending);
        let mut chosen = Vec::new();
        let mut estimates = Vec::<Estimate>::new();
        while !pods.is_empty() {
            estimates.clear();
            for Candidate { template, capacity, .. } in &remaining_candidates {
                let checkpoint = simulation.checkpoint();
                estimates.push(self.estimate(simulation, *template, *capacity, &pods));
                simulation.roll_back(checkpoint);
            }
            let useful = estimates.iter().enumerate().filter(|(_, estimate)| estimate.nodes > 0);
            let Some((best, _)) = useful.min_by(|(_, a), (_, b)| a.waste.total_cmp(&b.waste))
            else {
                break;
            };
            let Candidate { template, capacity, .. } = remaining_candidates[best];
            let Estimate { nodes, placed, remaining, .. } =
                self.estimate(simulation, template, capacity, &pods);
            remaining_candidates[best].capacity = capacity.map(|capacity| capacity - nodes);
            pods = remaining;
            chosen.push((best, nodes, placed));
        }
        let fitting = pending.len() - pods.len();
        let gang_reason = (fitting < needed).then(|| {
            format!(
                "its PodGroup needs {needed} pods placed together, but at most {fitting} would fit"
            )
        });
        for pod in &pods {
            let reason = |(Candidate { group, .. }, estimate): (&Candidate<'_>, &Estimate)| {
                Some(format!("{}: {}", group.name, estimate.reasons.get(&pod.signature)?))
            };
            let reasons: Vec<String> = gang_reason
                .iter()
                .cloned()
                .chain(remaining_candidates.iter().zip(&estimates).filter_map(reason))
                .collect();
            let reasons =
                if reasons.is_empty() { "no node group".to_owned() } else { reasons.join("; ") };
            self.explain(
                "Pod",
                &pod.metadata,
                "NotTriggerScaleUp",
                format!("pod didn't trigger scale-up: {reasons}"),
            );
        }
        if gang_reason.is_some() {
            simulation.roll_back(start);
            return false;
        }
        for (index, nodes, placed) in chosen {
            let group = candidates[index].group;
            let state = state.groups.entry(group.name.clone()).or_default();
            let name = &group.name;
            let size = state.size();
            let message = format!(
                "pod triggered scale-up: [{{{name} {size}->{} (max: {})}}]",
                size + nodes,
                group.max_size
            );
            for pod in &placed {
                self.explain("Pod", &pod.metadata, "TriggeredScaleUp", message.clone());
            }
            self.request_machines(group, state, nodes);
            candidates[index].capacity = self.capacity(group, state);
        }
        true
    }

    /// Returns how many machines can be added to a group (at least one), or the reason why the
    /// group cannot grow.
    fn capacity(&self, group: &Group, state: &GroupState) -> Result<usize, GroupLimit> {
        // Do not scale up while an unregistered machine is being deleted: the deletion resets the
        // target size to the requests that existed when it started.
        let is_cleaning_up = state
            .machines
            .iter()
            .any(|machine| machine.node.is_none() && machine.is_being_removed());
        match group.max_size.saturating_sub(state.size()) {
            _ if group.problem.is_some() => Err(GroupLimit::Unsupported),
            _ if state.backoff.is_active(self.input.now) || is_cleaning_up => {
                Err(GroupLimit::Backoff)
            }
            0 => Err(GroupLimit::MaxSize),
            free => Some(free.min(free_names(group, state).count()))
                .filter(|free| *free > 0)
                .ok_or(GroupLimit::NoFreeName),
        }
    }

    /// Adds up to `capacity` nodes to the simulation, each only if it makes another pod
    /// schedulable.
    fn estimate(
        &self,
        simulation: &mut Simulation<'_>,
        template: Option<&Node>,
        capacity: Result<usize, GroupLimit>,
        pods: &[Arc<Pod>],
    ) -> Estimate {
        let mut estimate = Estimate::default();
        let mut added = Vec::new();
        for pod in pods {
            if estimate.reasons.contains_key(&pod.signature) {
                estimate.remaining.push(Arc::clone(pod));
                continue;
            }
            let placed = placement::place(simulation, pod, "").or_else(|_| {
                let template = template.ok_or(NoScaleUpReason::NoTemplate)?;
                let checkpoint = simulation.checkpoint();
                let node = self.add_node(simulation, template);
                // A filter rejection is the more useful reason, so the capacity is checked second.
                let placed = placement::place(simulation, pod, &node)
                    .map_err(NoScaleUpReason::from)
                    .and_then(|placed| match capacity {
                        Ok(capacity) if added.len() < capacity => Ok(placed),
                        Ok(_) => Err(GroupLimit::MaxSize.into()),
                        Err(limit) => Err(limit.into()),
                    });
                if placed.is_ok() {
                    added.push(node);
                } else {
                    simulation.roll_back(checkpoint);
                }
                placed
            });
            match placed {
                Ok(_) => estimate.placed.push(Arc::clone(pod)),
                Err(reason) => {
                    estimate.reasons.insert(pod.signature, reason);
                    estimate.remaining.push(Arc::clone(pod));
                }
            }
        }
        let unused =
            |requested: i64, allocatable: i64| 1.0 - requested as f64 / allocatable.max(1) as f64;
        for info in added.iter().filter_map(|name| simulation.cluster().node(name)) {
            let requested = &info.requested;
            let amounts = &info.node.status.allocatable.amounts;
            estimate.waste += (unused(requested.milli_cpu, amounts.milli_cpu)
                + unused(requested.memory, amounts.memory))
                / added.len() as f64;
        }
        Estimate { nodes: added.len(), ..estimate }
    }

    /// Records `count` new machines, and has the provider create them.
    fn request_machines(&mut self, group: &Group, state: &mut GroupState, count: usize) {
        let ids: Vec<String> = free_names(group, state).take(count).cloned().collect();
        if ids.is_empty() {
            return;
        }
        let now = self.input.now;
        let size = state.size();
        let is_named = group.target_size.is_none();
        for id in &ids {
            let phase = Phase::Starting { is_requested: true };
            state.machines.push(Machine {
                id: id.clone(),
                node: is_named.then(|| id.clone()),
                since: now,
                phase,
            });
        }
        state.last_scale_up = Some(now);
        let message = format!(
            "Scale-up: setting group {} size to {} instead of {size} (max: {})",
            group.name,
            state.size(),
            group.max_size
        );
        self.group_event(EventType::Normal, "ScaledUpGroup", message);
        self.actions.push(Action::Count(CounterEvent::ScaledUp(ids.len())));
        let group = Arc::new(group.clone());
        let calls = ids.chunks(if is_named { 1 } else { ids.len() });
        self.actions.extend(
            calls.map(|ids| Action::Create { group: Arc::clone(&group), machines: ids.to_vec() }),
        );
    }
}

fn free_names<'a>(group: &'a Group, state: &'a GroupState) -> impl Iterator<Item = &'a String> {
    group.new_names.iter().filter(|name| {
        !state.nodes.contains(*name) && state.machines.iter().all(|machine| machine.id != **name)
    })
}

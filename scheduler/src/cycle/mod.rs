//! The scheduling cycle: takes a pod and the cluster, and returns a node or the reasons why none
//! fits. Pure except for results cached from earlier cycles for speed: the same cluster state
//! yields the same decision.

#[cfg(test)]
mod index_tests;
pub mod message;
mod search;
mod shapes;
#[cfg(test)]
pub(crate) mod tests;

use std::{collections::BTreeSet, sync::Arc};

pub use self::search::wanted;
use self::{
    search::{Found, candidates, search},
    shapes::Shapes,
};
use crate::{
    cluster::{Cluster, NodeInfo},
    devices::{DeviceRequests, result as devices},
    metrics::{ExtensionPoint, StepStatus},
    model::Pod,
    plugins::{
        self, Rejection,
        default_preemption::{self, Preemption},
        dynamic_resources,
        global::Global,
        inter_pod_affinity,
        local::{Local, PodContext},
        node_affinity, normalized, pod_topology_spread, taint_toleration, volume_binding,
        volume_restrictions, volume_zone,
    },
};

/// The result of a scheduling cycle.
#[derive(Clone, Debug)]
pub enum Decision {
    /// A node was selected.
    Node {
        name: String,
        /// Volume bindings and provisioning to complete before the pod is bound.
        volumes: volume_binding::Plan,
        /// Device allocations and reservations to write before the pod is bound.
        devices: devices::Plan,
    },
    /// The pod is unschedulable.
    Refused(Box<Refused>),
}

/// Why a pod is unschedulable, and the follow-up actions.
#[derive(Clone, Debug, PartialEq)]
pub struct Refused {
    /// The `FailedScheduling` message, worded as in Kubernetes.
    pub message: String,
    /// Plugins that rejected the pod. Cluster events relevant to them may make it schedulable.
    pub plugins: BTreeSet<&'static str>,
    /// The node and victims, if preemption can help.
    pub preemption: Option<Preemption>,
    /// Whether to clear the pod's nominated node.
    pub forgets_nomination: bool,
    /// A ResourceClaim to deallocate, because the pod cannot run where its devices are.
    pub release: Option<String>,
    /// Whether an error prevented a decision. An autoscaler cannot help such a pod by adding nodes.
    pub is_undecided: bool,
}

/// Runs scheduling cycles, caching per-node results for each pod shape.
#[derive(Default)]
pub struct Scheduler {
    shapes: Shapes,
    /// Index at which the next search starts, so that all nodes are evaluated equally often.
    start: usize,
    /// Round-robin counter for breaking ties between nodes.
    turn: usize,
}

impl Scheduler {
    /// Runs one scheduling cycle. The cluster's node order must be fresh ([`Cluster::reorder`]).
    /// `ended` is called after each extension point, so that the caller can time it.
    pub fn decide(
        &mut self,
        pod: &Arc<Pod>,
        cluster: &Cluster,
        ended: &mut dyn FnMut(ExtensionPoint, StepStatus),
    ) -> Decision {
        if cluster.is_empty() {
            return Decision::Refused(Box::new(Refused {
                message: "no nodes available to schedule pods".to_owned(),
                plugins: BTreeSet::new(),
                preemption: None,
                forgets_nomination: true,
                release: None,
                is_undecided: false,
            }));
        }
        self.turn = self.turn.wrapping_add(1);
        if let Some(refusal) = pre_filter(pod, cluster) {
            ended(ExtensionPoint::PreFilter, StepStatus::UnschedulableAndUnresolvable);
            return unresolvable(
                &refusal,
                message::before_filters(cluster.len(), &refusal, None),
                false,
            );
        }
        let shape = self.shapes.of(pod, cluster);
        if let Some(refusal) = dynamic_resources::before_filters(&shape.subject) {
            ended(ExtensionPoint::PreFilter, StepStatus::UnschedulableAndUnresolvable);
            let why = default_preemption::pre_filter_message(pod, cluster);
            let forgets_nomination = !pod.spec.never_preempts;
            let message = message::before_filters(cluster.len(), &refusal, Some(&why));
            return unresolvable(&refusal, message, forgets_nomination);
        }
        ended(ExtensionPoint::PreFilter, StepStatus::Success);
        let Found { shape, fitting, refusals, left_out, evaluated, global } =
            match search(pod, candidates(pod, cluster, self.start), cluster, shape) {
                Ok(found) => found,
                Err(refusal) => return unresolvable(&refusal, message::aborted(&refusal), true),
            };
        ended(ExtensionPoint::Filter, StepStatus::Success);
        if fitting.is_empty() {
            let refused: Vec<_> = refusals
                .into_iter()
                .map(|(slot, refusal)| (cluster.at(slot), shape.local(slot), refusal))
                .collect();
            let refused =
                self::refuse(pod, &shape.subject, cluster, &global, &refused, left_out, self.turn);
            let has_room = refused.preemption.is_some();
            ended(
                ExtensionPoint::PostFilter,
                if has_room { StepStatus::Success } else { StepStatus::Unschedulable },
            );
            return Decision::Refused(Box::new(refused));
        }
        self.start = (self.start + evaluated) % cluster.len();
        let known: Vec<(&NodeInfo, &Local)> =
            fitting.iter().map(|slot| (cluster.at(*slot), shape.local(*slot))).collect();
        // Skip scoring if only one node is feasible, or if the pod's nominated node is feasible.
        let only = known.first().filter(|_| known.len() == 1);
        let settled = only.or_else(|| {
            known.iter().find(|(info, _)| info.name() == pod.status.nominated_node_name)
        });
        let chosen = settled.copied().unwrap_or_else(|| {
            let best = known[best(&totals(&shape.subject, &global, &known), self.turn)];
            ended(ExtensionPoint::Score, StepStatus::Success);
            best
        });
        let Selection { node: name, volumes, devices } =
            selection(pod, &shape.subject, chosen.0, cluster);
        Decision::Node { name, volumes, devices }
    }

    /// Selects a node for one pod of a gang, without preemption.
    pub(crate) fn select(
        &mut self,
        pod: &Arc<Pod>,
        cluster: &Cluster,
        choice: Choice<'_>,
    ) -> Result<Selection, Misfit> {
        let everywhere = |refusal: Rejection| Misfit {
            message: format!("{}.", refusal.reasons.join(", ")),
            release: None,
        };
        pre_filter(pod, cluster).map(everywhere).map_or(Ok(()), Err)?;
        let shape = self.shapes.of(pod, cluster);
        dynamic_resources::before_filters(&shape.subject).map(everywhere).map_or(Ok(()), Err)?;
        let found = match choice {
            Choice::Only(node) => search(pod, cluster.slot_of(node).into_iter(), cluster, shape),
            Choice::Best | Choice::First => {
                search(pod, candidates(pod, cluster, 0), cluster, shape)
            }
        };
        let Found { shape, fitting, refusals, left_out, global, .. } = found.map_err(everywhere)?;
        let known: Vec<(&NodeInfo, &Local)> =
            fitting.iter().map(|slot| (cluster.at(*slot), shape.local(*slot))).collect();
        let chosen = match choice {
            Choice::Best if known.len() > 1 => {
                known.get(best(&totals(&shape.subject, &global, &known), 0))
            }
            _ => known.iter().min_by_key(|(info, _)| info.name()),
        };
        chosen.map(|(info, _)| selection(pod, &shape.subject, info, cluster)).ok_or_else(|| {
            let refused = || refusals.iter().map(|(slot, refusal)| (cluster.at(*slot), refusal));
            Misfit {
                message: message::after_filters(
                    cluster.len(),
                    refused().map(|(_, refusal)| refusal),
                    left_out,
                    "",
                    None,
                ),
                release: dynamic_resources::claim_to_deallocate(&shape.subject, refused())
                    .map(|claim| (Arc::clone(pod), claim)),
            }
        })
    }

    /// Runs only the filters, without scoring or preemption. Returns an error for a rejection that
    /// applies to all nodes. The cluster's node order must be up to date ([`Cluster::reorder`]).
    pub fn filter<'a>(
        &mut self,
        pod: &Arc<Pod>,
        cluster: &'a Cluster,
    ) -> Result<Filtered<'a>, Rejection> {
        pre_filter(pod, cluster).map_or(Ok(()), Err)?;
        let shape = self.shapes.of(pod, cluster);
        dynamic_resources::before_filters(&shape.subject).map_or(Ok(()), Err)?;
        let found = search(pod, candidates(pod, cluster, 0), cluster, shape)?;
        Ok(Filtered {
            feasible: found.fitting.iter().map(|slot| cluster.at(*slot)).collect(),
            rejected: found
                .refusals
                .into_iter()
                .map(|(slot, rejection)| (cluster.at(slot), rejection))
                .collect(),
        })
    }
}

/// The result of [`Scheduler::filter`]. In a large cluster the search ends once [`wanted`] nodes
/// are feasible.
pub struct Filtered<'a> {
    /// Nodes that pass all filters.
    pub feasible: Vec<&'a NodeInfo>,
    /// The nodes that were checked and failed a filter, each with its first rejection.
    pub rejected: Vec<(&'a NodeInfo, Rejection)>,
}

/// How [`Scheduler::select`] chooses among the feasible nodes.
#[derive(Clone, Copy)]
pub(crate) enum Choice<'a> {
    /// The highest score.
    Best,
    /// The first by name, as the cluster autoscaler packs pods.
    First,
    Only(&'a str),
}

/// Why [`Scheduler::select`] found no node.
#[derive(Default)]
pub(crate) struct Misfit {
    pub message: String,
    /// The pod and its ResourceClaim; see [`Refused::release`].
    pub release: Option<(Arc<Pod>, String)>,
}

/// A selected node, and the pod's volumes and devices on that node.
pub(crate) struct Selection {
    pub node: String,
    pub volumes: volume_binding::Plan,
    pub devices: devices::Plan,
}

fn selection(pod: &Pod, subject: &PodContext, info: &NodeInfo, cluster: &Cluster) -> Selection {
    let volumes = if pod.spec.claims.is_empty() {
        volume_binding::Plan::default()
    } else {
        volume_binding::plan(pod, info, cluster).unwrap_or_default()
    };
    Selection {
        node: info.name().to_owned(),
        volumes,
        devices: dynamic_resources::prepare(subject, info),
    }
}

fn pre_filter(pod: &Pod, cluster: &Cluster) -> Option<Rejection> {
    node_affinity::before_filters(pod)
        .or_else(|| volume_restrictions::before_filters(pod, cluster))
        .or_else(|| volume_binding::before_filters(pod, cluster))
        .or_else(|| volume_zone::before_filters(pod, cluster))
}

/// Builds the decision for a rejection that applies to all nodes.
fn unresolvable(refusal: &Rejection, message: String, forgets_nomination: bool) -> Decision {
    let plugins = BTreeSet::from([refusal.plugin]);
    let is_undecided = refusal.everywhere;
    Decision::Refused(Box::new(Refused {
        message,
        plugins,
        preemption: None,
        forgets_nomination,
        release: None,
        is_undecided,
    }))
}

fn refuse(
    pod: &Arc<Pod>,
    subject: &PodContext,
    cluster: &Cluster,
    global: &Global<'_>,
    refused: &[(&NodeInfo, &Local, Rejection)],
    left_out: usize,
    turn: usize,
) -> Refused {
    let mut plugins: BTreeSet<&'static str> =
        refused.iter().map(|(_, _, refusal)| refusal.plugin).collect();
    if left_out > 0 {
        plugins.insert(node_affinity::NAME);
    }
    let devices = subject.devices.as_ref().ok();
    if devices.is_some_and(|devices| !devices.extended.is_empty()) {
        // If device plugins lack capacity, a DRA driver may still publish devices for the extended
        // resource.
        plugins.insert(dynamic_resources::NAME);
    }
    let release = dynamic_resources::claim_to_deallocate(
        subject,
        refused.iter().map(|(info, _, refusal)| (*info, refusal)),
    );
    let claims = match &release {
        Some(_) => message::CLAIM_RELEASED,
        None if devices.is_none_or(DeviceRequests::is_nothing) => message::NO_CLAIMS,
        None => message::CLAIMS_KEPT,
    };
    let outcome = default_preemption::preempt(pod, subject, cluster, global, refused, turn);
    let reasons = refused.iter().map(|(_, _, refusal)| refusal);
    let (preemption, forgets_nomination, after) = match outcome {
        default_preemption::Outcome::Found(preemption) => (Some(preemption), false, None),
        default_preemption::Outcome::NotEligible(why) => (None, false, Some(why)),
        default_preemption::Outcome::Nothing(why) => (None, true, Some(why)),
    };
    let message =
        message::after_filters(cluster.len(), reasons, left_out, claims, after.as_deref());
    Refused { message, plugins, preemption, forgets_nomination, release, is_undecided: false }
}

/// Returns the weighted total score of each feasible node, in input order.
fn totals(subject: &PodContext, global: &Global<'_>, fitting: &[(&NodeInfo, &Local)]) -> Vec<i64> {
    let mut totals: Vec<i64> = fitting.iter().map(|(_, local)| local.scores.settled).collect();
    let mut add = |weight: i64, scores: Vec<i64>| {
        totals.iter_mut().zip(scores).for_each(|(total, score)| *total += weight * score)
    };
    let raw = |of: fn(&plugins::local::Scores) -> i64, reversed| {
        let mut scores: Vec<i64> = fitting.iter().map(|(_, local)| of(&local.scores)).collect();
        normalized(&mut scores, reversed);
        scores
    };
    add(taint_toleration::WEIGHT, raw(|scores| scores.taints, true));
    add(node_affinity::WEIGHT, raw(|scores| scores.affinity, false));
    add(dynamic_resources::WEIGHT, raw(|scores| scores.devices, false));
    if let Some(scores) = pod_topology_spread::scores(global, subject, fitting) {
        add(pod_topology_spread::WEIGHT, scores);
    }
    if let Some(scores) = inter_pod_affinity::scores(global, fitting) {
        add(inter_pod_affinity::WEIGHT, scores);
    }
    totals
}

/// Returns the index of the highest score, breaking ties round-robin.
fn best(totals: &[i64], turn: usize) -> usize {
    let highest = totals.iter().copied().max().unwrap_or(0);
    let equals: Vec<usize> = totals
        .iter()
        .enumerate()
        .filter(|(_, total)| **total == highest)
        .map(|(index, _)| index)
        .collect();
    equals[turn % equals.len()]
}

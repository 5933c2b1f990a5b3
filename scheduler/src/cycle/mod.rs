//! The scheduling cycle: takes a pod and the cluster, and returns a node or the reasons why none
//! fits. Pure except for results cached from earlier cycles for speed: the same cluster state
//! yields the same decision.

#[cfg(test)]
mod index_tests;
pub mod message;
mod result_cache;
mod search;
#[cfg(test)]
pub(crate) mod tests;

use std::{collections::BTreeSet, sync::Arc};

pub use self::search::feasible_nodes_to_find;
use self::{
    result_cache::ResultCache,
    search::{SearchResult, candidates, search},
};
use crate::{
    cluster::{Cluster, NodeInfo},
    devices::{DeviceRequests, result as devices},
    metrics::{ExtensionPoint, StatusCode},
    model::Pod,
    plugins::{
        self, Rejection,
        cluster_counts::ClusterCounts,
        default_preemption::{self, Preemption},
        dynamic_resources, inter_pod_affinity, node_affinity,
        node_result::{NodeResult, PodContext},
        normalize, pod_topology_spread, taint_toleration, volume_binding, volume_restrictions,
        volume_zone,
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

    Unschedulable(Box<SchedulingFailure>),
}

/// Why a pod is unschedulable, and the follow-up actions.
#[derive(Clone, Debug, PartialEq)]
pub struct SchedulingFailure {
    /// The `FailedScheduling` message, worded as in Kubernetes.
    pub message: String,
    /// Plugins that rejected the pod. Cluster events relevant to them may make it schedulable.
    pub plugins: BTreeSet<&'static str>,
    /// The node and victims, if preemption can help.
    pub preemption: Option<Preemption>,
    /// Whether to clear the pod's nominated node.
    pub clears_nomination: bool,
    /// A ResourceClaim to deallocate, because the pod cannot run where its devices are.
    pub claim_to_deallocate: Option<String>,
    /// Whether an error prevented a decision. An autoscaler cannot help such a pod by adding nodes.
    pub is_error: bool,
}

/// Runs scheduling cycles, caching per-node results for each pod signature.
#[derive(Default)]
pub struct Scheduler {
    result_cache: ResultCache,
    /// Index at which the next search starts, so that all nodes are evaluated equally often.
    start: usize,
    /// Counts cycles, to break ties between nodes.
    round_robin: usize,
}

impl Scheduler {
    /// Runs one scheduling cycle. The cluster's node order must be fresh ([`Cluster::reorder`]).
    /// `on_extension_point` is called after each extension point, so that the caller can time it.
    pub fn decide(
        &mut self,
        pod: &Arc<Pod>,
        cluster: &Cluster,
        on_extension_point: &mut dyn FnMut(ExtensionPoint, StatusCode),
    ) -> Decision {
        if cluster.is_empty() {
            return Decision::Unschedulable(Box::new(SchedulingFailure {
                message: "no nodes available to schedule pods".to_owned(),
                plugins: BTreeSet::new(),
                preemption: None,
                clears_nomination: true,
                claim_to_deallocate: None,
                is_error: false,
            }));
        }
        self.round_robin = self.round_robin.wrapping_add(1);
        if let Some(rejection) = pre_filter(pod, cluster) {
            on_extension_point(ExtensionPoint::PreFilter, StatusCode::UnschedulableAndUnresolvable);
            return unresolvable_decision(
                &rejection,
                message::pre_filter_failure(cluster.len(), &rejection, None),
                false,
            );
        }
        let cached = self.result_cache.entry(pod, cluster);
        if let Some(rejection) = dynamic_resources::pre_filter(&cached.context) {
            on_extension_point(ExtensionPoint::PreFilter, StatusCode::UnschedulableAndUnresolvable);
            let reason = default_preemption::pre_filter_message(pod, cluster);
            let clears_nomination = !pod.spec.never_preempts;
            let message = message::pre_filter_failure(cluster.len(), &rejection, Some(&reason));
            return unresolvable_decision(&rejection, message, clears_nomination);
        }
        on_extension_point(ExtensionPoint::PreFilter, StatusCode::Success);
        let SearchResult { cached, feasible, rejections, excluded, evaluated, cluster_counts } =
            match search(pod, candidates(pod, cluster, self.start), cluster, cached) {
                Ok(search_result) => search_result,
                Err(rejection) => {
                    return unresolvable_decision(
                        &rejection,
                        message::filter_error(&rejection),
                        true,
                    );
                }
            };
        on_extension_point(ExtensionPoint::Filter, StatusCode::Success);
        if feasible.is_empty() {
            let rejected: Vec<_> = rejections
                .into_iter()
                .map(|(slot, rejection)| {
                    (cluster.node_at(slot), cached.node_result(slot), rejection)
                })
                .collect();
            let failure = post_filter(
                pod,
                &cached.context,
                cluster,
                &cluster_counts,
                &rejected,
                excluded,
                self.round_robin,
            );
            let can_preempt = failure.preemption.is_some();
            on_extension_point(
                ExtensionPoint::PostFilter,
                if can_preempt { StatusCode::Success } else { StatusCode::Unschedulable },
            );
            return Decision::Unschedulable(Box::new(failure));
        }
        self.start = (self.start + evaluated) % cluster.len();
        let results: Vec<(&NodeInfo, &NodeResult)> = feasible
            .iter()
            .map(|slot| (cluster.node_at(*slot), cached.node_result(*slot)))
            .collect();
        // Skip scoring if only one node is feasible, or if the pod's nominated node is feasible.
        let only = results.first().filter(|_| results.len() == 1);
        let preselected = only.or_else(|| {
            results.iter().find(|(info, _)| info.name() == pod.status.nominated_node_name)
        });
        let chosen = preselected.copied().unwrap_or_else(|| {
            let best = results[highest_score_index(
                &total_scores(&cached.context, &cluster_counts, &results),
                self.round_robin,
            )];
            on_extension_point(ExtensionPoint::Score, StatusCode::Success);
            best
        });
        let Selection { node: name, volumes, devices } =
            plan_selection(pod, &cached.context, chosen.0, cluster);
        Decision::Node { name, volumes, devices }
    }

    /// Selects a node for one pod of a gang, without preemption.
    pub(crate) fn select(
        &mut self,
        pod: &Arc<Pod>,
        cluster: &Cluster,
        choice: NodeChoice<'_>,
    ) -> Result<Selection, FitError> {
        let fit_error = |rejection: Rejection| FitError {
            message: format!("{}.", rejection.reasons.join(", ")),
            claim_to_deallocate: None,
        };
        pre_filter(pod, cluster).map(fit_error).map_or(Ok(()), Err)?;
        let cached = self.result_cache.entry(pod, cluster);
        dynamic_resources::pre_filter(&cached.context).map(fit_error).map_or(Ok(()), Err)?;
        let search_result = match choice {
            NodeChoice::Only(node) => {
                search(pod, cluster.slot_of(node).into_iter(), cluster, cached)
            }
            NodeChoice::Best | NodeChoice::First => {
                search(pod, candidates(pod, cluster, 0), cluster, cached)
            }
        };
        let SearchResult { cached, feasible, rejections, excluded, cluster_counts, .. } =
            search_result.map_err(fit_error)?;
        let results: Vec<(&NodeInfo, &NodeResult)> = feasible
            .iter()
            .map(|slot| (cluster.node_at(*slot), cached.node_result(*slot)))
            .collect();
        let chosen = match choice {
            NodeChoice::Best if results.len() > 1 => results.get(highest_score_index(
                &total_scores(&cached.context, &cluster_counts, &results),
                0,
            )),
            _ => results.iter().min_by_key(|(info, _)| info.name()),
        };
        chosen.map(|(info, _)| plan_selection(pod, &cached.context, info, cluster)).ok_or_else(
            || {
                let rejected = || {
                    rejections.iter().map(|(slot, rejection)| (cluster.node_at(*slot), rejection))
                };
                FitError {
                    message: message::filter_failure(
                        cluster.len(),
                        rejected().map(|(_, rejection)| rejection),
                        excluded,
                        "",
                        None,
                    ),
                    claim_to_deallocate: dynamic_resources::claim_to_deallocate(
                        &cached.context,
                        rejected(),
                    )
                    .map(|claim| (Arc::clone(pod), claim)),
                }
            },
        )
    }

    /// Runs only the filters, without scoring or preemption. Returns an error for a rejection that
    /// applies to all nodes. The cluster's node order must be up to date ([`Cluster::reorder`]).
    pub fn filter<'a>(
        &mut self,
        pod: &Arc<Pod>,
        cluster: &'a Cluster,
    ) -> Result<FilterResult<'a>, Rejection> {
        pre_filter(pod, cluster).map_or(Ok(()), Err)?;
        let cached = self.result_cache.entry(pod, cluster);
        dynamic_resources::pre_filter(&cached.context).map_or(Ok(()), Err)?;
        let search_result = search(pod, candidates(pod, cluster, 0), cluster, cached)?;
        Ok(FilterResult {
            feasible: search_result.feasible.iter().map(|slot| cluster.node_at(*slot)).collect(),
            rejected: search_result
                .rejections
                .into_iter()
                .map(|(slot, rejection)| (cluster.node_at(slot), rejection))
                .collect(),
        })
    }
}

/// The result of [`Scheduler::filter`]. In a large cluster the search ends once
/// [`feasible_nodes_to_find`] nodes are feasible.
pub struct FilterResult<'a> {
    /// Nodes that pass all filters.
    pub feasible: Vec<&'a NodeInfo>,
    /// The nodes that were checked and failed a filter, each with its first rejection.
    pub rejected: Vec<(&'a NodeInfo, Rejection)>,
}

/// How [`Scheduler::select`] chooses among the feasible nodes.
#[derive(Clone, Copy)]
pub(crate) enum NodeChoice<'a> {
    /// The highest score.
    Best,
    /// The first by name, as the cluster autoscaler packs pods.
    First,
    Only(&'a str),
}

/// Why [`Scheduler::select`] found no node.
#[derive(Default)]
pub(crate) struct FitError {
    pub message: String,
    /// The pod and its ResourceClaim; see [`SchedulingFailure::claim_to_deallocate`].
    pub claim_to_deallocate: Option<(Arc<Pod>, String)>,
}

/// A selected node, and the pod's volumes and devices on that node.
pub(crate) struct Selection {
    pub node: String,
    pub volumes: volume_binding::Plan,
    pub devices: devices::Plan,
}

fn plan_selection(
    pod: &Pod,
    context: &PodContext,
    info: &NodeInfo,
    cluster: &Cluster,
) -> Selection {
    let volumes = if pod.spec.claims.is_empty() {
        volume_binding::Plan::default()
    } else {
        volume_binding::plan(pod, info, cluster).unwrap_or_default()
    };
    Selection {
        node: info.name().to_owned(),
        volumes,
        devices: dynamic_resources::plan_for_node(context, info),
    }
}

fn pre_filter(pod: &Pod, cluster: &Cluster) -> Option<Rejection> {
    node_affinity::pre_filter(pod)
        .or_else(|| volume_restrictions::pre_filter(pod, cluster))
        .or_else(|| volume_binding::pre_filter(pod, cluster))
        .or_else(|| volume_zone::pre_filter(pod, cluster))
}

/// Builds the decision for a rejection that applies to all nodes.
fn unresolvable_decision(
    rejection: &Rejection,
    message: String,
    clears_nomination: bool,
) -> Decision {
    let plugins = BTreeSet::from([rejection.plugin]);
    let is_error = rejection.is_fatal;
    Decision::Unschedulable(Box::new(SchedulingFailure {
        message,
        plugins,
        preemption: None,
        clears_nomination,
        claim_to_deallocate: None,
        is_error,
    }))
}

fn post_filter(
    pod: &Arc<Pod>,
    context: &PodContext,
    cluster: &Cluster,
    cluster_counts: &ClusterCounts<'_>,
    rejected: &[(&NodeInfo, &NodeResult, Rejection)],
    excluded: usize,
    round_robin: usize,
) -> SchedulingFailure {
    let mut plugins: BTreeSet<&'static str> =
        rejected.iter().map(|(_, _, rejection)| rejection.plugin).collect();
    if excluded > 0 {
        plugins.insert(node_affinity::NAME);
    }
    let devices = context.devices.as_ref().ok();
    if devices.is_some_and(|devices| !devices.extended.is_empty()) {
        // If device plugins lack capacity, a DRA driver may still publish devices for the extended
        // resource.
        plugins.insert(dynamic_resources::NAME);
    }
    let claim_to_deallocate = dynamic_resources::claim_to_deallocate(
        context,
        rejected.iter().map(|(info, _, rejection)| (*info, rejection)),
    );
    let claims_message = match &claim_to_deallocate {
        Some(_) => message::CLAIM_DEALLOCATED,
        None if devices.is_none_or(DeviceRequests::is_empty) => message::NO_CLAIMS,
        None => message::STILL_UNSCHEDULABLE,
    };
    let outcome =
        default_preemption::preempt(pod, context, cluster, cluster_counts, rejected, round_robin);
    let reasons = rejected.iter().map(|(_, _, rejection)| rejection);
    let (preemption, clears_nomination, preemption_message) = match outcome {
        default_preemption::Outcome::Found(preemption) => (Some(preemption), false, None),
        default_preemption::Outcome::NotEligible(reason) => (None, false, Some(reason)),
        default_preemption::Outcome::NoCandidate(reason) => (None, true, Some(reason)),
    };
    let message = message::filter_failure(
        cluster.len(),
        reasons,
        excluded,
        claims_message,
        preemption_message.as_deref(),
    );
    SchedulingFailure {
        message,
        plugins,
        preemption,
        clears_nomination,
        claim_to_deallocate,
        is_error: false,
    }
}

/// Returns the weighted total score of each feasible node, in input order.
fn total_scores(
    context: &PodContext,
    cluster_counts: &ClusterCounts<'_>,
    feasible: &[(&NodeInfo, &NodeResult)],
) -> Vec<i64> {
    let mut totals: Vec<i64> =
        feasible.iter().map(|(_, node_result)| node_result.scores.weighted_sum).collect();
    let mut add = |weight: i64, scores: Vec<i64>| {
        totals.iter_mut().zip(scores).for_each(|(total, score)| *total += weight * score);
    };
    let normalized = |score_of: fn(&plugins::node_result::Scores) -> i64, reversed| {
        let mut scores: Vec<i64> =
            feasible.iter().map(|(_, node_result)| score_of(&node_result.scores)).collect();
        normalize(&mut scores, reversed);
        scores
    };
    add(taint_toleration::WEIGHT, normalized(|scores| scores.taints, true));
    add(node_affinity::WEIGHT, normalized(|scores| scores.affinity, false));
    add(dynamic_resources::WEIGHT, normalized(|scores| scores.devices, false));
    if let Some(scores) = pod_topology_spread::scores(cluster_counts, context, feasible) {
        add(pod_topology_spread::WEIGHT, scores);
    }
    if let Some(scores) = inter_pod_affinity::scores(cluster_counts, feasible) {
        add(inter_pod_affinity::WEIGHT, scores);
    }
    totals
}

/// Returns the index of the highest score, breaking ties round-robin.
fn highest_score_index(totals: &[i64], round_robin: usize) -> usize {
    let highest = totals.iter().copied().max().unwrap_or(0);
    let tied: Vec<usize> = totals
        .iter()
        .enumerate()
        .filter(|(_, total)| **total == highest)
        .map(|(index, _)| index)
        .collect();
    tied[round_robin % tied.len()]
}

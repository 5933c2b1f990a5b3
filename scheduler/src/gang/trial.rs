//! Searches for a placement of a gang, in the cluster as it is or without some of its pods.
//!
//! Invariant: dropping a trial restores the cache.

use crate::cycle::Selection;
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use crate::{
    cluster::{AssumedPod, Cluster, Members, NodeInfo},
    cycle::{FitError, NodeChoice, Scheduler},
    model::{Pod, requests::Requests},
};

/// Maximum number of topology domains that are tried for a gang whose pods must run together.
const DOMAINS_MAX: usize = 32;

/// Pods, each with the name of a node.
pub type Assignment = Vec<(Arc<Pod>, String)>;

pub struct Trial<'a> {
    cluster: &'a mut Cluster,
    scheduler: &'a mut Scheduler,
    /// At least one pod is pending.
    members: &'a Members,
    assumed: Vec<AssumedPod>,
    /// The other pods that were taken off their nodes, least important first.
    pub removed: Assignment,
    /// The largest number of pods that fitted together.
    pub max_placed: usize,
    /// Why one more pod than `max_placed` did not fit.
    pub fit_error: FitError,
}

impl<'a> Trial<'a> {
    pub fn new(
        cluster: &'a mut Cluster,
        scheduler: &'a mut Scheduler,
        members: &'a Members,
    ) -> Self {
        Self {
            cluster,
            scheduler,
            members,
            assumed: Vec::new(),
            removed: Vec::new(),
            max_placed: 0,
            fit_error: FitError::default(),
        }
    }

    pub fn assignment(&self) -> Assignment {
        self.assumed
            .iter()
            .map(|assumed| (Arc::clone(&assumed.pod), assumed.node.clone()))
            .collect()
    }

    /// Ends the trial, but leaves the gang's pods assumed.
    pub fn into_assumed(mut self) -> Vec<AssumedPod> {
        std::mem::take(&mut self.assumed)
    }

    /// Restores the cache.
    pub fn reset(&mut self) {
        self.forget();
        self.removed.drain(..).for_each(|(pod, node)| self.cluster.place(pod, &node));
    }

    fn forget(&mut self) {
        self.assumed.drain(..).rev().for_each(|assumed| self.cluster.forget(&assumed));
    }

    fn is_complete(&self) -> bool {
        self.assumed.len() >= self.members.needed
    }

    /// Assumes a pod, unless it is placed or not needed.
    fn add(&mut self, pod: &Arc<Pod>, choice: NodeChoice<'_>) -> Result<(), FitError> {
        if !self.is_complete() && self.cluster.node_name_of(&pod.metadata.uid).is_none() {
            let Selection { node, volumes, devices } =
                self.scheduler.select(pod, self.cluster, choice)?;
            self.assumed.push(self.cluster.assume(Arc::clone(pod), node, volumes, devices));
        }
        Ok(())
    }

    /// Adds as many of `pods` as fit. Returns whether the gang has its minimum.
    fn extend(&mut self, pods: &[Arc<Pod>], choice: NodeChoice<'_>) -> bool {
        loop {
            let before = self.assumed.len();
            let mut failed = None::<(&Arc<Pod>, FitError)>;
            for pod in pods {
                if failed.as_ref().is_none_or(|(other, _)| !are_equivalent(pod, other))
                    && let Err(fit_error) = self.add(pod, choice)
                {
                    failed = Some((pod, fit_error));
                }
            }
            if let Some((_, fit_error)) = failed.filter(|_| self.assumed.len() >= self.max_placed) {
                self.max_placed = self.assumed.len();
                self.fit_error = fit_error;
            }
            // A pod may have an affinity to one that comes later.
            if self.is_complete() || self.assumed.len() == before {
                return self.is_complete();
            }
        }
    }

    /// Starts over, with the pods of `pinned` on their nodes if they fit there.
    fn attempt(
        &mut self,
        pinned: &[(Arc<Pod>, String)],
        pods: &[Arc<Pod>],
        choice: NodeChoice<'_>,
    ) -> bool {
        self.forget();
        pinned.iter().for_each(|(pod, node)| drop(self.add(pod, NodeChoice::Only(node))));
        self.extend(pods, choice)
    }

    /// Assumes the gang's minimum, preferably as in `preferred`. Returns whether it fits.
    pub fn fit(&mut self, preferred: &[(Arc<Pod>, String)]) -> bool {
        let pods = &self.members.pending;
        if self.attempt(preferred, pods, NodeChoice::Best) {
            return true;
        }
        // Spreading can waste capacity that unequal pods need. Pack them, largest first and then
        // smallest first.
        let reversed: Vec<_> = pods.iter().rev().cloned().collect();
        let is_mixed = pods.iter().any(|pod| !are_equivalent(pod, &pods[0]));
        if is_mixed
            && (self.attempt(&[], pods, NodeChoice::First)
                || self.attempt(&[], &reversed, NodeChoice::First))
        {
            return true;
        }
        self.forget();
        self.first_pod_placements()
            .into_iter()
            .any(|placement| self.attempt(&[placement], pods, NodeChoice::Best))
    }

    /// Nodes in different domains for the first pod, if its node decides where the others can run:
    /// through pod affinity, or through a shared volume.
    fn first_pod_placements(&mut self) -> Assignment {
        let pods = &self.members.pending;
        let term = pods.iter().find_map(|pod| pod.spec.pod_affinity.required.first());
        let shares_claim = || {
            pods.get(1).is_some_and(|pod| {
                pod.spec.claims.iter().any(|claim| pods[0].spec.claims.contains(claim))
            })
        };
        if term.is_none() && !shares_claim() {
            return Vec::new();
        }
        let Ok(filtered) = self.scheduler.filter(&pods[0], self.cluster) else { return Vec::new() };
        let mut nodes = filtered.feasible;
        let mut domains = HashSet::new();
        nodes.retain(|info| {
            term.is_none_or(|term| {
                domains.insert(info.node.metadata.labels.get(&term.topology_key).cloned())
            })
        });
        nodes
            .iter()
            .take(DOMAINS_MAX)
            .map(|info| (Arc::clone(&pods[0]), info.name().to_owned()))
            .collect()
    }

    /// Takes those of `pods` off their nodes that are still there.
    pub fn remove(&mut self, pods: &[(Arc<Pod>, String)]) {
        for (pod, node) in pods {
            let mut node_pods = self.cluster.node(node).into_iter().flat_map(|info| &info.pods);
            if let Some(current) =
                node_pods.find(|other| other.metadata.uid == pod.metadata.uid).cloned()
            {
                self.cluster.remove_pod(&pod.metadata.uid);
                self.removed.push((current, node.clone()));
            }
        }
    }

    /// Starts over, and removes pods that have a rank, lowest first, until the gang fits. Returns
    /// whether it does. Free capacity is used first, and then the nodes of `preferred`, so that a
    /// gang keeps waiting for the same pods.
    pub fn vacate<R: Ord>(
        &mut self,
        preferred: &[(Arc<Pod>, String)],
        rank: impl Fn(&Cluster, &Pod) -> Option<R>,
    ) -> bool {
        self.reset();
        let pods = &self.members.pending;
        let preferred_nodes: HashSet<&str> =
            preferred.iter().map(|(_, node)| node.as_str()).collect();
        let mut tiers = BTreeMap::<(R, bool), Assignment>::new();
        let mut total_capacity = 0;
        let min_request = min_requests(pods, self.cluster);
        for (_, info) in self.cluster.nodes() {
            if !pods.iter().any(|pod| {
                pod.matches_node_affinity(&info.node) && pod.untolerated_taint(&info.node).is_none()
            }) {
                continue;
            }
            let ranked: Vec<_> =
                info.pods.iter().map(|pod| (pod, rank(self.cluster, pod))).collect();
            let nominated = self
                .cluster
                .nominated(info.name())
                .iter()
                .filter(|pod| pod.spec.priority >= pods[0].spec.priority);
            let remaining = ranked
                .iter()
                .filter(|(_, rank)| rank.is_none())
                .map(|(pod, _)| *pod)
                .chain(nominated);
            let node_capacity = pod_capacity(info, remaining, &min_request).min(pods.len());
            total_capacity += node_capacity;
            for (pod, rank) in ranked
                .into_iter()
                .filter_map(|(pod, rank)| Some((pod, rank.filter(|_| node_capacity > 0)?)))
            {
                let tier = tiers.entry((rank, !preferred_nodes.contains(info.name()))).or_default();
                tier.push((Arc::clone(pod), info.name().to_owned()));
            }
        }
        if total_capacity < self.members.needed || tiers.is_empty() {
            return false;
        }
        self.extend(pods, NodeChoice::Best);
        for tier in tiers.values() {
            let nodes: Vec<_> = tier.chunk_by(|a, b| a.1 == b.1).collect();
            for (index, node) in nodes.iter().enumerate() {
                self.remove(node);
                // A search visits every node, so it runs only when the number of vacated nodes has
                // doubled.
                if ((index + 1).is_power_of_two() || index + 1 == nodes.len())
                    && self.extend(pods, NodeChoice::Best)
                {
                    return true;
                }
            }
        }
        self.fit(preferred)
    }

    /// After [`Trial::vacate`], puts back the pods that the gang fits beside, most important first.
    /// Returns whether the gang fits with only the rest removed.
    pub fn reprieve(&mut self) -> bool {
        let assignment = self.assignment();
        // A pod cannot be filtered again while its own devices are assumed.
        self.forget();
        let mut by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
        for (pod, node) in &assignment {
            self.cluster.place(Arc::clone(pod), node);
            by_node.entry(node).or_default().push(pod);
        }
        for (other, node) in std::mem::take(&mut self.removed).into_iter().rev() {
            self.cluster.place(Arc::clone(&other), &node);
            let is_spared = by_node.get(node.as_str()).into_iter().flatten().all(|pod| {
                self.cluster.remove_pod(&pod.metadata.uid);
                let fits =
                    self.scheduler.select(pod, self.cluster, NodeChoice::Only(&node)).is_ok();
                self.cluster.place(Arc::clone(pod), &node);
                fits
            });
            if !is_spared {
                self.remove(&[(other, node)]);
            }
        }
        assignment.iter().for_each(|(pod, _)| drop(self.cluster.remove_pod(&pod.metadata.uid)));
        self.fit(&assignment)
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        self.reset();
    }
}

/// Whether two pods fit the same nodes. The pods of an indexed Job differ in a label, and therefore
/// in their signature.
fn are_equivalent(a: &Pod, b: &Pod) -> bool {
    a.signature == b.signature
        || (a.spec == b.spec
            && a.device_claims == b.device_claims
            && a.spec.pod_affinity.required.is_empty())
}

/// The least that any of the pods requests of CPU, memory and the resources that DRA cannot
/// provide.
fn min_requests(pods: &[Arc<Pod>], cluster: &Cluster) -> Requests {
    let min = |amount: &dyn Fn(&Requests) -> i64| {
        pods.iter().map(|pod| amount(&pod.spec.requests)).min().unwrap_or(0)
    };
    let names = pods[0]
        .spec
        .requests
        .others
        .keys()
        .filter(|name| cluster.devices.class_for_resource(name).is_none());
    let others = names.map(|name| (name.clone(), min(&|requests| requests.other(name)))).collect();
    Requests {
        milli_cpu: min(&|requests| requests.milli_cpu),
        memory: min(&|requests| requests.memory),
        ephemeral_storage: 0,
        others,
    }
}

/// How many pods that request `request` a node could hold beside `remaining`.
fn pod_capacity<'p>(
    info: &NodeInfo,
    remaining: impl Iterator<Item = &'p Arc<Pod>>,
    request: &Requests,
) -> usize {
    let allocatable = &info.node.status.allocatable.amounts;
    let mut pods = info.node.status.allocatable.pods;
    let mut used = Requests::default();
    for pod in remaining {
        used.add(&pod.spec.requests);
        pods -= 1;
    }
    let others = request
        .others
        .iter()
        .map(|(name, request)| (allocatable.other(name) - used.other(name), *request));
    let free = others.chain([
        (allocatable.milli_cpu - used.milli_cpu, request.milli_cpu),
        (allocatable.memory - used.memory, request.memory),
    ]);
    usize::try_from(
        free.filter_map(|(free, request)| free.checked_div(request)).fold(pods, i64::min),
    )
    .unwrap_or(0)
}

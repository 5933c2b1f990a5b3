//! Predicts the next node of a group, and adds it to a simulation with its DaemonSet pods.

use std::sync::Arc;

use kontiki_api::{kinds::pod::features, taint::Taint};
use kontiki_scheduler::{
    cluster::Cluster,
    model::{HOSTNAME, Node, Pod},
    plugins,
    simulation::Simulation,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Pass, TO_BE_DELETED};
use crate::{provider::Group, state::GroupState};

/// Name prefix of simulated nodes. A real Node's name cannot contain a colon.
const SIMULATED_PREFIX: &str = "simulated:";
/// Prefixes of the taints that a node has until it is ready for pods.
const STARTUP_TAINTS: [&str; 6] = [
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/network-unavailable",
    "node.cloudprovider.kubernetes.io/",
    "node.cilium.io/agent-not-ready",
    "startup-taint.cluster-autoscaler.kubernetes.io/",
    "ignore-taint.cluster-autoscaler.kubernetes.io/",
];
/// Prefixes of the other taints that describe the state of one node, not its group.
const STATUS_TAINTS: [&str; 3] =
    ["node.kubernetes.io/", "status-taint.cluster-autoscaler.kubernetes.io/", TO_BE_DELETED];

/// The pod that a DaemonSet would run on a new node.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub struct DaemonSet(Pod);

impl TryFrom<Value> for DaemonSet {
    type Error = serde_json::Error;

    fn try_from(mut object: Value) -> Result<Self, Self::Error> {
        let mut template = object["spec"]["template"].take();
        // Default the requests to the limits. The API server does this for Pods, but not for pod
        // templates.
        for container in template["spec"]["containers"].as_array_mut().into_iter().flatten() {
            for (name, limit) in
                container["resources"]["limits"].as_object().cloned().unwrap_or_default()
            {
                if container["resources"]["requests"][&name].is_null() {
                    container["resources"]["requests"][&name] = limit;
                }
            }
        }
        let metadata = &object["metadata"];
        let metadata = json!({
            "name": metadata["name"],
            "namespace": metadata["namespace"],
            "labels": template["metadata"]["labels"].as_object().cloned().unwrap_or_default(),
        });
        serde_json::from_value(json!({ "metadata": metadata, "spec": template["spec"] })).map(Self)
    }
}

fn has_prefix(taint: &Taint, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| taint.key.starts_with(prefix))
}

pub fn is_simulated(node: &str) -> bool {
    node.starts_with(SIMULATED_PREFIX)
}

/// Whether a node accepts pods. A device plugin reports its resources some time after the node is
/// Ready.
pub fn has_started(node: &Node, group: &Group) -> bool {
    let mut expected_resources = group
        .template
        .iter()
        .flat_map(|template| template.status.allocatable.amounts.others.keys());
    node.status.is_ready
        && !node.spec.taints.iter().any(|taint| has_prefix(taint, &STARTUP_TAINTS))
        && expected_resources.all(|resource| {
            !resource.contains('/') || node.status.allocatable.amounts.other(resource) > 0
        })
}

impl Pass<'_> {
    /// Stores the group's newest started node as a sample, which predicts new nodes more accurately
    /// than the provider's template.
    pub(super) fn update_sample(&mut self, group: &Group, state: &GroupState, cluster: &Cluster) {
        let names = state.nodes.iter().filter(|name| {
            !group.fixed_nodes.contains(*name) && state.machine_for_node(name).is_none()
        });
        let nodes = names
            .filter_map(|name| cluster.node(name))
            .map(|info| &info.node)
            .filter(|node| has_started(node, group));
        if let Some(node) = nodes.max_by_key(|node| node.metadata.creation_timestamp) {
            self.planner.samples.insert(group.name.clone(), Arc::clone(node));
        }
    }

    /// Builds the template for a group's next node from its sample, or else from the provider's
    /// template. `add_node` assigns the name.
    pub(super) fn template(&self, group: &Group) -> Option<Node> {
        let sample = self.planner.samples.get(&group.name);
        let mut node =
            sample.map(|sample| Node::clone(sample)).or_else(|| group.template.clone())?;
        if let Some(template) = &group.template {
            node.spec.taints.clone_from(&template.spec.taints);
        }
        if sample.is_none() {
            node.status.declared_features = vec![features::RESTART_ALL.to_owned()];
        }
        node.spec.taints.retain(|taint| {
            !has_prefix(taint, &STARTUP_TAINTS) && !has_prefix(taint, &STATUS_TAINTS)
        });
        node.spec.unschedulable = false;
        node.status.images.clear();
        Some(node)
    }

    /// Adds a node like `template`, and returns its name.
    pub(super) fn add_node(&self, simulation: &mut Simulation<'_>, template: &Node) -> String {
        let mut node = template.clone();
        let name = format!("{SIMULATED_PREFIX}{:06}", simulation.cluster().len());
        node.metadata.name.clone_from(&name);
        node.metadata.labels.insert(HOSTNAME.to_owned(), name.clone());
        simulation.add_node(node);
        for (index, daemon_set) in self.input.daemon_sets.iter().enumerate() {
            let cluster = simulation.cluster();
            if cluster
                .node(&name)
                .is_some_and(|info| plugins::filter(&daemon_set.0, info, cluster).is_none())
            {
                let mut pod = daemon_set.0.clone();
                pod.metadata.uid = format!("{name}/{index}");
                simulation.place(Arc::new(pod), &name, None);
            }
        }
        name
    }
}

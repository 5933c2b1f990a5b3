//! The autoscaler provider for a local cluster. All agents form a single node group, and the
//! supervisor adds and removes them.

use std::{path::PathBuf, sync::Arc};

use anyhow::Result;
use async_trait::async_trait;
use kontiki_autoscaler::{
    GroupSettings,
    provider::{Enrollment, GROUP_LABEL, Group, Labels, Node, Provider, Removal},
};

use super::{JoinTokens, socket, socket::Request};

const NODE_GROUP: &str = "agents";
/// The labels that every kubelet derives from the machine.
const MACHINE_LABELS: [&str; 4] =
    ["kubernetes.io/os", "kubernetes.io/arch", "beta.kubernetes.io/os", "beta.kubernetes.io/arch"];

pub(super) struct LocalProvider {
    pub socket: PathBuf,
    pub tokens: Arc<JoinTokens>,
}

/// Builds the template Node for a new agent. It has the same resources as `reference_node`, because
/// all nodes share one machine, but does not inherit custom labels, taints or devices.
fn build_template_node(reference_node: &Node, labels: &Labels) -> Node {
    let mut node = Node { status: reference_node.status.clone(), ..Node::default() };
    node.status.allocatable.amounts.others.retain(|resource, _| resource.starts_with("hugepages-"));
    let derived = reference_node
        .metadata
        .labels
        .iter()
        .filter(|(key, _)| MACHINE_LABELS.contains(&key.as_str()));
    *node.metadata.labels =
        derived.chain(labels).map(|(key, value)| (key.clone(), value.clone())).collect();
    node
}

#[async_trait]
impl Provider for LocalProvider {
    async fn groups(&self, nodes: &[Arc<Node>], defaults: &GroupSettings) -> Result<Vec<Group>> {
        let agents = socket::call(&self.socket, &Request::List).await?;
        let labels = Labels::from([(GROUP_LABEL.to_owned(), NODE_GROUP.to_owned())]);
        let nodes_with_capacity = || nodes.iter().filter(|node| node.status.allocatable.pods > 0);
        let reference_node = nodes_with_capacity()
            .find(|node| node.metadata.name == agents.reference_node)
            .or_else(|| nodes_with_capacity().next());
        // An initial agent that has not registered yet needs no replacement.
        let joining = agents
            .names
            .iter()
            .filter(|name| nodes.iter().all(|node| node.metadata.name != **name));
        let min_size = usize::from(agents.min)
            .saturating_sub(joining.filter(|name| !agents.autoscaled.contains(*name)).count());
        Ok(vec![Group {
            fixed_nodes: &agents.names - &agents.autoscaled,
            nodes: agents.names,
            new_names: agents.free,
            template: reference_node
                .map(|reference_node| build_template_node(reference_node, &labels)),
            labels,
            ..Group::new(NODE_GROUP, min_size, agents.max.into(), *defaults)
        }])
    }

    async fn create(&self, group: &Group, ids: &[String]) -> Result<()> {
        for name in ids {
            let token = self.tokens.issue_token(name, group.settings.provision_time).await?.token;
            socket::call(&self.socket, &Request::Add { name: name.clone(), token }).await?;
        }
        Ok(())
    }

    async fn delete(&self, _: &Group, removal: &Removal) -> Result<()> {
        socket::call(&self.socket, &Request::Remove { name: removal.id.clone() }).await?;
        self.tokens.revoke(&removal.id).await
    }
}

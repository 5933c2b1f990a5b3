//! How the nodes of a local cluster become members: the first server runs with `--cluster-init`, and the others with `--join`.
//!
//! All nodes boot at once. A node's init delays starting each process until its join token or certificate exists.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use kontiki_api::node_volume::NodeVolume;

use super::{link, paths::Paths};
use crate::{
    files::{SECRET, remove_if_exists, write_atomically},
    spec::{ClusterSpec, Formation, Node, Role},
};

/// Lifetime of a join token. Tokens are normally deleted after use, so this matters only if the issuing command is interrupted.
pub const TOKEN_TTL: Duration = Duration::from_hours(1);

/// Cluster administration commands, which `kontiki-node` implements. They run in the link namespace, with a server's admin
/// kubeconfig.
#[async_trait(?Send)]
pub trait Operator: Sync {
    /// Creates a join token that lasts [`TOKEN_TTL`].
    async fn create_token(&self, kubeconfig: &Path, role: Role) -> Result<String>;
    /// Deletes a join token, if it exists.
    async fn delete_token(&self, kubeconfig: &Path, token: &str) -> Result<()>;
    /// Records the agent with this [`state_directory`] as the owner of its node name.
    async fn assign_name(&self, kubeconfig: &Path, agent: &Node, state_directory: &Path) -> Result<()>;
    /// The volumes whose data is stored on a node.
    async fn volumes_on(&self, kubeconfig: &Path, name: &str) -> Result<Vec<NodeVolume>>;
    /// Removes a server from the store's membership, if it is a member. Fails if the store would lose quorum.
    async fn remove_member(&self, kubeconfig: &Path, node: &Node) -> Result<()>;
    /// Deletes the Node and the pods of a machine that is gone, and frees its name.
    async fn release_name(&self, kubeconfig: &Path, name: &str) -> Result<()>;
    /// The server addresses stored in a machine's [`state_directory`].
    fn known_servers(&self, state_directory: &Path) -> Result<Vec<IpAddr>>;
}

/// The directory that holds a node's `node.json` and `pki`: `server` on a server node, and `agent` on an agent node.
pub(super) fn state_directory(paths: &Paths, node: &Node) -> PathBuf {
    paths.node(&node.name).join(if node.role == Role::Server { "server" } else { "agent" })
}

/// The certificate and key that a server issues to the agent on the same node.
pub(super) fn kubelet_certificate(paths: &Paths, server: &Node) -> PathBuf {
    state_directory(paths, server).join("pki/kubelet.pem")
}

pub(super) fn has_joined(paths: &Paths, node: &Node) -> bool {
    state_directory(paths, node).join("node.json").exists()
}

/// The server through which `node` joins, or `None` if `node` creates the cluster.
///
/// If the first server's state was wiped and another server is still a member, the first server also joins, so that it does not
/// create a second cluster.
pub(super) fn entry_server(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Option<Node> {
    let servers = spec.server_nodes();
    let mut members: Vec<&Node> = servers.iter().filter(|server| has_joined(paths, server)).collect();
    if members.is_empty() {
        members.extend(servers.first());
    }
    members.into_iter().find(|server| *server != node).cloned()
}

fn has_token(paths: &Paths, node: &Node) -> bool {
    let written = fs::metadata(paths.token(&node.name)).and_then(|file| file.modified());
    written.is_ok_and(|time| time.elapsed().unwrap_or_default() < TOKEN_TTL / 2)
}

fn needs_token(paths: &Paths, spec: &ClusterSpec, node: &Node) -> bool {
    spec.formation == Formation::Join
        && !has_joined(paths, node)
        && !has_token(paths, node)
        && entry_server(paths, spec, node).is_some()
}

/// Whether the credentials that a node's `server` or `agent` process needs to start exist.
pub(super) fn has_credentials(paths: &Paths, spec: &ClusterSpec, node: &Node, process: &str) -> bool {
    match (spec.formation, node.role, process) {
        (Formation::Explicit, ..) => true,
        (Formation::Join, Role::Server, "agent") => kubelet_certificate(paths, node).exists(),
        // `entry_server` cannot be used here, because this runs inside a node, which cannot read other nodes' directories.
        (Formation::Join, ..) => has_joined(paths, node) || has_token(paths, node) || has_seeded_keys(paths, node),
    }
}

/// Whether `node` was given the cluster's keys in order to create the cluster.
fn has_seeded_keys(paths: &Paths, node: &Node) -> bool {
    state_directory(paths, node).join("pki/ca.key").exists()
}

/// The nodes of a role that wait for a token.
pub(super) fn without_token(paths: &Paths, spec: &ClusterSpec, role: Role) -> Vec<Node> {
    spec.nodes().into_iter().filter(|node| node.role == role && needs_token(paths, spec, node)).collect()
}

/// Creates a join token on `server`, which must be ready, and writes it to each of `nodes`. All of `nodes` must have the same
/// role.
pub(super) fn issue_token(paths: &Paths, server: &Node, nodes: Vec<Node>, operator: &'static dyn Operator) -> Result<()> {
    let Some(role) = nodes.first().map(|node| node.role) else { return Ok(()) };
    let kubeconfig = paths.admin_kubeconfig(&server.name);
    let token = link::inside(&paths.link(), async move |_| operator.create_token(&kubeconfig, role).await);
    let token = token.context("create a join token")?;
    nodes.into_iter().try_for_each(|node| write_atomically(&paths.token(&node.name), token.as_bytes(), SECRET))
}

/// Deletes the tokens with which `nodes` have joined.
pub(super) fn delete_tokens(paths: &Paths, server: &Node, nodes: &[Node], operator: &'static dyn Operator) -> Result<()> {
    let files: Vec<PathBuf> = nodes.iter().map(|node| paths.token(&node.name)).collect();
    let mut tokens: Vec<String> = files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
    tokens.dedup();
    for token in tokens {
        let kubeconfig = paths.admin_kubeconfig(&server.name);
        link::inside(&paths.link(), async move |_| operator.delete_token(&kubeconfig, &token).await)
            .context("delete a join token")?;
    }
    files.iter().try_for_each(|file| remove_if_exists(file))
}

/// Records each agent as the owner of its node name. After a restore, the cluster's records may be missing or stale.
pub(super) fn assign_names(paths: &Paths, spec: &ClusterSpec, server: &Node, operator: &'static dyn Operator) -> Result<()> {
    // Skip an agent that has a token but has not joined yet: it claims its own name when it joins.
    let is_settled = |node: &Node| node.role == Role::Agent && (has_joined(paths, node) || !has_token(paths, node));
    for agent in spec.nodes().into_iter().filter(|node| spec.formation == Formation::Join && is_settled(node)) {
        let (kubeconfig, directory) = (paths.admin_kubeconfig(&server.name), state_directory(paths, &agent));
        link::inside(&paths.link(), async move |_| operator.assign_name(&kubeconfig, &agent, &directory).await)?;
    }
    Ok(())
}

//! How the nodes of a local cluster become members: the first server runs with `--cluster-init`,
//! and the others with `--join`.
//!
//! All nodes boot at once. A node's init delays starting each process until its join token or
//! certificate exists.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use kontiki_cluster::{operator::Cluster, protocol};
use kontiki_host::files::{SECRET_FILE_MODE, remove_if_exists, write_atomically};

use crate::{
    link,
    paths::Paths,
    spec::{BootstrapMode, ClusterSpec, Node, Role},
};

/// Lifetime of a join token. Tokens are normally deleted after use, so this matters only if the
/// issuing command is interrupted.
pub const TOKEN_TTL: Duration = Duration::from_hours(1);

/// Runs an operation in the link namespace, with a server's admin kubeconfig.
pub(super) fn run_as_admin<T: Send + 'static>(
    paths: &Paths,
    server: &Node,
    operation: impl AsyncFnOnce(Cluster) -> Result<T> + Send + 'static,
) -> Result<T> {
    let kubeconfig = paths.admin_kubeconfig(&server.name);
    link::run_on_node_network(paths, async move || {
        operation(Cluster::open(Some(&kubeconfig))?).await
    })
}

/// The directory that holds a node's `node.json` and `pki`: `server` on a server node, and `agent`
/// on an agent node.
pub(super) fn state_directory(paths: &Paths, node: &Node) -> PathBuf {
    paths.node(&node.name).join(if node.role == Role::Server { "server" } else { "agent" })
}

/// The certificate and key that a server issues to the agent on the same node.
pub(super) fn kubelet_certificate(paths: &Paths, server: &Node) -> PathBuf {
    state_directory(paths, server).join("pki/kubelet.pem")
}

pub(super) fn has_joined(paths: &Paths, node: &Node) -> bool {
    is_simulated_agent(paths, node) || state_directory(paths, node).join("node.json").exists()
}

/// A simulated agent has the supervisor's credentials instead of joining.
fn is_simulated_agent(paths: &Paths, node: &Node) -> bool {
    paths.is_simulated() && node.role == Role::Agent
}

/// The server through which `node` joins, or `None` if `node` creates the cluster.
///
/// If the first server's state was wiped and another server is still a member, the first server
/// also joins, so that it does not create a second cluster.
pub(super) fn join_server(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Option<Node> {
    let servers = spec.server_nodes();
    let mut members: Vec<&Node> =
        servers.iter().filter(|server| has_joined(paths, server)).collect();
    if members.is_empty() {
        members.extend(servers.first());
    }
    members.into_iter().find(|server| *server != node).cloned()
}

fn has_token(paths: &Paths, node: &Node) -> bool {
    let modified_at = fs::metadata(paths.token(&node.name)).and_then(|file| file.modified());
    modified_at.is_ok_and(|time| time.elapsed().unwrap_or_default() < TOKEN_TTL / 2)
}

fn needs_token(paths: &Paths, spec: &ClusterSpec, node: &Node) -> bool {
    spec.bootstrap_mode == BootstrapMode::Join
        && !has_joined(paths, node)
        && !has_token(paths, node)
        && join_server(paths, spec, node).is_some()
}

/// Whether the credentials that a node's `server` or `agent` process needs to start exist.
pub(super) fn has_credentials(
    paths: &Paths,
    spec: &ClusterSpec,
    node: &Node,
    process: &str,
) -> bool {
    match (spec.bootstrap_mode, node.role, process) {
        (BootstrapMode::Explicit, ..) => true,
        (BootstrapMode::Join, Role::Server, "agent") => kubelet_certificate(paths, node).exists(),
        // `join_server` cannot be used here, because this runs inside a node, which cannot read
        // other nodes' directories.
        (BootstrapMode::Join, ..) => {
            has_joined(paths, node) || has_token(paths, node) || has_seeded_keys(paths, node)
        }
    }
}

/// Whether `node` was given the cluster's keys in order to create the cluster.
fn has_seeded_keys(paths: &Paths, node: &Node) -> bool {
    state_directory(paths, node).join("pki/ca.key").exists()
}

/// The nodes of a role that wait for a token.
pub(super) fn nodes_needing_token(paths: &Paths, spec: &ClusterSpec, role: Role) -> Vec<Node> {
    spec.nodes()
        .into_iter()
        .filter(|node| node.role == role && needs_token(paths, spec, node))
        .collect()
}

/// Creates a join token on `server`, which must be ready, and writes it to each of `nodes`. All of
/// `nodes` must have the same role.
pub(super) fn issue_token(paths: &Paths, server: &Node, nodes: Vec<Node>) -> Result<()> {
    let Some(role) = nodes.first().map(|node| node.role) else { return Ok(()) };
    let role = if role == Role::Server { protocol::Role::Server } else { protocol::Role::Agent };
    let token = run_as_admin(paths, server, async move |cluster| {
        cluster.create_token(role, Some(TOKEN_TTL)).await
    });
    let token = token.context("create a join token")?.to_string();
    nodes.into_iter().try_for_each(|node| {
        write_atomically(&paths.token(&node.name), token.as_bytes(), SECRET_FILE_MODE)
    })
}

/// Deletes the tokens with which `nodes` have joined.
pub(super) fn delete_tokens(paths: &Paths, server: &Node, nodes: &[Node]) -> Result<()> {
    let files: Vec<PathBuf> = nodes.iter().map(|node| paths.token(&node.name)).collect();
    let mut tokens: Vec<String> =
        files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
    tokens.dedup();
    for token in tokens {
        run_as_admin(paths, server, async move |cluster| cluster.discard_token(&token).await)
            .context("delete a join token")?;
    }
    files.iter().try_for_each(|file| remove_if_exists(file))
}

/// Records each agent among `nodes` as the owner of its node name, which readmits it if its Node
/// was deleted. After a restore, the cluster's records may be missing or stale.
pub(super) fn assign_names(
    paths: &Paths,
    spec: &ClusterSpec,
    server: &Node,
    nodes: Vec<Node>,
) -> Result<()> {
    // Skip an agent that has a token but has not joined yet: it claims its own name when it joins.
    let is_settled = |node: &Node| {
        node.role == Role::Agent && (has_joined(paths, node) || !has_token(paths, node))
    };
    for agent in nodes.into_iter().filter(|node| {
        spec.bootstrap_mode == BootstrapMode::Join && !paths.is_simulated() && is_settled(node)
    }) {
        let directory = state_directory(paths, &agent);
        run_as_admin(paths, server, async move |cluster| {
            cluster.assign_name(&agent.name, agent.address.into(), &directory).await
        })?;
    }
    Ok(())
}

//! Adds, removes and resyncs the nodes of a running local cluster. The supervisor picks up the
//! changed spec.

use std::{
    fs,
    io::ErrorKind,
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use kontiki_cluster::operator::Cluster;
use kontiki_host::{
    files::{SECRET_FILE_MODE, write_atomically},
    output,
};

use crate::{
    addons, faults, images, join,
    lock::{self, Lock},
    name_conflict,
    paths::Paths,
    preserve,
    process_set::ProcessSet,
    provision,
    readiness::Waiter,
    shutdown::{self, StopReason},
    spec::{BootstrapMode, ClusterSpec, Node, Role},
    supervisor,
};

/// Timeout for the agents to discover the remaining servers. They poll every five seconds.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running cluster that is locked for a membership change.
struct MembershipChange {
    paths: Paths,
    spec: ClusterSpec,
    lock: Lock,
}

/// Policy for removing a node whose local volumes have data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VolumePolicy {
    /// Fail the removal. Used for removals that the user did not request explicitly.
    Reject,
    Preserve,
}

/// Adds a node and returns it once it is Ready. A node that does not become Ready is removed again.
pub fn add(cluster: &str, role: Role) -> Result<Node> {
    let change = MembershipChange::lock(cluster)?;
    let (spec, node) = change.spec.with_node(role)?;
    add_node(change, spec, node, None)
}

/// Like [`add`], but for an agent that the cluster autoscaler requested. The agent joins with
/// `token`.
pub(super) fn add_autoscaled(cluster: &str, name: &str, token: &str) -> Result<()> {
    let change = MembershipChange::lock(cluster)?;
    let (spec, node) = change.spec.with_autoscaled_agent(name)?;
    add_node(change, spec, node, Some(token)).map(drop)
}

/// Removes an agent if it exists and the cluster autoscaler added it.
pub(super) fn remove_autoscaled(cluster: &str, name: &str) -> Result<()> {
    let change = MembershipChange::lock(cluster)?;
    change
        .spec
        .node(name)
        .filter(|_| change.spec.autoscaled.contains(name))
        .map_or(Ok(()), |node| {
            change.remove(&node, VolumePolicy::Reject, shutdown::TIMEOUT).map(drop)
        })
}

fn add_node(
    mut change: MembershipChange,
    spec: ClusterSpec,
    node: Node,
    token: Option<&str>,
) -> Result<Node> {
    let server = change.ready_server(&node)?;
    change.remove_files(&node)?;
    images::copy_imported(&change.paths, &change.spec, &node)?;
    provision::add_node(&change.paths, &spec, &node, &server, &change.lock)?;
    change.spec = spec;
    let Err(error) = change.admit(&node, &server, token) else { return Ok(node) };
    Err(match change.remove(&node, VolumePolicy::Reject, shutdown::TIMEOUT) {
        Ok(_) => error.context(format!("{} was not added", node.name)),
        Err(cleanup) => {
            anyhow!(
                "{error:#}\n\
                 {0} could not be removed again: {cleanup:#}; run `kontiki node remove {0}`",
                node.name
            )
        }
    })
}

/// Shuts a node down and deletes it with its files. An interrupted removal can be completed by
/// running it again. Returns messages that report where the node's volumes and backups were
/// preserved.
pub fn remove(cluster: &str, node: &str, stop_timeout: Duration) -> Result<Vec<String>> {
    let change = MembershipChange::lock(cluster)?;
    change.remove(&change.spec.find_node(node)?, VolumePolicy::Preserve, stop_timeout)
}

/// Makes a server whose data has diverged set it aside and copy the cluster's state, and waits
/// until the server is ready.
pub fn resync(cluster: &str, node: &str) -> Result<()> {
    let MembershipChange { paths, spec, lock: _lock } = MembershipChange::lock(cluster)?;
    let node = spec.find_node(node)?;
    ensure!(node.role == Role::Server, "{} is not a server", node.name);
    ensure!(
        spec.bootstrap_mode == BootstrapMode::Join,
        "cluster {cluster} has fixed members; restore it from a snapshot"
    );
    let others: Vec<Node> =
        spec.server_nodes().into_iter().filter(|server| *server != node).collect();
    ensure!(!others.is_empty(), "{} is the only server", node.name);
    let waiter = Waiter::new(&paths, &spec, Vec::new())?;
    let name = node.name.clone();
    let resync =
        async move |cluster: Cluster| cluster.resync_member(&name, |line| output::line(line)).await;
    join::run_as_admin(&paths, &waiter.wait_for_any_server(&others)?, resync)?;
    waiter.wait_for_servers(&[node])
}

/// Gives a node a token if its state was deleted, so that it can join again.
pub fn readmit(cluster: &str, node: &str) -> Result<()> {
    let paths = Paths::new(cluster)?;
    let spec = provision::read_spec(&paths)?;
    let node = spec.find_node(node)?;
    if !join::nodes_needing_token(&paths, &spec, node.role).contains(&node) {
        return Ok(());
    }
    let change = MembershipChange::lock(cluster)?;
    let server = change.ready_server(&node)?;
    // The settings of the server that created the cluster would create another one.
    provision::update_nodes(&paths, &change.spec, None, &change.lock)?;
    join::assign_names(&paths, &spec, &server, vec![node.clone()])?;
    join::issue_token(&paths, &server, vec![node])
}

impl MembershipChange {
    fn lock(cluster: &str) -> Result<Self> {
        let paths = Paths::new(cluster)?;
        // Check that the cluster exists first, because taking the lock would create the state
        // directory.
        provision::read_spec(&paths)?;
        let lock = lock::acquire(&paths)?;
        name_conflict::check(&paths)?;
        let is_running = supervisor::running_pid(&paths)?.is_some();
        ensure!(
            is_running,
            "cluster {cluster} is not running; `kontiki up --name {cluster}` starts it"
        );
        Ok(Self { spec: provision::read_spec(&paths)?, paths, lock })
    }

    /// A ready server other than `node`.
    fn ready_server(&self, node: &Node) -> Result<Node> {
        let others: Vec<Node> =
            self.spec.server_nodes().into_iter().filter(|server| server != node).collect();
        let ready = Waiter::new(&self.paths, &self.spec, Vec::new())?.ready_server(&others)?;
        ready.with_context(|| {
            format!(
                "no other server is ready; `kontiki status --name {}` shows why",
                self.spec.name
            )
        })
    }

    fn admit(&self, node: &Node, server: &Node, token: Option<&str>) -> Result<()> {
        let nodes = vec![node.clone()];
        match token {
            Some(token) => {
                write_atomically(
                    &self.paths.token(&node.name),
                    token.as_bytes(),
                    SECRET_FILE_MODE,
                )?;
            }
            None => join::issue_token(&self.paths, server, nodes.clone())?,
        }
        let waiter = Waiter::new(&self.paths, &self.spec, nodes.clone())?;
        if node.role == Role::Server {
            waiter.wait_for_servers(&nodes)?;
        }
        waiter.wait_for_nodes(&nodes)?;
        join::delete_tokens(&self.paths, server, &nodes)?;
        addons::label_nodes(&self.paths, &self.spec)
    }

    fn remove(
        &self,
        node: &Node,
        policy: VolumePolicy,
        stop_timeout: Duration,
    ) -> Result<Vec<String>> {
        let Self { paths, lock, .. } = self;
        let remaining = self.spec.without_node(node)?;
        let server = self.ready_server(node)?;
        let name = node.name.clone();
        let address = node.address.into();
        let volumes = join::run_as_admin(paths, &server, async move |cluster| {
            cluster.volumes_on(&name).await
        })?;
        if policy == VolumePolicy::Reject
            && let Some(volume) =
                volumes.iter().find(|volume| preserve::has_volume(paths, &node.name, volume))
        {
            bail!("it holds {volume}");
        }
        if node.role == Role::Server {
            self.wait_for_server_discovery(&remaining)?;
            join::run_as_admin(paths, &server, async move |cluster| {
                cluster.remove_member_at(address).await
            })?;
        }
        fs::create_dir_all(paths.node(&node.name))
            .with_context(|| format!("create the directory of {}", node.name))?;
        faults::stop(paths, node, StopReason::Maintenance, stop_timeout)?;
        ProcessSet::node(paths, &node.name).destroy()?;
        let name = node.name.clone();
        let released = join::run_as_admin(paths, &server, async move |cluster| {
            cluster.release_name(&name).await
        });
        released.with_context(|| {
            format!("{} is stopped, but its Node was not deleted; run the command again", node.name)
        })?;
        let mut report = preserve::volumes(paths, &node.name, &volumes)?;
        report.extend(
            preserve::backups(paths, &node.name)?
                .map(|directory| format!("its backups are kept in {}", directory.display())),
        );
        provision::remove_node(paths, &remaining, lock)?;
        self.remove_files(node).map(|()| report)
    }

    /// Waits until every running agent has discovered at least one remaining server. Otherwise the
    /// agent would be disconnected until its next start.
    fn wait_for_server_discovery(&self, remaining: &ClusterSpec) -> Result<()> {
        let servers: Vec<IpAddr> =
            remaining.server_nodes().iter().map(|server| server.address.into()).collect();
        let deadline = Instant::now() + DISCOVERY_TIMEOUT;
        for agent in remaining
            .nodes()
            .iter()
            .filter(|node| node.role == Role::Agent && !self.paths.is_simulated())
        {
            while faults::init_pid(&self.paths, agent).is_some() {
                let known_servers = kontiki_cluster::operator::nodes::known_servers(
                    &join::state_directory(&self.paths, agent),
                )?;
                if known_servers.iter().any(|server| servers.contains(server)) {
                    break;
                }
                ensure!(
                    Instant::now() < deadline,
                    "{} knows none of the other servers; stop it, or repair it first",
                    agent.name
                );
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    fn remove_files(&self, node: &Node) -> Result<()> {
        let directory = self.paths.node(&node.name);
        if directory.exists() {
            images::release(&self.paths, node)?;
        }
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("remove {}", directory.display()))
            }
            _ => Ok(()),
        }
    }
}

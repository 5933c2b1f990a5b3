//! The channel between the cluster autoscaler, which runs in a server node, and the supervisor,
//! which can add and remove nodes.
//!
//! The supervisor listens on a Unix socket in each server's directory. Only root on that node can
//! connect: the socket is neither reachable over the network nor visible to other nodes. A
//! connection carries one JSON request and one response. The supervisor itself enforces
//! `--max-agents`, and removes only agents that the autoscaler added.

use std::{
    collections::HashMap,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use kontiki_cluster::autoscaler::socket::{Agents, Request, read_message, short_address};
use kontiki_host::files::remove_if_exists;
use tokio::{
    io::AsyncWriteExt,
    net::{UnixListener, UnixStream},
    sync::{Mutex, oneshot, watch},
    task::JoinSet,
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    lasting_failures, membership,
    paths::Paths,
    provision,
    spec::{AGENTS_MAX, ClusterSpec, Node, Role, node_name},
};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// One connection per agent, plus a few for `List` requests.
const CONNECTIONS_MAX: usize = AGENTS_MAX as usize + 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

fn describe_agents(spec: ClusterSpec) -> Agents {
    Agents {
        min: spec.agents,
        max: spec.max_agents.unwrap_or(spec.agents),
        names: spec
            .nodes()
            .into_iter()
            .filter(|node| node.role == Role::Agent)
            .map(|node| node.name)
            .collect(),
        free: spec.free_agents().into_iter().map(|node| node.name).collect(),
        reference_node: node_name(if spec.agents == 0 { Role::Server } else { Role::Agent }, 1),
        autoscaled: spec.autoscaled,
    }
}

struct Service {
    paths: Paths,
    /// Serializes changes, so that concurrent requests do not time out waiting for the cluster
    /// lock.
    change_lock: Mutex<()>,
}

/// Serves the autoscaler of each server in the current spec, if the spec has `max_agents`.
pub(super) async fn serve(paths: Paths, mut specs: watch::Receiver<ClusterSpec>) {
    let service = Arc::new(Service { paths, change_lock: Mutex::default() });
    let mut listeners = HashMap::new();
    loop {
        let spec = specs.borrow_and_update().clone();
        let servers: Vec<Node> =
            spec.server_nodes().into_iter().filter(|_| spec.max_agents.is_some()).collect();
        listeners.retain(|name: &String, _| servers.iter().any(|server| server.name == *name));
        for Node { name, .. } in servers {
            let listen =
                |name: &String| listen(Arc::clone(&service), service.paths.autoscaler_socket(name));
            listeners
                .entry(name)
                .or_insert_with_key(|name| AbortOnDropHandle::new(tokio::spawn(listen(name))));
        }
        if specs.changed().await.is_err() {
            return;
        }
    }
}

async fn listen(service: Arc<Service>, socket: PathBuf) {
    let mut connections = JoinSet::new();
    loop {
        if let Err(error) = accept(&service, &socket, &mut connections).await {
            lasting_failures::AUTOSCALER.fail("", &error);
            tracing::error!(
                "cannot serve the cluster autoscaler on {}: {error:#}",
                socket.display()
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn accept(
    service: &Arc<Service>,
    socket: &Path,
    connections: &mut JoinSet<()>,
) -> Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(socket.parent().context("no directory")?)?;
    remove_if_exists(socket)?;
    let (address, _directory) = short_address(socket)?;
    let listener = UnixListener::bind(address)?;
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let (mut stream, _) = listener.accept().await?;
        let service = Arc::clone(service);
        connections.spawn(async move {
            let response = service.respond(&mut stream).await.map_err(|error| format!("{error:#}"));
            // The caller may have disconnected.
            drop(stream.write_all(&serde_json::to_vec(&response).unwrap_or_default()).await);
        });
    }
}

impl Service {
    async fn respond(&self, stream: &mut UnixStream) -> Result<Agents> {
        let request = tokio::time::timeout(READ_TIMEOUT, read_message(stream)).await??;
        let cluster = self.paths.name().to_owned();
        match serde_json::from_slice(&request).context("invalid request")? {
            Request::List => {}
            Request::Add { name, token } => {
                self.apply_change(move || membership::add_autoscaled(&cluster, &name, &token))
                    .await?;
            }
            Request::Remove { name } => {
                self.apply_change(move || membership::remove_autoscaled(&cluster, &name)).await?;
            }
        }
        Ok(describe_agents(provision::read_spec(&self.paths)?))
    }

    /// Runs a change on a detached thread. The change may be waiting for the cluster lock while
    /// `kontiki down` holds it, and must not delay the supervisor's exit.
    async fn apply_change(
        &self,
        change: impl FnOnce() -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let _guard = self.change_lock.lock().await;
        let (sender, result) = oneshot::channel();
        std::thread::Builder::new()
            .name("autoscaling".to_owned())
            .spawn(move || drop(sender.send(change())))?;
        result.await.context("the change panicked")?
    }
}

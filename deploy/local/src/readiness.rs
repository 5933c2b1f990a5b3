//! Waits, with a progress line, until servers are ready and nodes are Ready.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kontiki_api::resources::NODES;
use kontiki_client::ListParams;
use serde_json::Value;

use crate::{
    crash_loop,
    forwarder::{probe::Probe, services},
    link,
    paths::Paths,
    spec::{BootstrapMode, ClusterSpec, Node},
};

/// How long each wait may take.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one attempt to connect to a kubelet may take.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Waiter {
    paths: Paths,
    spec: ClusterSpec,
    /// A crash loop on one of these nodes aborts a wait.
    watched: Vec<Node>,
    progress: ProgressBar,
}

impl Waiter {
    pub fn new(paths: &Paths, spec: &ClusterSpec, watched: Vec<Node>) -> Result<Self> {
        let deadline = Instant::now() + READY_TIMEOUT;
        // Wait for the mount, because the namespace file is created shortly before the namespace is
        // bind-mounted on it.
        while !link::is_up(paths) {
            ensure!(
                Instant::now() < deadline,
                "the supervisor did not start; see {}",
                paths.supervisor_log().display()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        let progress = ProgressBar::new(0).with_finish(ProgressFinish::AndClear);
        progress.set_style(ProgressStyle::with_template("{prefix}{msg} {pos}/{len}")?);
        Ok(Self { paths: paths.clone(), spec: spec.clone(), watched, progress })
    }

    /// Sets `text` as the prefix of the progress line for subsequent waits.
    pub fn set_progress_prefix(&self, text: String) {
        self.progress.set_prefix(text + " ");
    }

    /// The first of `servers` that is ready now.
    pub fn ready_server(&self, servers: &[Node]) -> Result<Option<Node>> {
        Ok(self.poll_servers(servers, 0)?.into_iter().next())
    }

    /// Waits until one of `servers` is ready, and returns it.
    pub fn wait_for_any_server(&self, servers: &[Node]) -> Result<Node> {
        let ready = self.poll_servers(servers, 1)?.into_iter().next();
        ready.with_context(|| {
            format!(
                "no server was ready after {READY_TIMEOUT:?}; see their logs in {}",
                self.paths.nodes().display()
            )
        })
    }

    /// Waits until all of `servers` are ready.
    pub fn wait_for_servers(&self, servers: &[Node]) -> Result<()> {
        self.require_all(
            self.poll_servers(servers, servers.len())?.len(),
            servers.len(),
            "servers were ready",
        )
    }

    /// Waits until all of `nodes` are Ready. With `disableDefaultCNI`, a node that reports
    /// `NetworkPluginNotReady` also counts, because the user installs the CNI plugin later.
    pub fn wait_for_nodes(&self, nodes: &[Node]) -> Result<()> {
        let client = services::client(&self.paths, &self.spec)?;
        let kubelet_port = self.spec.ports().kubelet;
        let needs_network = !self.spec.settings.disable_default_cni;
        let ready = self.poll("nodes Ready", nodes, nodes.len(), async move |nodes| {
            // A server that is starting may refuse the request.
            let node_objects = client
                .list::<Value>(NODES, "", &ListParams::default())
                .await
                .map(|list| list.items)
                .unwrap_or_default();
            let ready: BTreeSet<&str> =
                node_objects.iter().filter_map(|node| name_if_ready(node, needs_network)).collect();
            // Also check that the kubelet is listening: after a cluster restart, the Ready
            // condition may be left over from the previous run.
            let checks = nodes.iter().map(async |node| {
                ready.contains(node.name.as_str()) && is_kubelet_listening(node, kubelet_port).await
            });
            futures::future::join_all(checks).await
        })?;
        self.require_all(ready.len(), nodes.len(), "nodes were Ready")
    }

    fn require_all(&self, ready: usize, count: usize, description: &str) -> Result<()> {
        if ready < count {
            bail!(
                "{ready} of {count} {description} after {READY_TIMEOUT:?}; see their logs in {}",
                self.paths.nodes().display()
            );
        }
        Ok(())
    }

    fn poll_servers(&self, servers: &[Node], required: usize) -> Result<Vec<Node>> {
        let probe = Probe::new(&self.paths)?;
        self.poll("servers ready", servers, required, async move |servers| {
            let probes = servers.iter().map(|node| probe.is_ready(node.api_address()));
            futures::future::join_all(probes).await
        })
    }

    /// Runs `check` repeatedly in the link namespace until `required` nodes pass or
    /// [`READY_TIMEOUT`] expires. Returns the nodes that passed the last check. Fails as soon as a
    /// watched node reports a crash loop or is quarantined.
    fn poll(
        &self,
        description: &'static str,
        nodes: &[Node],
        required: usize,
        check: impl AsyncFn(&[Node]) -> Vec<bool> + Send + 'static,
    ) -> Result<Vec<Node>> {
        let paths = self.paths.clone();
        let watched = self.watched.clone();
        let nodes = nodes.to_vec();
        let progress = self.progress.clone();
        let can_resync = self.spec.bootstrap_mode == BootstrapMode::Join;
        progress.set_message(description);
        progress.set_length(nodes.len() as u64);
        link::run_on_node_network(&self.paths, async move || {
            let mut passed = Vec::new();
            let poll = async {
                loop {
                    let results = nodes.iter().zip(check(&nodes).await);
                    passed = results
                        .filter(|(_, is_ready)| *is_ready)
                        .map(|(node, _)| node.clone())
                        .collect();
                    progress.set_position(passed.len() as u64);
                    if passed.len() >= required {
                        return;
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let crash = async {
                loop {
                    if let Err(error) = crash_loop::check(&paths, &watched) {
                        return error;
                    }
                    if can_resync && let Err(error) = check_quarantine(&paths, &watched) {
                        return error;
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                error = crash => return Err(error),
                _ = tokio::time::timeout(READY_TIMEOUT, poll) => {}
            }
            Ok(passed)
        })
    }
}

/// Fails if one of `nodes` has stopped serving because its data has diverged.
fn check_quarantine(paths: &Paths, nodes: &[Node]) -> Result<()> {
    match nodes
        .iter()
        .find(|node| kontiki_cluster::server::is_quarantined(&paths.store(&node.name)))
    {
        Some(Node { name, .. }) => bail!(
            "{name} holds other data than the majority; run `kontiki node resync {name} --name \
             {}`, then this command again",
            paths.name()
        ),
        None => Ok(()),
    }
}

fn name_if_ready(node: &Value, needs_network: bool) -> Option<&str> {
    let ready = node["status"]["conditions"]
        .as_array()?
        .iter()
        .find(|condition| condition["type"] == "Ready")?;
    let lacks_network =
        ready["message"].as_str().is_some_and(|message| message.contains("NetworkPluginNotReady"));
    let is_ready = ready["status"] == "True" || (lacks_network && !needs_network);
    node["metadata"]["name"].as_str().filter(|_| is_ready)
}

async fn is_kubelet_listening(node: &Node, port: u16) -> bool {
    let connect = tokio::net::TcpStream::connect((node.address, port));
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)))
}

//! Connects the failure detector to the pod network, the proxy, the API client and the failover
//! controller.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use kontiki_api::{cidr::Cidr, resources::NODES};
use kontiki_backoff::Exponential;
use kontiki_client::{Client, Patch, https::HttpsTransport};
use kontiki_controllers::failover::{REPORT_ANNOTATION, Report};
use kontiki_kubelet::network::routes::{
    self,
    probe::{Outcome, Targets},
    publish,
};
use kontiki_proxy::{
    detector::{self, Members, Persisted, UnreachableNodes, Verdicts},
    failures::Failures,
    resets::{SilentNode, SilentNodes},
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Options;
use crate::sleep_with_jitter;

/// The file in an agent's run directory that lists, under `names`, the nodes to which it sends no
/// new connections.
pub const UNREACHABLE_NODES_FILE: &str = "unreachable.json";
/// Names of the failure detector's state files in the run directory.
pub const FILES: [&str; 2] = [STATE_FILE, UNREACHABLE_NODES_FILE];
const STATE_FILE: &str = "detector.json";
/// How long an unreachable node stays avoided after its Node was deleted. Its pods are
/// garbage-collected within 80 s.
const DELETED_TTL: Duration = Duration::from_mins(3);
/// The size of large probes when path MTU checking is off. Every IPv4 network supports packets of
/// this size.
const MTU_MIN: u32 = 576;
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const REPORT_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(200), Duration::from_secs(5));
/// Interval for resending an unchanged report: the Node may have been recreated or restored from a
/// backup.
const RESYNC_INTERVAL: Duration = Duration::from_mins(5);

/// The parts of the agent that the detector works with.
pub(super) struct FailureDetection {
    pub client: Client,
    pub transport: Arc<HttpsTransport>,
    pub pod_network: routes::State,
    pub has_pods: watch::Receiver<bool>,
    pub failures: Failures,
    /// Publishes the unreachable nodes to the proxy.
    pub unreachable: watch::Sender<Arc<UnreachableNodes>>,
    /// Publishes the nodes to whose pods the proxy may reset connections.
    pub silent: watch::Sender<Arc<SilentNodes>>,
}

impl FailureDetection {
    /// Runs the detector in the background until `cancel`.
    pub fn start(self, options: &Options, cancel: &CancellationToken) -> Result<()> {
        let members = watch::Sender::default();
        let (sender, verdicts) = watch::channel(None);
        let detector = detector::Options {
            members: members.subscribe(),
            has_pods: self.has_pods.clone(),
            state_file: options.run_dir.join(STATE_FILE),
            peers_file: super::checkpoint_directory(&options.data_dir).join("peers.json"),
            verdicts: sender,
            failures: self.failures.clone(),
        };
        detector::run(detector).context("start the failure detector")?;
        // Restore the saved set of unreachable nodes, because the proxy writes its rules before the
        // detector's first tick.
        let mut avoided =
            Persisted::<UnreachableNodes>::load(&options.run_dir.join(UNREACHABLE_NODES_FILE));
        if options.disabled.failure_detection {
            avoided.set(UnreachableNodes::default());
        }
        self.transport.disconnect_from(&avoided.addresses);
        self.unreachable.send_replace(Arc::new(UnreachableNodes::clone(&avoided)));
        let report = watch::Sender::new((!options.disabled.failure_detection).then(Report::new));
        let reporter =
            send_reports(self.client.clone(), options.node_name.clone(), report.subscribe());
        let cluster_cidrs =
            options.cluster_cidr.split(',').filter_map(|range| Cidr::parse(range.trim())).collect();
        let forward = self.forward(avoided, members, verdicts, report, cluster_cidrs);
        let work = futures::future::join(reporter, forward);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(work));
        Ok(())
    }

    /// Passes the probe targets to the detector, and its verdicts to the proxy, the pod network and
    /// `report`. `report` holds `None` if failure detection is disabled.
    async fn forward(
        self,
        mut avoided: Persisted<UnreachableNodes>,
        members: watch::Sender<Option<Members>>,
        mut verdicts: watch::Receiver<Option<Verdicts>>,
        report: watch::Sender<Option<Report>>,
        cluster_cidrs: Vec<Cidr>,
    ) {
        let mut targets = self.pod_network.targets.subscribe();
        let mut deleted = BTreeMap::new();
        loop {
            let current = verdicts.borrow().clone();
            if let Some(targets) = &*targets.borrow() {
                let peers = targets.peers.keys().copied().collect();
                let not_ready = targets.peers.iter().filter(|(_, peer)| !peer.is_ready);
                let not_ready = not_ready.map(|(address, _)| *address).collect();
                let mtu = targets.mtu.unwrap_or(MTU_MIN) as usize;
                publish(
                    &members,
                    Some(Members { self_address: targets.local_address, peers, not_ready, mtu }),
                );
                if let Some(verdicts) = current.as_ref().filter(|_| report.borrow().is_some()) {
                    deleted = deleted_nodes(targets, &avoided, &deleted, Instant::now());
                    self.avoid(unreachable_nodes(targets, verdicts, &deleted), &mut avoided);
                    let previous = Arc::clone(&self.silent.borrow());
                    let silent =
                        silent_nodes(targets, verdicts, &cluster_cidrs, &previous, &deleted);
                    publish(&self.silent, Arc::new(silent));
                    publish(&report, Some(build_report(targets, verdicts)));
                }
            }
            if let Some(Verdicts { is_icmp_working: echo, failed_paths, .. }) = current {
                publish(&self.pod_network.outcome, Outcome { echo: Some(echo), failed_paths });
            }
            tokio::select! {
                _ = targets.changed() => {}
                Ok(()) = verdicts.changed() => {}
                () = tokio::time::sleep(DELETED_TTL), if !deleted.is_empty() => {}
            }
        }
    }

    fn avoid(&self, nodes: UnreachableNodes, avoided: &mut Persisted<UnreachableNodes>) {
        for node in nodes.names.difference(&avoided.names) {
            tracing::warn!(node, "node is unreachable; avoiding its endpoints");
        }
        avoided
            .names
            .difference(&nodes.names)
            .for_each(|node| tracing::info!(node, "node is reachable again, or was deleted"));
        self.transport.disconnect_from(&(&nodes.addresses - &avoided.addresses));
        publish(&self.unreachable, Arc::new(nodes.clone()));
        avoided.set(nodes);
    }
}

/// Avoided nodes whose Node was deleted, so that they cannot be probed, with the time at which each
/// deletion was observed.
type DeletedNodes = BTreeMap<String, Instant>;

fn deleted_nodes(
    targets: &Targets,
    avoided: &UnreachableNodes,
    previous: &DeletedNodes,
    now: Instant,
) -> DeletedNodes {
    let deleted =
        avoided.names.iter().filter(|name| targets.peers.values().all(|peer| peer.name != **name));
    deleted
        .map(|name| (name.clone(), *previous.get(name).unwrap_or(&now)))
        .filter(|(_, since)| now < *since + DELETED_TTL)
        .collect()
}

fn unreachable_nodes(
    targets: &Targets,
    verdicts: &Verdicts,
    deleted: &DeletedNodes,
) -> UnreachableNodes {
    let nodes = || verdicts.unreachable.iter().filter_map(|address| targets.peers.get(address));
    UnreachableNodes {
        names: nodes().map(|node| &node.name).chain(deleted.keys()).cloned().collect(),
        addresses: nodes().flat_map(|node| node.addresses.clone()).collect(),
    }
}

/// A node that was silent when its Node was deleted stays so, because the removal of its pods
/// follows the deletion.
fn silent_nodes(
    targets: &Targets,
    verdicts: &Verdicts,
    cluster_cidrs: &[Cidr],
    previous: &SilentNodes,
    deleted: &DeletedNodes,
) -> SilentNodes {
    let mut nodes = previous.clone();
    nodes.retain(|name, _| deleted.contains_key(name));
    for peer in verdicts.silent.iter().filter_map(|address| targets.peers.get(address)) {
        let pod_cidrs =
            if peer.pod_cidrs.is_empty() { cluster_cidrs.to_vec() } else { peer.pod_cidrs.clone() };
        nodes
            .insert(peer.name.clone(), SilentNode { addresses: peer.addresses.clone(), pod_cidrs });
    }
    nodes
}

fn build_report(targets: &Targets, verdicts: &Verdicts) -> Report {
    let lost = verdicts.lost.iter().filter_map(|(address, unresponsive_for)| {
        Some((targets.peers.get(address)?, unresponsive_for))
    });
    lost.map(|(node, unresponsive_for)| {
        (
            node.name.clone(),
            unresponsive_for.map(|unresponsive_for| unresponsive_for.as_secs() as u32),
        )
    })
    .collect()
}

/// Keeps the Node's report annotation up to date. Never returns. Failures are retried without
/// logging, because the kubelet already reports an unreachable API server.
async fn send_reports(client: Client, node: String, mut report: watch::Receiver<Option<Report>>) {
    let mut backoff = REPORT_BACKOFF.start();
    loop {
        let text = report.borrow_and_update().as_ref().map(|report| json!(report).to_string());
        let patch =
            Patch::Merge(json!({ "metadata": { "annotations": { REPORT_ANNOTATION: text } } }));
        let sent = tokio::time::timeout(
            REPORT_TIMEOUT,
            client.patch::<Value>(NODES, "", &node, None, patch),
        )
        .await;
        let delay = if matches!(sent, Ok(Ok(_))) {
            backoff.reset();
            RESYNC_INTERVAL
        } else {
            backoff.next_delay()
        };
        tokio::select! {
            Ok(()) = report.changed() => {}
            () = sleep_with_jitter(delay) => {}
        }
    }
}

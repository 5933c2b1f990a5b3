//! Connects the failure detector to the pod network, the proxy, the API client and the failover controller.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_api::resources::NODES;
use kontiki_client::{Client, Patch, https::HttpsTransport};
use kontiki_controllers::failover::{REPORT, Report};
use kontiki_kubelet::network::routes::{
    self,
    probe::{Outcome, Targets},
    publish,
};
use kontiki_proxy::{
    detector::{self, Members, Unreachable, Verdicts},
    failures::Failures,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Options;
use crate::cluster::sleep_with_jitter;

/// In the run directory.
pub(crate) const STATE_FILE: &str = "detector.json";
/// The size of large probes if the path's MTU is not checked. Every IPv4 network carries it.
const MTU_MIN: u32 = 576;
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// The Node may have been recreated or restored from a backup.
const RESYNC: Duration = Duration::from_mins(5);

/// The parts of the agent that the detector works with.
pub(super) struct Detection {
    pub client: Client,
    pub transport: Arc<HttpsTransport>,
    pub pod_network: routes::State,
    pub has_pods: watch::Receiver<bool>,
    pub failures: Failures,
    /// The proxy's input.
    pub unreachable: watch::Sender<Arc<Unreachable>>,
}

impl Detection {
    /// Runs the detector in the background until `cancel`.
    pub fn start(self, options: &Options, cancel: &CancellationToken) -> Result<()> {
        let (members, (sender, verdicts)) = (watch::Sender::default(), watch::channel(Verdicts::default()));
        let detector = detector::Options {
            members: members.subscribe(),
            has_pods: self.has_pods.clone(),
            state_file: options.run_dir.join(STATE_FILE),
            verdicts: sender,
            failures: self.failures.clone(),
        };
        detector::run(detector).context("start the failure detector")?;
        let report = watch::Sender::new((!options.disabled.failure_detection).then(Report::new));
        let reporter = send_reports(self.client.clone(), options.node_name.clone(), report.subscribe());
        let work = futures::future::join(reporter, self.forward(members, verdicts, report));
        tokio::spawn(cancel.clone().run_until_cancelled_owned(work));
        Ok(())
    }

    /// `report` holds `None` if failure detection is disabled.
    async fn forward(
        self,
        members: watch::Sender<Option<Members>>,
        mut verdicts: watch::Receiver<Verdicts>,
        report: watch::Sender<Option<Report>>,
    ) {
        let mut targets = self.pod_network.targets.subscribe();
        loop {
            if let (Some(targets), verdicts) = (&*targets.borrow(), verdicts.borrow().clone()) {
                let (peers, mtu) = (targets.peers.keys().copied().collect(), targets.mtu.unwrap_or(MTU_MIN) as usize);
                publish(&members, Some(Members { own: targets.own, peers, mtu }));
                if report.borrow().is_some() {
                    self.avoid(unreachable_nodes(targets, &verdicts));
                    publish(&report, Some(lost_nodes(targets, &verdicts)));
                }
            }
            tokio::select! {
                _ = targets.changed() => {}
                Ok(()) = verdicts.changed() => {
                    let Verdicts { echo, failed_paths, .. } = verdicts.borrow().clone();
                    publish(&self.pod_network.outcome, Outcome { echo: Some(echo), failed_paths });
                }
            }
        }
    }

    fn avoid(&self, nodes: Unreachable) {
        let previous = Arc::clone(&self.unreachable.borrow());
        nodes
            .names
            .difference(&previous.names)
            .for_each(|node| tracing::warn!(node, "node is unreachable; avoiding its endpoints"));
        previous.names.difference(&nodes.names).for_each(|node| tracing::info!(node, "node is reachable again"));
        self.transport.disconnect_from(&(&nodes.addresses - &previous.addresses));
        publish(&self.unreachable, Arc::new(nodes));
    }
}

fn unreachable_nodes(targets: &Targets, verdicts: &Verdicts) -> Unreachable {
    let nodes = || verdicts.unreachable.iter().filter_map(|address| targets.peers.get(address));
    Unreachable {
        names: nodes().map(|node| node.name.clone()).collect(),
        addresses: nodes().flat_map(|node| node.addresses.clone()).collect(),
    }
}

fn lost_nodes(targets: &Targets, verdicts: &Verdicts) -> Report {
    let lost = verdicts.lost.iter().filter_map(|(address, silence)| Some((targets.peers.get(address)?, silence)));
    lost.map(|(node, silence)| (node.name.clone(), silence.map(|silence| silence.as_secs() as u32))).collect()
}

/// Never returns. The kubelet reports an unreachable API.
async fn send_reports(client: Client, node: String, mut report: watch::Receiver<Option<Report>>) {
    let mut backoff = RETRY.0;
    loop {
        let text = report.borrow_and_update().as_ref().map(|report| json!(report).to_string());
        let patch = Patch::Merge(json!({ "metadata": { "annotations": { REPORT: text } } }));
        let sent = tokio::time::timeout(REPORT_TIMEOUT, client.patch::<Value>(NODES, "", &node, None, patch)).await;
        let (delay, next) = if matches!(sent, Ok(Ok(_))) { (RESYNC, RETRY.0) } else { (backoff, RETRY.1.min(2 * backoff)) };
        backoff = next;
        tokio::select! {
            Ok(()) = report.changed() => {}
            () = sleep_with_jitter(delay) => {}
        }
    }
}

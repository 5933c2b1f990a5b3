//! Graceful node shutdown: terminates pods in order before the machine stops.
//!
//! It is triggered by SIGPWR to the agent, which `kontiki node stop` sends. The node reports that it is shutting down and admits
//! no more pods. Pods are removed from their Services' endpoints, terminated in priority order ([`plan`], pure) with a grace
//! period, and marked Failed. If no grace periods are configured, pods are only removed from the endpoints, and restart after the
//! next boot. SIGTERM only stops the kubelet and does not affect pods.
//!
//! <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/#graceful-node-shutdown>

mod plan;
mod withdraw;

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::events::{EventType, Recorder};

pub use self::{
    plan::{Period, groups, periods, total},
    withdraw::WITHDRAWAL_MAX,
};
use crate::{
    Options,
    health::NodeHealth,
    node,
    pods::{Handle, model, model::Termination},
    runtime::ContainerState,
};

/// Time allowed for an exchange with the API server, such as status updates after a group's grace period.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Poll interval while waiting for pods or EndpointSlices.
const POLL_PERIOD: Duration = Duration::from_millis(200);
/// Status message of the terminated pods.
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// Terminates all pods, and returns once they have exited or their grace periods have expired.
pub async fn run(options: &Options, health: &NodeHealth, pods: &Handle, recorder: &Recorder) {
    let periods = &options.configuration.shutdown;
    health.shut_down();
    let (kind, reason) = (EventType::Normal, "Shutdown");
    recorder.event(&node::reference(&options.node_name), kind, reason, "Shutdown manager detected shutdown event");
    if tokio::time::timeout(REPORT_TIMEOUT, pods.synced()).await.is_err() {
        tracing::warn!("cannot list pods from an API server; shutting down without terminating them gracefully");
    }
    if periods.is_empty() {
        withdraw::run(&options.client, pods, pods.active()).await;
    }
    for group in groups(periods, &pods.active()) {
        withdraw::run(&options.client, pods, group.pods.iter().map(|(pod, _)| pod).cloned().collect()).await;
        tracing::info!(pods = group.pods.len(), grace = ?group.grace, "terminating pods for node shutdown");
        for (pod, grace) in &group.pods {
            let ended = Termination {
                reason: "Terminated".to_owned(),
                message: MESSAGE.to_owned(),
                grace: Some(*grace),
                is_disruption: true,
                ..Termination::default()
            };
            pods.end(model::uid(pod), ended);
        }
        let over = async {
            for (pod, _) in &group.pods {
                until_over(options, pods, pod).await;
            }
        };
        if tokio::time::timeout(group.grace + REPORT_TIMEOUT, over).await.is_err() {
            tracing::warn!("pods did not terminate within their grace period; continuing the shutdown");
        }
    }
    health.until_reported(REPORT_TIMEOUT).await;
}

/// Waits until a pod has no running containers and the API reflects its termination.
async fn until_over(options: &Options, pods: &Handle, pod: &Pod) {
    while is_running(options, pod).await || !pods.is_over(pod) {
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

async fn is_running(options: &Options, pod: &Pod) -> bool {
    let containers = options.runtime.list_containers().await.unwrap_or_default();
    containers.iter().any(|container| {
        let owner = container.labels.get("io.kubernetes.pod.uid").map(String::as_str);
        container.state == ContainerState::Running && owner == Some(model::uid(pod))
    })
}

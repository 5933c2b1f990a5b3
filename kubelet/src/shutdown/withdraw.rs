//! Removes pods from their Services before they stop serving, so that no request fails.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::{ENDPOINT_SLICES, PODS};
use kontiki_client::{Client, ListParams, Patch};
use serde::Deserialize;
use serde_json::json;

use crate::pods::{Handle, model};

/// Timeout for the EndpointSlices to be updated. Long enough for a controller failover.
const SLICES_TIMEOUT: Duration = Duration::from_secs(7);
/// Delay after the EndpointSlice update, so that all proxies can apply it and in-flight requests
/// can finish.
const DRAIN_DELAY: Duration = Duration::from_secs(2);
/// The maximum time needed to remove one group of pods from their Services.
pub const WITHDRAWAL_MAX: Duration = SLICES_TIMEOUT.saturating_add(DRAIN_DELAY);

/// The fields of an EndpointSlice that show whether a pod receives requests.
#[derive(Deserialize)]
struct EndpointSlice {
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    target_ref: Option<TargetRef>,
    conditions: Option<EndpointConditions>,
}

#[derive(Deserialize)]
struct TargetRef {
    name: Option<String>,
}

#[derive(Deserialize)]
struct EndpointConditions {
    serving: Option<bool>,
}

impl Endpoint {
    fn pod_name(&self) -> Option<&str> {
        self.target_ref.as_ref()?.name.as_deref()
    }

    /// An unset condition counts as serving.
    fn is_serving(&self) -> bool {
        self.conditions.as_ref().and_then(|conditions| conditions.serving).unwrap_or(true)
    }
}

pub async fn run(client: &Client, handle: &Handle, pods: Vec<Arc<Pod>>) {
    pods.iter().for_each(|pod| handle.withdraw(model::uid(pod)));
    wait(client, pods.iter().map(|pod| (model::namespace(pod), model::name(pod))).collect()).await;
}

/// Like [`run`], for a command that acts in place of a frozen kubelet. The kubelet restores the
/// conditions when it starts.
pub async fn withdraw_for_kubelet(client: &Client, pods: &[Pod]) {
    let active = || pods.iter().filter(|pod| !model::is_terminal(pod));
    let condition = json!({
        "type": "Ready",
        "status": "False",
        "reason": "NodeShutdown",
        "message": "the node is shutting down",
    });
    let patches = active().map(|pod| {
        let patch =
            json!({"metadata": {"uid": model::uid(pod)}, "status": {"conditions": [condition]}});
        client.patch::<()>(
            PODS,
            model::namespace(pod),
            model::name(pod),
            Some("status"),
            Patch::Strategic(patch),
        )
    });
    // Without a quorum the patches fail, and no Service can change anyway.
    if tokio::time::timeout(SLICES_TIMEOUT, futures::future::join_all(patches)).await.is_ok() {
        wait(client, active().map(|pod| (model::namespace(pod), model::name(pod))).collect()).await;
    }
}

/// Waits until the pods with these namespaces and names receive no requests.
async fn wait(client: &Client, names: BTreeSet<(&str, &str)>) {
    let mut has_endpoints = false;
    let withdrawn = async {
        for namespace in names.iter().map(|(namespace, _)| *namespace).collect::<BTreeSet<_>>() {
            let targets_pod = |endpoint: &&Endpoint| {
                endpoint.pod_name().is_some_and(|pod| names.contains(&(namespace, pod)))
            };
            loop {
                if let Ok(slices) = client
                    .list::<EndpointSlice>(ENDPOINT_SLICES, namespace, &ListParams::default())
                    .await
                {
                    let endpoints: Vec<_> = slices
                        .items
                        .iter()
                        .filter_map(|slice| slice.endpoints.as_ref())
                        .flatten()
                        .filter(targets_pod)
                        .collect();
                    has_endpoints |= !endpoints.is_empty();
                    // Check `serving`, because `ready` stays true in a Service with
                    // `publishNotReadyAddresses`.
                    if endpoints.iter().all(|endpoint| !endpoint.is_serving()) {
                        break;
                    }
                }
                tokio::time::sleep(super::POLL_PERIOD).await;
            }
        }
    };
    if tokio::time::timeout(SLICES_TIMEOUT, withdrawn).await.is_err() {
        tracing::warn!("pods may still be in their Services; continuing the shutdown");
    }
    if has_endpoints {
        tokio::time::sleep(DRAIN_DELAY).await;
    }
}

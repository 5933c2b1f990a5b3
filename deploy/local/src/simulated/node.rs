//! Registers a simulated node, and keeps its Lease and its Ready condition current.

use std::time::Duration;

use anyhow::Result;
use kontiki_api::{
    node_volume::SIMULATED_LABEL,
    object::{condition, meta},
    resources::{LEASES, NODES},
};
use kontiki_client::{Client, Error, Patch, https::HttpsTransport};
use kontiki_node::sleep_with_jitter;
use kontiki_simulated::node::{self as simulated, NodeDetails};
use serde_json::{Value, json};

use super::now;
use crate::{
    paths::Paths,
    provision,
    spec::{ClusterSpec, Node},
};

const LEASE_NAMESPACE: &str = "kube-node-lease";
const LEASE_SECONDS: u64 = 40;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The limit for one heartbeat, after which it is tried on another server.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Never returns, unless the list of servers is invalid.
pub(super) async fn run_heartbeats(
    client: &Client,
    transport: &HttpsTransport,
    paths: &Paths,
    spec: &ClusterSpec,
    node: &Node,
) -> Result<()> {
    let mut servers = spec.api_servers();
    loop {
        let result =
            tokio::time::timeout(HEARTBEAT_TIMEOUT, Box::pin(heartbeat(client, spec, node))).await;
        if let Ok(Err(error)) = &result {
            tracing::debug!(%error, "cannot report the node");
        }
        sleep_with_jitter(if matches!(result, Ok(Ok(()))) {
            HEARTBEAT_INTERVAL
        } else {
            RETRY_INTERVAL
        })
        .await;
        if let Some(current) = provision::read_spec(paths)
            .ok()
            .map(|spec| spec.api_servers())
            .filter(|current| *current != servers)
        {
            transport.set_servers(&current)?;
            servers = current;
        }
    }
}

async fn heartbeat(client: &Client, spec: &ClusterSpec, node: &Node) -> Result<(), Error> {
    let object: Value = match client.get(NODES, "", &node.name).await {
        Err(error) if error.is_not_found() => {
            client.create(NODES, "", &manifest(spec, node)).await?
        }
        result => result?,
    };
    let time = format!("{:.6}", jiff::Timestamp::now());
    let renewal = Patch::Merge(json!({"spec": {"renewTime": time}}));
    match client.patch::<Value>(LEASES, LEASE_NAMESPACE, &node.name, None, renewal).await {
        Err(error) if error.is_not_found() => {
            let lease = simulated::lease(&node.name, meta::uid(&object), LEASE_SECONDS, &time);
            client.create::<Value>(LEASES, LEASE_NAMESPACE, &lease).await?
        }
        renewed => renewed?,
    };
    if condition(&object, "Ready").is_none_or(|ready| ready["status"] != "True") {
        let status = Patch::Strategic(
            json!({"status": {"conditions": simulated::conditions(&now(), &now())}}),
        );
        client.patch::<Value>(NODES, "", &node.name, Some("status"), status).await?;
    }
    Ok(())
}

fn manifest(spec: &ClusterSpec, node: &Node) -> Value {
    let mut labels = spec.labels(node);
    let built_in_labels = [
        (SIMULATED_LABEL, "true"),
        ("kubernetes.io/hostname", &node.name),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", "amd64"),
    ];
    labels.extend(built_in_labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let taint = |text: &String| {
        let (key, effect) = text.rsplit_once(':')?;
        let (key, value) = key.split_once('=').unwrap_or((key, ""));
        Some(json!({"key": key, "value": value, "effect": effect}))
    };
    let taints: Vec<Value> = spec.taints(node).iter().filter_map(taint).collect();
    let machine = NodeDetails {
        name: &node.name,
        address: &node.address.to_string(),
        id: &format!("{:032x}", rand::random::<u128>()),
        kubelet_port: spec.ports().kubelet,
        pods_max: 110,
    };
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": node.name, "labels": labels},
        "spec": {"taints": taints},
        "status": simulated::status(&machine, &now()),
    })
}

//! Measures scheduling throughput: `bind_load KUBECONFIG NODES PODS`.
//!
//! Creates Node objects without kubelets, then pods from 64 concurrent requests. Latency runs from
//! just before a pod's create request to the watch event that shows it bound; the rate runs from
//! the first request to the last event. Nothing is deleted, so each run needs a new cluster.
//! `SERVER_PIDS` adds a line with the servers' CPU time per pod.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use kontiki_api::object::Metadata;
use kontiki_api::resources::{NODES, PODS, SERVICE_ACCOUNTS};
use kontiki_client::{
    Client, Patch,
    watch::{WatchEvent, WatchParams},
};
use kontiki_load::{
    cluster::{load_kubeconfig, print},
    settings::ServerCpu,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

const NAMESPACE: &str = "default";
const CONCURRENCY: usize = 64;
/// The longest wait for the next pod to be bound.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Lets the scheduler and the controllers process the new nodes before the measurement.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, nodes, pods] = arguments.as_slice() else {
        anyhow::bail!("usage: bind_load KUBECONFIG NODES PODS");
    };
    let nodes: usize = nodes.parse().context("NODES")?;
    let pods: usize = pods.parse().context("PODS")?;
    let client = Client::https(load_kubeconfig(kubeconfig)?, "load")?;
    // A server without controllers does not create the default ServiceAccount.
    match client
        .create::<Value>(SERVICE_ACCOUNTS, NAMESPACE, &json!({"metadata": {"name": "default"}}))
        .await
    {
        Err(error) if !error.is_already_exists() => {
            return Err(error).context("create the ServiceAccount");
        }
        _ => {}
    }
    let created = stream::iter(0..nodes).map(|index| create_node(&client, index));
    created.buffer_unordered(CONCURRENCY).try_collect::<()>().await.context("create the nodes")?;
    tokio::time::sleep(SETTLE_DELAY).await;
    measure(&client, pods).await
}

async fn create_node(client: &Client, index: usize) -> Result<()> {
    let name = format!("node-{index}");
    client
        .create::<Value>(
            NODES,
            "",
            &json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}}),
        )
        .await?;
    let resources = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
    let status = json!({
        "capacity": resources,
        "allocatable": resources,
        "conditions": [{"type": "Ready", "status": "True"}],
    });
    client
        .patch::<Value>(NODES, "", &name, Some("status"), Patch::Merge(json!({"status": status})))
        .await?;
    Ok(())
}

async fn measure(client: &Client, pods: usize) -> Result<()> {
    let mut params =
        WatchParams { field_selector: "spec.nodeName!=".into(), ..WatchParams::default() };
    let mut watch = client.watch(PODS, NAMESPACE, &params).await?;
    let cpu = ServerCpu::sample()?;
    let started_at = Instant::now();
    let sent_at = Mutex::new(vec![started_at; pods]);
    let create = async |index: usize| {
        sent_at.lock()[index] = Instant::now();
        let body = pod(index).to_string().into();
        client
            .request(Method::POST, PODS.path(NAMESPACE, ""), "application/json", body)
            .await
            .map(drop)
            .context("create a pod")
    };
    let created =
        stream::iter(0..pods).map(create).buffer_unordered(CONCURRENCY).try_collect::<()>();
    let bound = async {
        let mut latencies = Vec::new();
        while latencies.len() < pods {
            let event = tokio::time::timeout(STALL_TIMEOUT, watch.next()).await;
            let event = event.with_context(|| {
                format!("scheduling stalled at {} of {pods} pods", latencies.len())
            })??;
            // kube-apiserver ends a watch that falls behind.
            let Some(event) = event else {
                watch = client.watch(PODS, NAMESPACE, &params).await.context("resume the watch")?;
                continue;
            };
            if let WatchEvent::Added(object) = event {
                let Metadata { name, resource_version, .. } =
                    serde_json::from_slice::<Pod>(&object)?.metadata;
                params.resource_version = resource_version;
                let index = name.strip_prefix("pod-").and_then(|index| index.parse::<usize>().ok());
                let time = index.and_then(|index| sent_at.lock().get(index).map(Instant::elapsed));
                latencies
                    .push(time.with_context(|| format!("the pod {name} is not from this run"))?);
            }
        }
        anyhow::Ok(latencies)
    };
    let ((), mut latencies) = futures::try_join!(created, bound)?;
    print("bind", &mut latencies, started_at.elapsed());
    cpu.print("bind", pods)
}

/// A pod that tolerates every taint, because the nodes send no heartbeats and the comparison
/// cluster has no controller to remove the `not-ready` taint.
fn pod(index: usize) -> Value {
    let resources = json!({"requests": {"cpu": "100m", "memory": "128Mi"}});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": format!("pod-{index}")},
        "spec": {
            "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "main",
                "image": "registry.invalid/app:1",
                "resources": resources,
            }],
        },
    })
}

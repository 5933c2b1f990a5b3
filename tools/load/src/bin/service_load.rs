//! Measures a service proxy: `service_load KUBECONFIG fill COUNT`, or
//! `service_load KUBECONFIG change COUNT NODE_IP`.
//!
//! `fill` creates the Services `service-0` and so on, each with an EndpointSlice of two placeholder
//! endpoints.
//!
//! `change_endpoint` runs in the node's network namespace. It points `service-0` at a local
//! listener, and prints the time until a connection to the cluster IP first reaches that listener
//! (`first`). Then it moves the endpoint to a new port COUNT times (`change_endpoint`). Latency
//! runs from just before the patch to the first connection that arrives at the new port.
//! `SERVER_PIDS` adds a line with the proxy's CPU time per change.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use kontiki_api::resources::{ENDPOINT_SLICES, SERVICES};
use kontiki_client::{Client, Patch};
use kontiki_load::{
    cluster::{load_kubeconfig, print},
    settings::ServerCpu,
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

const USAGE: &str =
    "usage: service_load KUBECONFIG fill COUNT, or service_load KUBECONFIG change COUNT NODE_IP";
const NAMESPACE: &str = "default";
const PROBED_SERVICE: &str = "service-0";
const PORT: u16 = 80;
const CONCURRENCY: usize = 32;
/// The first IP address of the placeholder endpoints.
const FIRST_ENDPOINT_IP: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 1);
/// Delay between endpoint changes. Longer than kube-proxy's `minSyncPeriod` of 1 s, so that its
/// rate limit does not count as latency.
const CHANGE_INTERVAL: Duration = Duration::from_millis(1500);
/// Delay between connection attempts, which is also the resolution of the measurement.
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// Timeout of one connection attempt. Kept short, because packets to a cluster IP are dropped until
/// the proxy has installed its rules.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(20);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(900);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, workload, count, rest @ ..] = arguments.as_slice() else {
        anyhow::bail!(USAGE)
    };
    let count: u32 = count.parse().context("COUNT")?;
    let client = Client::https(load_kubeconfig(kubeconfig)?, "load")?;
    match (workload.as_str(), rest) {
        ("fill", []) => {
            stream::iter(0..count)
                .map(|index| create(&client, index))
                .buffer_unordered(CONCURRENCY)
                .try_collect()
                .await
        }
        ("change", [node]) => measure(&client, count, node.parse().context("NODE_IP")?).await,
        _ => anyhow::bail!(USAGE),
    }
}

async fn create(client: &Client, service_index: u32) -> Result<()> {
    let name = format!("service-{service_index}");
    let service = json!({"metadata": {"name": name}, "spec": {"ports": [{"port": PORT}]}});
    client.create::<Value>(SERVICES, NAMESPACE, &service).await.context("create a Service")?;
    let endpoints = [0, 1].map(|index| {
        endpoint(Ipv4Addr::from(FIRST_ENDPOINT_IP.to_bits() + 2 * service_index + index))
    });
    let slice = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": PORT}],
        "endpoints": endpoints,
    });
    client
        .create::<Value>(ENDPOINT_SLICES, NAMESPACE, &slice)
        .await
        .map(drop)
        .context("create an EndpointSlice")
}

fn endpoint(address: Ipv4Addr) -> Value {
    json!({"addresses": [address.to_string()], "conditions": {"ready": true}})
}

async fn measure(client: &Client, count: u32, node: Ipv4Addr) -> Result<()> {
    let service: Value = client.get(SERVICES, NAMESPACE, PROBED_SERVICE).await?;
    let address = SocketAddr::new(
        service["spec"]["clusterIP"].as_str().context("no cluster IP")?.parse()?,
        PORT,
    );
    let first = change_endpoint(client, address, node).await?;
    print("first", &mut [first], first);
    tokio::time::sleep(CHANGE_INTERVAL).await;
    let cpu = ServerCpu::sample()?;
    let started_at = Instant::now();
    let mut latencies = Vec::new();
    for _ in 0..count {
        latencies.push(change_endpoint(client, address, node).await?);
        tokio::time::sleep(CHANGE_INTERVAL).await;
    }
    print("change", &mut latencies, started_at.elapsed());
    cpu.print("change", latencies.len())
}

/// Points the Service at a new listener, and returns the time until a connection to `service`
/// arrives there.
async fn change_endpoint(client: &Client, service: SocketAddr, node: Ipv4Addr) -> Result<Duration> {
    let listener =
        TcpListener::bind((node, 0)).await.with_context(|| format!("listen on {node}"))?;
    let patch = json!({
        "ports": [{"name": "", "port": listener.local_addr()?.port()}],
        "endpoints": [endpoint(node)],
    });
    let started_at = Instant::now();
    client
        .patch::<Value>(ENDPOINT_SLICES, NAMESPACE, PROBED_SERVICE, None, Patch::Merge(patch))
        .await?;
    let probe = async {
        while started_at.elapsed() < CHANGE_TIMEOUT {
            drop(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(service)).await);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        accepted = listener.accept() => Ok(accepted.map(|_| started_at.elapsed())?),
        () = probe => anyhow::bail!("no connection to {service} reached the new endpoint in \
                                     {CHANGE_TIMEOUT:?}"),
    }
}

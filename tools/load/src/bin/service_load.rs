//! Measures a service proxy: `service_load KUBECONFIG fill COUNT`, or
//! `service_load KUBECONFIG change COUNT NODE_IP`.
//!
//! `fill` creates the Services `service-0` and so on, each with an EndpointSlice of two placeholder
//! endpoints.
//!
//! `change` runs in the node's network namespace. It points `service-0` at a local listener, and
//! prints the time until a connection to the cluster IP first reaches that listener (`first`). Then
//! it moves the endpoint to a new port COUNT times (`change`). Latency runs from just before the
//! patch to the first connection that arrives at the new port. `SERVER_PIDS` adds a line with the
//! proxy's CPU time per change.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use kontiki_api::resources::{ENDPOINT_SLICES, SERVICES};
use kontiki_client::{Client, Patch};
use kontiki_load::{
    cluster::{configuration, print},
    settings::ServerCpu,
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

const USAGE: &str =
    "usage: service_load KUBECONFIG fill COUNT, or service_load KUBECONFIG change COUNT NODE_IP";
const NAMESPACE: &str = "default";
const PROBED: &str = "service-0";
const PORT: u16 = 80;
const CONCURRENCY: usize = 32;
/// The first IP address of the placeholder endpoints.
const ENDPOINTS: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 1);
/// Delay between endpoint changes. Longer than kube-proxy's `minSyncPeriod` of 1 s, so that its
/// rate limit does not count as latency.
const CHANGE_PAUSE: Duration = Duration::from_millis(1500);
/// Delay between connection attempts, which is also the resolution of the measurement.
const PROBE_PAUSE: Duration = Duration::from_millis(1);
/// Timeout of one connection attempt. Kept short, because packets to a cluster IP are dropped until
/// the proxy has installed its rules.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(20);
const DEADLINE: Duration = Duration::from_secs(900);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, work, count, rest @ ..] = arguments.as_slice() else { anyhow::bail!(USAGE) };
    let count: u32 = count.parse().context("COUNT")?;
    let client = Client::https(configuration(kubeconfig)?, "load")?;
    match (work.as_str(), rest) {
        ("fill", []) => {
            stream::iter(0..count)
                .map(|number| create(&client, number))
                .buffer_unordered(CONCURRENCY)
                .try_collect()
                .await
        }
        ("change", [node]) => measure(&client, count, node.parse().context("NODE_IP")?).await,
        _ => anyhow::bail!(USAGE),
    }
}

async fn create(client: &Client, number: u32) -> Result<()> {
    let name = format!("service-{number}");
    let service = json!({"metadata": {"name": name}, "spec": {"ports": [{"port": PORT}]}});
    client.create::<Value>(SERVICES, NAMESPACE, &service).await.context("create a Service")?;
    let endpoints =
        [0, 1].map(|index| endpoint(Ipv4Addr::from(ENDPOINTS.to_bits() + 2 * number + index)));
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
    let service: Value = client.get(SERVICES, NAMESPACE, PROBED).await?;
    let address = SocketAddr::new(
        service["spec"]["clusterIP"].as_str().context("no cluster IP")?.parse()?,
        PORT,
    );
    let first = change(client, address, node).await?;
    print("first", &mut [first], first);
    tokio::time::sleep(CHANGE_PAUSE).await;
    let cpu = ServerCpu::sample()?;
    let began = Instant::now();
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(change(client, address, node).await?);
        tokio::time::sleep(CHANGE_PAUSE).await;
    }
    print("change", &mut times, began.elapsed());
    cpu.print("change", times.len())
}

/// Points the Service at a new listener, and returns the time until a connection to `service`
/// arrives there.
async fn change(client: &Client, service: SocketAddr, node: Ipv4Addr) -> Result<Duration> {
    let listener =
        TcpListener::bind((node, 0)).await.with_context(|| format!("listen on {node}"))?;
    let patch = json!({
        "ports": [{"name": "", "port": listener.local_addr()?.port()}],
        "endpoints": [endpoint(node)],
    });
    let began = Instant::now();
    client.patch::<Value>(ENDPOINT_SLICES, NAMESPACE, PROBED, None, Patch::Merge(patch)).await?;
    let probe = async {
        while began.elapsed() < DEADLINE {
            drop(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(service)).await);
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    };
    tokio::select! {
        accepted = listener.accept() => Ok(accepted.map(|_| began.elapsed())?),
        () = probe => anyhow::bail!("no connection to {service} reached the new endpoint in {DEADLINE:?}"),
    }
}

//! Measures pod startup latency: `pod_load KUBECONFIG IMAGE COUNT`.
//!
//! Creates twenty pods sequentially, then COUNT at once, in a dedicated namespace that is deleted
//! at the end. Latency runs from just before the create request to the first watch event that shows
//! the pod Running with its container ready; kubectl is not involved. Prints two lines; pods per
//! second are measured from the first request to the last event. The image must already be on the
//! nodes.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Method;
use kontiki_api::resources::{NAMESPACES, PODS, SERVICE_ACCOUNTS};
use kontiki_client::{
    Client, DeleteOptions,
    watch::{WatchEvent, WatchParams, WatchStream},
};
use kontiki_load::cluster::{load_kubeconfig, print};
use serde_json::{Value, json};

/// Number of pods created sequentially.
const SEQUENTIAL_PODS: usize = 20;
/// Timeout for one batch of pods to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the namespace's default ServiceAccount to appear.
const SERVICE_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, image, count] = arguments.as_slice() else {
        anyhow::bail!("usage: pod_load KUBECONFIG IMAGE COUNT");
    };
    let count = count.parse().context("COUNT")?;
    let client = Client::https(load_kubeconfig(kubeconfig)?, "load")?;
    let namespace = format!("pods-{}", std::process::id());
    let _: Value = client
        .create(NAMESPACES, "", &json!({"metadata": {"name": namespace}}))
        .await
        .context("create a namespace")?;
    let outcome = measure(&client, &namespace, image, count).await;
    client
        .delete(NAMESPACES, "", &namespace, &DeleteOptions::default())
        .await
        .context("delete the namespace")?;
    outcome
}

async fn measure(client: &Client, namespace: &str, image: &str, count: usize) -> Result<()> {
    let service_account = async {
        while client.get::<Value>(SERVICE_ACCOUNTS, namespace, "default").await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SERVICE_ACCOUNT_TIMEOUT, service_account)
        .await
        .context("timed out waiting for the namespace's ServiceAccount")?;
    let mut stream = client.watch(PODS, namespace, &WatchParams::default()).await?;
    let started_at = Instant::now();
    let mut latencies = Vec::new();
    for index in 0..SEQUENTIAL_PODS {
        latencies.extend(
            start_pods(client, namespace, image, &mut stream, &[format!("alone-{index}")]).await?,
        );
    }
    print("alone", &mut latencies, started_at.elapsed());
    let names: Vec<String> = (0..count).map(|index| format!("together-{index}")).collect();
    let started_at = Instant::now();
    let mut latencies = start_pods(client, namespace, image, &mut stream, &names).await?;
    print("together", &mut latencies, started_at.elapsed());
    Ok(())
}

/// Creates pods concurrently, waits until the watch shows each of them ready, and returns their
/// startup latencies.
async fn start_pods(
    client: &Client,
    namespace: &str,
    image: &str,
    stream: &mut WatchStream,
    names: &[String],
) -> Result<Vec<Duration>> {
    let mut waiting: BTreeMap<&str, Instant> =
        names.iter().map(|name| (name.as_str(), Instant::now())).collect();
    let requests = names.iter().map(|name| {
        let body: Bytes = pod(name, image).to_string().into();
        client.request(Method::POST, PODS.path(namespace, ""), "application/json", body)
    });
    let created =
        async { futures::future::try_join_all(requests).await.map(drop).context("create pods") };
    let ready = async {
        let mut latencies = Vec::new();
        while !waiting.is_empty() {
            let event = stream.next().await?.context("the server ended the watch")?;
            let (WatchEvent::Added(object) | WatchEvent::Modified(object)) = event else {
                continue;
            };
            let object: Value = serde_json::from_slice(&object)?;
            if object["status"]["containerStatuses"][0]["ready"] == true
                && let Some(started_at) =
                    object["metadata"]["name"].as_str().and_then(|name| waiting.remove(name))
            {
                latencies.push(started_at.elapsed());
            }
        }
        Ok::<_, anyhow::Error>(latencies)
    };
    let both = async { futures::try_join!(created, ready) };
    let ((), latencies) = tokio::time::timeout(READY_TIMEOUT, both)
        .await
        .context("timed out waiting for the pods to run")??;
    Ok(latencies)
}

fn pod(name: &str, image: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main",
                "image": image,
                "imagePullPolicy": "Never",
                "command": ["sleep", "1000"],
            }],
        },
    })
}

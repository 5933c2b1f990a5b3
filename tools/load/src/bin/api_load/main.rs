//! A load generator for any Kubernetes API server: `api_load KUBECONFIG CLIENTS SECONDS [WORK
//! ...]`.
//!
//! WORK is `create`, `get`, `patch`, `apply`, `list`, `gzip` (a compressed list), `table` (a list
//! as a Table), `metadata` (a metadata-only list) or `watch`; the default is all. They use
//! ConfigMaps, or pods with the prefix `pod-`, or custom resources with `custom-`. Objects are 1 KB
//! and live in a dedicated namespace, which is deleted at the end. Reads and patches use 500
//! objects created beforehand; `watch` opens 200 watches and writes 500 objects. Each workload
//! prints one line: the rate per second, and the median and 99th percentile latency.
//!
//! `LOAD_CLIENT=stock` sends the REST requests with reqwest instead of the minimal HTTP/2 client.
//! `SERVER_PIDS` adds a line with the CPU time of those processes per operation.
//!
//! The further prefix `grpc-`, as in `grpc-get` or `grpc-pod-create`, runs `create`, `get` or
//! `watch` over Kontiki's gRPC API.
//!
//! `crowd-` followed by `named_object`, `labelled`, `node`, `page`, `discovery`, `openapi-v3` or
//! `openapi-v2` runs only on request: it fills the server with the objects of a large cluster and
//! leaves them there (`crowd.rs`).

mod connection;
mod crowd;
mod event_latency;
mod grpc;
mod kinds;
mod stock;
mod workloads;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use crowd::CROWD;
use http::Method;
use kinds::ResourceKind;
use kontiki_api::resources::{CUSTOM_RESOURCE_DEFINITIONS, NAMESPACES, SERVICE_ACCOUNTS};
use kontiki_client::{Client, DeleteOptions};
use kontiki_load::cluster::load_kubeconfig;
use serde_json::{Value, json};
use workloads::{Run, WORKLOADS};

/// How long namespace deletion may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval during namespace deletion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay after creating the CRD, because kube-apiserver delays writes of custom resources during a
/// CRD's first five seconds. The CRD is kept for later runs.
const CRD_ESTABLISH_DELAY: Duration = Duration::from_secs(6);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, clients, seconds, requested @ ..] = arguments.as_slice() else {
        anyhow::bail!(
            "usage: api_load KUBECONFIG CLIENTS SECONDS [[grpc-][pod-|custom-]{} ...]",
            WORKLOADS.join("|")
        );
    };
    let crowd_workload = |argument: &str| {
        crowd::WORKLOADS.into_iter().find(|workload| argument == format!("{CROWD}-{workload}"))
    };
    let is_valid = |argument: &str| {
        let (rest, supported) = argument
            .strip_prefix(grpc::PREFIX)
            .map_or((argument, &WORKLOADS[..]), |rest| (rest, &grpc::WORKLOADS[..]));
        let mut workloads =
            ResourceKind::ALL.iter().filter_map(|kind| rest.strip_prefix(kind.prefix()));
        workloads.any(|workload| supported.contains(&workload))
            || crowd_workload(argument).is_some()
    };
    if let Some(unknown) = requested.iter().find(|argument| !is_valid(argument)) {
        let workloads = WORKLOADS.join(", ");
        let crowd = crowd::WORKLOADS.join(", ");
        anyhow::bail!(
            "unknown workload {unknown}; expected {workloads} (optional prefix pod- or custom-; \
             create, get and watch also after grpc-), or crowd- with {crowd}"
        );
    }
    let config = load_kubeconfig(kubeconfig)?;
    let clients = clients.parse().context("CLIENTS")?;
    let duration = Duration::from_secs(seconds.parse().context("SECONDS")?);
    let admin = Client::https(config.clone(), "load")?;
    for workload in requested.iter().filter_map(|argument| crowd_workload(argument)) {
        crowd::populate(&admin).await?;
        let run = Run {
            config: config.clone(),
            namespace: CROWD.into(),
            kind: ResourceKind::ConfigMap,
            is_grpc: false,
            clients,
            duration,
        };
        crowd::measure(&Arc::new(run), workload).await?;
    }
    for (kind, is_grpc) in
        ResourceKind::ALL.into_iter().flat_map(|kind| [(kind, false), (kind, true)])
    {
        let mut run = Run {
            config: config.clone(),
            namespace: String::new(),
            kind,
            is_grpc,
            clients,
            duration,
        };
        let is_requested = |workload: &&str| {
            requested.is_empty() && !is_grpc
                || requested.contains(&format!("{}{workload}", run.prefix()))
        };
        let workloads: Vec<&str> = WORKLOADS.into_iter().filter(is_requested).collect();
        if workloads.is_empty() {
            continue;
        }
        run.namespace = format!("{}load-{}", run.prefix(), std::process::id());
        let run = Arc::new(run);
        prepare(&run, &admin).await?;
        let outcome = run.run_workloads(&workloads).await;
        // A failed cleanup does not invalidate the results.
        if let Err(error) = clean_up(&run, &admin).await {
            eprintln!("cannot delete namespace {}: {error:#}", run.namespace);
        }
        outcome?;
    }
    Ok(())
}

/// Creates the namespace, and the ServiceAccount or CRD that the objects need.
async fn prepare(run: &Run, admin: &Client) -> Result<()> {
    let named_object = |name: &str| json!({"metadata": {"name": name}});
    admin
        .create::<Value>(NAMESPACES, "", &named_object(&run.namespace))
        .await
        .context("create a namespace")?;
    let created = match run.kind {
        ResourceKind::ConfigMap => return Ok(()),
        // A server without controllers does not create the default ServiceAccount.
        ResourceKind::Pod => {
            admin.create::<Value>(SERVICE_ACCOUNTS, &run.namespace, &named_object("default")).await
        }
        ResourceKind::Custom => {
            admin.create::<Value>(CUSTOM_RESOURCE_DEFINITIONS, "", &kinds::crd()).await
        }
    };
    match created {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        Ok(_) if run.kind == ResourceKind::Custom => {
            tokio::time::sleep(CRD_ESTABLISH_DELAY).await;
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Deletes the namespace and waits for its objects to be deleted, so that the next measurement has
/// an idle server. A server without controllers never deletes them.
async fn clean_up(run: &Run, admin: &Client) -> Result<()> {
    admin.delete(NAMESPACES, "", &run.namespace, &DeleteOptions::default()).await?;
    let path = format!("{}?limit=1", run.kind.key().path(&run.namespace, ""));
    let mut remaining = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        let response = admin.request(Method::GET, path.clone(), "", Bytes::new()).await?;
        let list: Value = serde_json::from_slice(&response)?;
        let count = list["items"].as_array().map_or(0, Vec::len) as u64
            + list["metadata"]["remainingItemCount"].as_u64().unwrap_or(0);
        if count == 0 {
            return Ok(());
        }
        if count < remaining {
            remaining = count;
            last_progress = Instant::now();
        }
        ensure!(
            last_progress.elapsed() < STALL_TIMEOUT,
            "deletion stalled with {remaining} objects left"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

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
//! `crowd-` followed by `named`, `labelled`, `node`, `page`, `discovery`, `openapi-v3` or
//! `openapi-v2` runs only on request: it fills the server with the objects of a large cluster and
//! leaves them there (`crowd.rs`).

mod connection;
mod crowd;
mod event_ages;
mod grpc;
mod stock;
mod subject;
mod workloads;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use crowd::CROWD;
use http::Method;
use kontiki_api::resources::{CUSTOM_RESOURCE_DEFINITIONS, NAMESPACES, SERVICE_ACCOUNTS};
use kontiki_client::{Client, DeleteOptions};
use kontiki_load::cluster::configuration;
use serde_json::{Value, json};
use subject::Subject;
use workloads::{Run, WORKLOADS};

/// How long namespace deletion may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval during namespace deletion.
const PAUSE: Duration = Duration::from_millis(100);
/// Delay after creating the CRD, because kube-apiserver delays writes of custom resources during a
/// CRD's first five seconds. The CRD is kept for later runs.
const ESTABLISHING: Duration = Duration::from_secs(6);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, clients, seconds, wanted @ ..] = arguments.as_slice() else {
        anyhow::bail!(
            "usage: api_load KUBECONFIG CLIENTS SECONDS [[grpc-][pod-|custom-]{} ...]",
            WORKLOADS.join("|")
        );
    };
    let of_crowd =
        |word: &str| crowd::WORKLOADS.into_iter().find(|work| word == format!("{CROWD}-{work}"));
    let is_known = |word: &str| {
        let (rest, known) = word
            .strip_prefix(grpc::PREFIX)
            .map_or((word, &WORKLOADS[..]), |rest| (rest, &grpc::WORKLOADS[..]));
        let mut works =
            Subject::ALL.iter().filter_map(|subject| rest.strip_prefix(subject.prefix()));
        works.any(|work| known.contains(&work)) || of_crowd(word).is_some()
    };
    if let Some(unknown) = wanted.iter().find(|word| !is_known(word)) {
        let works = WORKLOADS.join(", ");
        let crowd = crowd::WORKLOADS.join(", ");
        anyhow::bail!(
            "unknown workload {unknown}; expected {works} (optional prefix pod- or custom-; \
             create, get and watch also after grpc-), or crowd- with {crowd}"
        );
    }
    let config = configuration(kubeconfig)?;
    let clients = clients.parse().context("CLIENTS")?;
    let duration = Duration::from_secs(seconds.parse().context("SECONDS")?);
    let admin = Client::https(config.clone(), "load")?;
    for work in wanted.iter().filter_map(|word| of_crowd(word)) {
        crowd::gather(&admin).await?;
        let run = Run {
            config: config.clone(),
            namespace: CROWD.into(),
            subject: Subject::ConfigMap,
            is_grpc: false,
            clients,
            duration,
        };
        crowd::measure(&Arc::new(run), work).await?;
    }
    for (subject, is_grpc) in
        Subject::ALL.into_iter().flat_map(|subject| [(subject, false), (subject, true)])
    {
        let mut run = Run {
            config: config.clone(),
            namespace: String::new(),
            subject,
            is_grpc,
            clients,
            duration,
        };
        let is_wanted = |work: &&str| {
            wanted.is_empty() && !is_grpc || wanted.contains(&format!("{}{work}", run.prefix()))
        };
        let works: Vec<&str> = WORKLOADS.into_iter().filter(is_wanted).collect();
        if works.is_empty() {
            continue;
        }
        run.namespace = format!("{}load-{}", run.prefix(), std::process::id());
        let run = Arc::new(run);
        prepare(&run, &admin).await?;
        let outcome = run.all(&works).await;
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
    let named = |name: &str| json!({"metadata": {"name": name}});
    admin
        .create::<Value>(NAMESPACES, "", &named(&run.namespace))
        .await
        .context("create a namespace")?;
    let made = match run.subject {
        Subject::ConfigMap => return Ok(()),
        // A server without controllers does not create the default ServiceAccount.
        Subject::Pod => {
            admin.create::<Value>(SERVICE_ACCOUNTS, &run.namespace, &named("default")).await
        }
        Subject::Custom => {
            admin.create::<Value>(CUSTOM_RESOURCE_DEFINITIONS, "", &subject::definition()).await
        }
    };
    match made {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        Ok(_) if run.subject == Subject::Custom => {
            tokio::time::sleep(ESTABLISHING).await;
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Deletes the namespace and waits for its objects to be deleted, so that the next measurement has
/// an idle server. A server without controllers never deletes them.
async fn clean_up(run: &Run, admin: &Client) -> Result<()> {
    admin.delete(NAMESPACES, "", &run.namespace, &DeleteOptions::default()).await?;
    let path = format!("{}?limit=1", run.subject.key().path(&run.namespace, ""));
    let mut left = u64::MAX;
    let mut since = Instant::now();
    loop {
        let answer = admin.request(Method::GET, path.clone(), "", Bytes::new()).await?;
        let list: Value = serde_json::from_slice(&answer)?;
        let count = list["items"].as_array().map_or(0, Vec::len) as u64
            + list["metadata"]["remainingItemCount"].as_u64().unwrap_or(0);
        if count == 0 {
            return Ok(());
        }
        if count < left {
            (left, since) = (count, Instant::now());
        }
        ensure!(since.elapsed() < STALL_TIMEOUT, "deletion stalled with {left} objects left");
        tokio::time::sleep(PAUSE).await;
    }
}

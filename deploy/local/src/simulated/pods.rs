//! The pods of a simulated node. As in kwok, a pod becomes Ready at once, and that of a Job then
//! succeeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use kontiki_api::{
    cidr::Cidr,
    object::{condition, meta, text},
    resources::{NODES, PODS},
};
use kontiki_client::{
    Client, DeleteOptions, Error, Patch,
    reflector::{Reflector, ReflectorOptions},
};
use kontiki_node::sleep_with_jitter;
use kontiki_simulated::pod::{self as simulated, Container, PodDetails, Stage};
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::now;
use crate::spec::Node;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// The stage that the node has to report next, if any.
fn next_stage(pod: &Value) -> Option<Stage> {
    let is_terminal = matches!(text(pod, "/status/phase"), "Succeeded" | "Failed");
    if meta::is_deleting(pod) {
        // Without a grace period, only finalizers keep the pod.
        let is_deleted = pod["metadata"]["deletionGracePeriodSeconds"] == 0;
        return if is_terminal {
            (!is_deleted).then_some(Stage::Deleted)
        } else {
            Some(Stage::Stopped)
        };
    }
    let is_ready = condition(pod, "Ready").is_some_and(|ready| ready["status"] == "True");
    let is_current = pod["status"]["observedGeneration"] == pod["metadata"]["generation"];
    let is_job_pod =
        items(&pod["metadata"]["ownerReferences"]).iter().any(|owner| owner["kind"] == "Job");
    match (is_terminal, is_ready && is_current) {
        (true, _) => None,
        (false, true) => is_job_pod.then_some(Stage::Stopped),
        (false, false) => Some(Stage::Running),
    }
}

/// Runs until `cancel`.
pub(super) async fn run(client: &Client, node: &Node, cancel: &CancellationToken) -> Result<()> {
    let changed = Arc::new(Notify::new());
    let watch = |resource, field: &str| -> Reflector<Value> {
        let options = ReflectorOptions {
            field_selector: format!("{field}={}", node.name),
            ..ReflectorOptions::default()
        };
        let changed = Arc::clone(&changed);
        Reflector::start(
            client.clone(),
            resource,
            options,
            move |_| changed.notify_one(),
            cancel.clone(),
        )
    };
    let pods = watch(PODS, "spec.nodeName");
    let nodes = watch(NODES, "metadata.name");
    pods.synced().await;
    let mut addresses = Addresses::default();
    while cancel.run_until_cancelled(changed.notified()).await.is_some() {
        let Some(cidr) = nodes
            .get("", &node.name)
            .and_then(|object| Cidr::parse(text(&object, "/spec/podCIDR")))
        else {
            continue;
        };
        let pods = pods.list();
        addresses.update(&pods);
        let mut has_failed = false;
        for pod in &pods {
            let Some(stage) = next_stage(pod) else { continue };
            let Some(address) = addresses.get_or_allocate(pod, node, &cidr) else { continue };
            has_failed |= Box::pin(advance(client, node, pod, stage, &address))
                .await
                .is_err_and(|error| !error.is_not_found());
        }
        if has_failed {
            sleep_with_jitter(RETRY_INTERVAL).await;
            changed.notify_one();
        }
    }
    Ok(())
}

/// The address of each pod by its UID, including those that the cache does not show yet.
#[derive(Default)]
struct Addresses(BTreeMap<String, String>);

impl Addresses {
    fn update(&mut self, pods: &[Arc<Value>]) {
        let address = |pod: &Arc<Value>| {
            let reported = pod["status"]["podIP"].as_str().map(str::to_owned);
            let is_terminal = matches!(text(pod, "/status/phase"), "Succeeded" | "Failed");
            let address = reported
                .or_else(|| self.0.get(meta::uid(pod)).cloned())
                .filter(|_| !is_terminal)?;
            Some((meta::uid(pod).to_owned(), address))
        };
        self.0 = pods.iter().filter_map(address).collect();
    }

    /// `None` if the node's range is exhausted.
    fn get_or_allocate(&mut self, pod: &Value, node: &Node, cidr: &Cidr) -> Option<String> {
        if pod["spec"]["hostNetwork"] == true {
            return Some(node.address.to_string());
        }
        if let Some(address) =
            pod["status"]["podIP"].as_str().or(self.0.get(meta::uid(pod)).map(String::as_str))
        {
            return Some(address.to_owned());
        }
        let used: BTreeSet<&String> = self.0.values().collect();
        let mut candidates = (2..255)
            .filter_map(|offset| cidr.address_at(offset))
            .map(|address| address.to_string());
        let free = candidates.find(|address| !used.contains(address))?;
        self.0.insert(meta::uid(pod).to_owned(), free.clone());
        Some(free)
    }
}

async fn advance(
    client: &Client,
    node: &Node,
    pod: &Value,
    stage: Stage,
    address: &str,
) -> Result<(), Error> {
    let namespace = text(pod, "/metadata/namespace");
    if stage == Stage::Deleted {
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            ..DeleteOptions::with_uid(meta::uid(pod))
        };
        return client.delete(PODS, namespace, meta::name(pod), &options).await;
    }
    let now = now();
    let facts = PodDetails {
        uid: meta::uid(pod),
        host_ip: &node.address.to_string(),
        pod_ip: address,
        start_time: pod["status"]["startTime"].as_str().unwrap_or(&now),
        generation: pod["metadata"]["generation"].as_i64().unwrap_or(1),
        qos_class: text(pod, "/status/qosClass"),
        requests: &Value::Null,
        token_volume: None,
        init_containers: &containers(&pod["spec"]["initContainers"]),
        containers: &containers(&pod["spec"]["containers"]),
    };
    let patch = Patch::Strategic(simulated::patch(&facts, stage, &now));
    client.patch::<Value>(PODS, namespace, meta::name(pod), Some("status"), patch).await.map(drop)
}

fn containers(list: &Value) -> Vec<Container<'_>> {
    let container = |spec| Container {
        name: text(spec, "/name"),
        image: text(spec, "/image"),
        is_sidecar: text(spec, "/restartPolicy") == "Always",
    };
    items(list).iter().map(container).collect()
}

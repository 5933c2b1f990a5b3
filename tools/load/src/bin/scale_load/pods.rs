//! The pods of a simulated node. Containers start and stop instantly, so a pod's lifecycle consists
//! only of API requests.
//!
//! One worker sends a node's requests in sequence.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use kontiki_api::object::Metadata;
use kontiki_simulated::pod::{self as pod_status, Container, Stage};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{sync::Notify, task::JoinSet};

use crate::{
    client::{Call, Error, backoff_millis, sleep_with_jitter},
    manifests::{IMAGE, requests},
    node::{Node, now},
    stats::Verb,
    watch::{Handler, Watch},
};

pub struct Pods {
    node: Arc<Node>,
    records_events: bool,
    state: Mutex<State>,
    queued: Notify,
}

#[derive(Default)]
struct State {
    /// The node's pods by UID.
    pods: BTreeMap<String, Pod>,
    /// UIDs of the pods that may need a request.
    queue: VecDeque<String>,
    /// Watches of the `kube-root-ca.crt` ConfigMap, which the pods' token volume projects: one per
    /// namespace that has a pod on this node.
    volume_watches: BTreeMap<String, JoinSet<()>>,
}

#[derive(Clone)]
struct Pod {
    namespace: String,
    name: String,
    /// The last byte of the pod's IP address.
    host_octet: u8,
    start_time: String,
    token_volume: String,
    stage: Stage,
    is_terminating: bool,
}

#[derive(Deserialize)]
pub struct PodObject {
    metadata: Metadata,
    #[serde(default)]
    spec: PodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodSpec {
    volumes: Vec<Volume>,
}

#[derive(Deserialize)]
struct Volume {
    name: String,
}

impl Pods {
    pub fn new(node: Arc<Node>, records_events: bool) -> Self {
        Self { node, records_events, state: Mutex::default(), queued: Notify::new() }
    }

    /// Advances queued pods through their lifecycle until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut backoff = backoff_millis(200, 10_000);
        loop {
            let Some((uid, pod, next)) = self.pop() else {
                self.queued.notified().await;
                continue;
            };
            match Box::pin(self.advance(&uid, &pod, next)).await {
                Ok(()) => {
                    backoff.reset();
                    self.requeue(uid, next);
                }
                Err(Error::Status(404, _)) => self.requeue(uid, Stage::Deleted),
                Err(_) => {
                    self.requeue(uid, pod.stage);
                    sleep_with_jitter(&mut backoff).await;
                }
            }
        }
    }

    async fn read_root_ca(&self, namespace: &str) -> Result<(), Error> {
        let call = Call::new(
            Verb::Get,
            "configmaps",
            format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt"),
        );
        // A missing ConfigMap must not look like a deleted pod.
        self.node
            .client
            .stream(&call, |_| {})
            .await
            .map_err(|error| Error::Transport(error.to_string()))
    }

    fn pop(&self) -> Option<(String, Pod, Stage)> {
        let mut state = self.state.lock();
        loop {
            let uid = state.queue.pop_front()?;
            if let Some(pod) = state.pods.get(&uid)
                && let Some(next) = pod.stage.next(pod.is_terminating)
            {
                return Some((uid, pod.clone(), next));
            }
        }
    }

    fn requeue(&self, uid: String, stage: Stage) {
        let mut state = self.state.lock();
        if let Some(pod) = state.pods.get_mut(&uid) {
            pod.stage = stage;
            state.queue.push_back(uid);
        }
    }

    /// Sends the requests that take a pod to the stage `next`.
    async fn advance(&self, uid: &str, pod: &Pod, next: Stage) -> Result<(), Error> {
        let client = &self.node.client;
        let namespace = format!("/api/v1/namespaces/{}", pod.namespace);
        let path = format!("{namespace}/pods/{}", pod.name);
        if next == Stage::Running {
            let request = json!({
                "apiVersion": "authentication.k8s.io/v1",
                "kind": "TokenRequest",
                "spec": {
                    "expirationSeconds": 3607,
                    "boundObjectRef": {
                        "apiVersion": "v1",
                        "kind": "Pod",
                        "name": pod.name,
                        "uid": uid,
                    },
                },
            });
            let call = Call::new(
                Verb::Post,
                "serviceaccounts/token",
                format!("{namespace}/serviceaccounts/default/token"),
            );
            client.stream(&call.body(&request), |_| {}).await?;
            self.read_root_ca(&pod.namespace).await?;
        }
        if next == Stage::Deleted {
            let options = json!({
                "apiVersion": "v1",
                "kind": "DeleteOptions",
                "gracePeriodSeconds": 0,
                "preconditions": {"uid": uid},
            });
            return client
                .stream(&Call::new(Verb::Delete, "pods", path).body(&options), |_| {})
                .await;
        }
        let patch = Call::new(Verb::Patch, "pods/status", format!("{path}/status"));
        let details = pod_status::PodDetails {
            uid,
            host_ip: &self.node.address(),
            pod_ip: &self.node.pod_address(pod.host_octet),
            start_time: &pod.start_time,
            generation: 1,
            qos_class: "Burstable",
            requests: &requests(),
            token_volume: Some(&pod.token_volume),
            init_containers: &[],
            containers: &[Container { name: "main", image: IMAGE, is_sidecar: false }],
        };
        let patch = patch.body(&pod_status::patch(&details, next, &now()));
        client.stream(&patch, |_| {}).await?;

        let events: &[(&str, &str)] = match next {
            Stage::Running if self.records_events => &[
                ("Pulled", "Container image already present on machine"),
                ("Created", "Container created"),
                ("Started", "Container started"),
            ],
            Stage::Stopped if self.records_events => &[("Killing", "Stopping container main")],
            _ => &[],
        };
        for (reason, message) in events {
            let call = Call::new(Verb::Post, "events", format!("{namespace}/events"))
                .body(&self.event(uid, pod, reason, message));
            // Events are best effort; the report counts the error.
            drop(client.stream(&call, |_| {}).await);
        }
        Ok(())
    }

    fn event(&self, uid: &str, pod: &Pod, reason: &str, message: &str) -> Value {
        let time = now();
        json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": format!("{}.{:016x}", pod.name, rand::random::<u64>())},
            "involvedObject": {
                "apiVersion": "v1",
                "kind": "Pod",
                "namespace": pod.namespace,
                "name": pod.name,
                "uid": uid,
                "fieldPath": "spec.containers{main}",
            },
            "type": "Normal",
            "reason": reason,
            "message": message,
            "count": 1,
            "firstTimestamp": time,
            "lastTimestamp": time,
            "source": {"component": "kubelet", "host": self.node.name},
            "reportingComponent": "kubelet",
            "reportingInstance": self.node.name,
        })
    }

    fn watch_volume(&self, namespace: &str) -> JoinSet<()> {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        let mut task = JoinSet::new();
        task.spawn(
            Watch::new(
                &self.node.client,
                "configmaps",
                &path,
                "fieldSelector=metadata.name%3Dkube-root-ca.crt",
            )
            .count_events(),
        );
        task
    }
}

impl State {
    fn remove(&mut self, uid: &str) {
        if let Some(removed) = self.pods.remove(uid)
            && !self.pods.values().any(|pod| pod.namespace == removed.namespace)
        {
            self.volume_watches.remove(&removed.namespace);
        }
    }

    fn free_host_octet(&self) -> u8 {
        let mut is_used = [false; 256];
        self.pods.values().for_each(|pod| is_used[usize::from(pod.host_octet)] = true);
        (2..u8::MAX).find(|host_octet| !is_used[usize::from(*host_octet)]).unwrap_or(u8::MAX)
    }
}

impl Handler for Pods {
    type Object = PodObject;

    fn replace(&self, objects: Vec<PodObject>) {
        let listed: BTreeSet<&String> = objects.iter().map(|object| &object.metadata.uid).collect();
        let mut state = self.state.lock();
        let deleted_uids: Vec<String> =
            state.pods.keys().filter(|uid| !listed.contains(uid)).cloned().collect();
        deleted_uids.iter().for_each(|uid| state.remove(uid));
        drop(state);
        objects.into_iter().for_each(|object| self.update(object));
    }

    fn update(&self, object: PodObject) {
        let Metadata { name, namespace, uid, deletion_timestamp, .. } = object.metadata;
        let mut state = self.state.lock();
        let is_terminating = deletion_timestamp.is_some();
        match state.pods.get_mut(&uid) {
            Some(pod) if pod.is_terminating == is_terminating => return,
            Some(pod) => pod.is_terminating = is_terminating,
            None => {
                state
                    .volume_watches
                    .entry(namespace.clone())
                    .or_insert_with(|| self.watch_volume(&namespace));
                let host_octet = state.free_host_octet();
                let token_volume = object
                    .spec
                    .volumes
                    .into_iter()
                    .next()
                    .map(|volume| volume.name)
                    .unwrap_or_default();
                state.pods.insert(
                    uid.clone(),
                    Pod {
                        namespace,
                        name,
                        host_octet,
                        start_time: now(),
                        token_volume,
                        stage: Stage::Bound,
                        is_terminating,
                    },
                );
            }
        }
        state.queue.push_back(uid);
        self.queued.notify_one();
    }

    fn delete(&self, object: PodObject) {
        self.state.lock().remove(&object.metadata.uid);
    }
}

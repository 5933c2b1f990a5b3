//! Executes a plan's actions in background tasks and polls the provider, so that a hung provider
//! never blocks the main loop.
//!
//! A provider call keeps running until its deadline even if leadership is lost, because cancelling
//! it could leave a machine partially created or deleted.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kontiki_api::resources::{NODES, PODS};
use kontiki_client::{
    Client, Patch,
    events::{EventType, Recorder},
};
use kontiki_scheduler::model::{Node, Pod};
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    COMPONENT, Options,
    metrics::{self, CounterEvent},
    plan::{Action, CallResult, TO_BE_DELETED},
    provider::Group,
    volumes,
};

/// Deadline for listing the groups.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of an eviction, including the client's retries while a PodDisruptionBudget blocks it.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before the same API request is sent again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The provider's groups, or why they cannot be listed.
pub type Groups = Arc<Result<Vec<Group>>>;

enum TaskResult {
    Polled(Result<Vec<Group>>),
    Called(CallResult),
}

pub struct Executor {
    options: Options,
    recorder: Recorder,
    tasks: FuturesUnordered<BoxFuture<'static, TaskResult>>,
    /// API requests that are running or were just sent, by action and object.
    requests: HashMap<(&'static str, String), tokio::task::JoinHandle<()>>,
    /// IDs of the machines with a call in progress.
    running: BTreeSet<String>,
    results: Vec<CallResult>,
    groups: Option<Groups>,
    /// Whether a call has finished since the poll of `groups` began.
    pub are_groups_outdated: bool,
    is_polling: bool,
    /// Reset to `None` when a provider call finishes, to force a new poll.
    last_poll: Option<LastPoll>,
}

#[derive(Clone, Copy)]
struct LastPoll {
    started_at: Instant,
    /// Hash of the nodes that the provider received.
    fingerprint: u64,
}

impl Executor {
    pub fn new(options: &Options, leading: &CancellationToken) -> Self {
        Self {
            recorder: Recorder::start(options.client.clone(), COMPONENT, "", leading.clone()),
            options: options.clone(),
            tasks: FuturesUnordered::new(),
            requests: HashMap::new(),
            running: BTreeSet::new(),
            results: Vec::new(),
            groups: None,
            are_groups_outdated: false,
            is_polling: false,
            last_poll: None,
        }
    }

    /// Absent until the first poll has finished.
    pub fn groups(&self) -> Option<Groups> {
        self.groups.clone()
    }

    pub fn running(&self) -> BTreeSet<String> {
        self.running.clone()
    }

    pub fn take_results(&mut self) -> Vec<CallResult> {
        std::mem::take(&mut self.results)
    }

    /// Waits until a call or a poll has finished, and records it.
    pub async fn wait_for_task(&mut self) {
        match self.tasks.next().await {
            Some(task_result) => self.record(task_result),
            None => std::future::pending().await,
        }
        while let Some(Some(task_result)) = self.tasks.next().now_or_never() {
            self.record(task_result);
        }
    }

    fn record(&mut self, task_result: TaskResult) {
        match task_result {
            TaskResult::Polled(groups) => {
                if groups.is_err() {
                    metrics::increment(CounterEvent::ProviderError);
                }
                self.groups = Some(Arc::new(groups.context("cannot list the node groups")));
                self.is_polling = false;
                self.are_groups_outdated = self.last_poll.is_none();
            }
            TaskResult::Called(result) => {
                self.running.retain(|id| !result.machines.contains(id));
                self.results.push(result);
                self.last_poll = None;
                self.are_groups_outdated = true;
            }
        }
    }

    /// Lists the groups if the scan interval has passed, the nodes have changed or a call has
    /// finished.
    pub fn poll_provider(&mut self, fingerprint: u64, nodes: Vec<Arc<Node>>) {
        let Options { provider, settings, .. } = self.options.clone();
        let is_due = self.last_poll.is_none_or(|last| {
            last.fingerprint != fingerprint || last.started_at.elapsed() >= settings.scan_interval
        });
        if is_due && !self.is_polling {
            self.is_polling = true;
            self.last_poll = Some(LastPoll { started_at: Instant::now(), fingerprint });
            let groups =
                spawn(POLL_TIMEOUT, async move { provider.groups(&nodes, &settings.group).await });
            self.tasks.push(groups.map(TaskResult::Polled).boxed());
        }
    }

    pub fn start(&mut self, action: Action) {
        let client = self.options.client.clone();
        let provider = Arc::clone(&self.options.provider);
        match action {
            Action::Create { group, machines } => {
                let name = group.name.clone();
                let timeout = group.settings.provision_time;
                let ids = machines.clone();
                self.track_call(
                    name,
                    machines,
                    true,
                    spawn(timeout, async move { provider.create(&group, &ids).await }),
                );
            }
            Action::Delete { group, removal } => {
                let name = group.name.clone();
                let timeout = group.settings.provision_time;
                let ids = vec![removal.id.clone()];
                let delete = async move {
                    volumes::check_removal(&client, removal.node.as_deref()).await?;
                    provider.delete(&group, &removal).await
                };
                self.track_call(name, ids, false, spawn(timeout, delete));
            }
            Action::Label { node, labels } => self.send_once("label", node.clone(), async move {
                let patch = Patch::Merge(json!({ "metadata": { "labels": labels } }));
                Ok(client.patch::<Value>(NODES, "", &node, None, patch).await.map(drop)?)
            }),
            Action::Cordon { node } => {
                self.send_once("cordon", node.clone(), set_draining(client, node, true, true));
            }
            Action::Restore { node, cordoned } => {
                self.send_once(
                    "uncordon",
                    node.clone(),
                    set_draining(client, node, false, cordoned),
                );
            }
            Action::Evict(pod) => {
                self.send_once("evict", pod.metadata.uid.clone(), evict(client, pod));
            }
            Action::Event { object, type_, reason, message } => {
                if type_ == EventType::Warning {
                    tracing::warn!(object = object.name, reason, "{message}");
                } else if object.kind != "Pod" {
                    tracing::info!(object = object.name, reason, "{message}");
                }
                self.recorder.event(&object, type_, reason, message);
            }
            Action::Count(event) => metrics::increment(event),
        }
    }

    fn track_call(
        &mut self,
        group: String,
        machines: Vec<String>,
        is_creation: bool,
        call: BoxFuture<'static, Result<()>>,
    ) {
        self.running.extend(machines.iter().cloned());
        let to_task_result = move |result: Result<()>| {
            TaskResult::Called(CallResult {
                group,
                machines,
                is_creation,
                error: result.err().map(|error| format!("{error:#}")),
            })
        };
        self.tasks.push(call.map(to_task_result).boxed());
    }

    /// Sends an API request unless an identical request is in flight or was just sent. Plans repeat
    /// an action until its effect appears in the cache.
    fn send_once(
        &mut self,
        verb: &'static str,
        object: String,
        request: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        self.requests.retain(|_, task| !task.is_finished());
        self.requests.entry((verb, object.clone())).or_insert_with(|| {
            tokio::spawn(async move {
                if let Err(error) = request.await {
                    tracing::warn!("the cluster autoscaler cannot {verb} {object}: {error:#}");
                    metrics::increment(CounterEvent::ApiError);
                }
                tokio::time::sleep(REPEAT_INTERVAL.mul_f64(rand::random_range(0.5..1.5))).await;
            })
        });
    }
}

/// Runs a provider call in a separate task, with a deadline.
fn spawn<T: Send + 'static>(
    timeout: Duration,
    call: impl Future<Output = Result<T>> + Send + 'static,
) -> BoxFuture<'static, Result<T>> {
    let task = tokio::spawn(tokio::time::timeout(timeout, call));
    Box::pin(async move {
        task.await
            .context("the provider panicked")?
            .map_err(|_| anyhow!("the provider did not finish within {timeout:?}"))?
    })
}

/// Adds or removes the deletion taint, and sets `spec.unschedulable`.
async fn set_draining(
    client: Client,
    name: String,
    is_draining: bool,
    is_cordoned: bool,
) -> Result<()> {
    let node: Value = client.get(NODES, "", &name).await?;
    let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    taints.retain(|taint| taint["key"] != TO_BE_DELETED);
    if is_draining {
        taints.push(json!({
            "key": TO_BE_DELETED,
            "value": jiff::Timestamp::now().as_second().to_string(),
            "effect": "NoSchedule",
        }));
    }
    let patch = json!({
        "metadata": { "resourceVersion": node["metadata"]["resourceVersion"] },
        "spec": { "taints": taints, "unschedulable": is_cordoned },
    });
    match client.patch::<Value>(NODES, "", &name, None, Patch::Merge(patch)).await {
        Err(error) if !error.is_conflict() => Err(error.into()),
        _ => Ok(()),
    }
}

/// A rejection by a PodDisruptionBudget is not an error: the next plan retries.
async fn evict(client: Client, pod: Arc<Pod>) -> Result<()> {
    let namespace = &pod.metadata.namespace;
    let name = &pod.metadata.name;
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": { "name": name, "namespace": namespace },
        "deleteOptions": { "preconditions": { "uid": pod.metadata.uid } },
    });
    let request = client.create_subresource::<Value>(PODS, namespace, name, "eviction", &eviction);
    match tokio::time::timeout(EVICTION_TIMEOUT, request).await {
        Ok(Ok(_)) => metrics::increment(CounterEvent::Evicted),
        Ok(Err(error))
            if error.status().is_none_or(|status| !matches!(status.code, 404 | 409 | 429)) =>
        {
            return Err(error).with_context(|| format!("pod {namespace}/{name}"));
        }
        _ => {}
    }
    Ok(())
}

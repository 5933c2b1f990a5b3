//! The worker of one pod: its state, and the step that observes the pod and plans its actions.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_client::{
    events::{EventType, Recorder},
    reflector::Reflector,
};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;

use super::{
    Handle, Pods,
    drivers::Drivers,
    environment::Service,
    model::{self, Ended, Observed, WorkerState},
    plan::{self, Action, Plan},
    probing::Prober,
    status::{Input, is_terminal},
};
use crate::{
    Options,
    health::NodeHealth,
    images::access::ImageAccess,
    metrics,
    node::own::OwnNode,
    probes::Kind,
    runtime::RuntimeError,
    volumes::{
        Tokens,
        objects::{Objects, User},
    },
};

/// Mean interval between calls to a runtime that is down.
const RUNTIME_RETRY: Duration = Duration::from_millis(500);

/// Repeats a call until the runtime responds. The node's Ready condition reports the outage.
pub(super) async fn retry_runtime<T, F: Future<Output = Result<T, RuntimeError>>>(call: impl Fn() -> F) -> T {
    let mut attempts = 0_u32;
    loop {
        attempts += 1;
        match call().await {
            Ok(response) => return response,
            Err(error) if attempts.is_multiple_of(120) => tracing::warn!(%error, "still waiting for the container runtime"),
            Err(error) => tracing::debug!(%error, "waiting for the container runtime"),
        }
        tokio::time::sleep(RUNTIME_RETRY.mul_f64(0.5 + rand::random::<f64>())).await;
    }
}

/// What the API says of a pod.
#[derive(Clone)]
pub struct Desired {
    /// The pod.
    pub pod: Arc<Pod>,
    /// Whether the API no longer has it.
    pub removed: bool,
    /// Whether and why the node ends it.
    pub ended: Option<Ended>,
}

impl Desired {
    /// Whether the pod must go, whoever wants that.
    pub fn is_going(&self) -> bool {
        self.removed || model::is_deleted(&self.pod) || self.ended.is_some()
    }
}

/// What all workers of a node have in common. Cheap to clone.
#[derive(Clone)]
pub struct Shared {
    /// The kubelet's options.
    pub options: Options,
    /// All Services.
    pub services: Reflector<Service>,
    /// Tokens that were fetched before.
    pub tokens: Arc<Tokens>,
    /// The node's pods.
    pub pods: Pods,
    /// ConfigMaps and Secrets that are followed.
    pub objects: Arc<Objects>,
    /// How the node is.
    pub health: NodeHealth,
    /// The node as the API has it.
    pub own: OwnNode,
    /// What vendors bring.
    pub drivers: Drivers,
    /// Who may use which image.
    pub images: Arc<ImageAccess>,
    /// The way to end others.
    pub handle: Handle,
}

/// The worker's lasting parts.
pub struct Worker {
    pub(super) options: Options,
    pub(super) services: Reflector<Service>,
    pub(super) tokens: Arc<Tokens>,
    /// The node's pods: what the others have is not there for this one.
    pub(super) pods: Pods,
    /// Tells of changes of the objects that the pod refers to.
    pub(super) objects: Arc<Objects>,
    pub(super) user: User,
    pub(super) health: NodeHealth,
    pub(super) own: OwnNode,
    pub(super) drivers: Drivers,
    pub(super) images: Arc<ImageAccess>,
    pub(super) handle: Handle,
    pub(super) memory: Mutex<WorkerState>,
    pub(super) recorder: Recorder,
    /// Rung when the runtime or a probe has news.
    pub(super) wake: Arc<Notify>,
    pub(super) probers: Mutex<HashMap<String, Prober>>,
    /// What probers have found and no step has seen yet.
    pub(super) news: Arc<Mutex<Vec<(String, Kind, bool)>>>,
    /// What the runtime is making: it is finished also when nobody waits for it any more, and seen then.
    pub(super) making: TaskTracker,
    /// Waits that an event has told of, by container.
    pub(super) told: Mutex<HashMap<String, String>>,
    /// Set once nothing of the pod is left here and the API has heard of that.
    pub(super) is_gone: Arc<AtomicBool>,
}

impl Worker {
    pub(super) fn new(shared: Shared, recorder: Recorder, wake: Arc<Notify>) -> Self {
        let Shared { options, services, tokens, pods, objects, health, own, drivers, images, handle } = shared;
        let user = User { wake: Arc::clone(&wake), ..User::default() };
        let making = TaskTracker::new();
        // Closed trackers take tasks too, and can be waited for.
        making.close();
        Self {
            options,
            services,
            tokens,
            pods,
            objects,
            user,
            health,
            own,
            drivers,
            images,
            handle,
            memory: Mutex::default(),
            recorder,
            wake,
            probers: Mutex::default(),
            news: Arc::default(),
            making,
            told: Mutex::default(),
            is_gone: Arc::default(),
        }
    }

    /// Sees how the pod is, reports it, and plans what to do.
    pub(super) async fn observe_and_plan(&self, desired: &Desired, status: &watch::Sender<Value>) -> (Pod, Observed, Plan) {
        let observed = self.observe(model::uid(&desired.pod)).await.recall(&desired.pod);
        let pod = self.allocate(&desired.pod, &observed);
        let now = Timestamp::now();
        self.collect_probe_results();
        self.memory.lock().forget_gone(&observed);
        self.check_deadline(&pod, now);
        if let Some(ended) = &desired.ended {
            self.memory.lock().ended.get_or_insert_with(|| ended.clone());
        }
        self.keep_probing(&pod, &observed);
        self.read_messages(&pod, &observed);
        let memory = {
            let mut memory = self.memory.lock();
            memory.is_withdrawn = self.handle.is_withdrawn(model::uid(&pod));
            memory.count_runs(&observed);
            memory.note_ends(&pod, &observed, now);
            memory.note_losses(&pod, &observed, now);
            memory.clone()
        };
        let plan = plan::plan(&pod, desired.removed, &observed, &memory, now);
        let input = Input {
            pod: &pod,
            observed: &observed,
            memory: &memory,
            waiting: &plan.waiting,
            node_ips: &self.options.node_ips,
            runtime_name: &self.runtime_name(),
            has_recursive_read_only_mounts: self.has_recursive_read_only_mounts(),
            now,
        };
        if is_terminal(input.phase()) && self.drivers.hold(&pod) {
            // Whoever reads that it is over may give its devices to others.
            let mut plan = Plan::default();
            plan.actions.push(Action::GiveBack);
            return (pod, observed, plan);
        }
        if input.phase() == "Running" && std::mem::take(&mut self.memory.lock().is_new) {
            let since = |at: Option<Timestamp>| Duration::try_from(now.duration_since(at.unwrap_or(now))).unwrap_or_default();
            let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
            metrics::pod_started(since(memory.start_time), since(created));
        }
        self.record_waiting_events(&pod, &plan);
        // What is ended to start anew does so in one step, as in Kubernetes: nobody is told of the moment between.
        let is_replaced = |name: &str| observed.newest(name).is_some_and(|ended| memory.replaced.contains(&ended.id));
        let is_between =
            plan.actions.iter().any(|action| matches!(action, Action::Start { container, .. } if is_replaced(container)));
        if !desired.removed && !is_between {
            self.report(&pod, &observed, &memory, &plan, status);
        }
        (pod, observed, plan)
    }

    /// The pod's state in the runtime. Waits while the runtime is down: acting on a guess could start the pod twice.
    pub(super) async fn observe(&self, uid: &str) -> Observed {
        self.making.wait().await;
        let (mut sandboxes, containers) = retry_runtime(|| self.options.runtime.pod_state(uid)).await;
        sandboxes.sort_by_key(|sandbox| sandbox.attempt);
        Observed { sandboxes, containers }
    }

    /// Such as `containerd`.
    pub(super) fn runtime_name(&self) -> String {
        self.options.runtime.version().split("://").next().unwrap_or_default().to_owned()
    }

    pub(super) fn has_recursive_read_only_mounts(&self) -> bool {
        self.health.follow().borrow().runtime.has_recursive_read_only_mounts()
    }

    fn check_deadline(&self, pod: &Pod, now: Timestamp) {
        let mut memory = self.memory.lock();
        if plan::deadline(pod, &memory).is_some_and(|deadline| deadline <= now) && memory.ended.is_none() {
            let message = "Pod was active on the node longer than the specified deadline".to_owned();
            self.event(pod, EventType::Normal, "DeadlineExceeded", &message);
            memory.ended = Some(model::Ended { reason: "DeadlineExceeded".to_owned(), message, ..model::Ended::default() });
        }
    }

    /// Address at which the pod is reached.
    pub(super) fn address(&self, pod: &Pod, observed: &Observed) -> Option<IpAddr> {
        self.addresses(pod, observed).first().copied()
    }

    /// Addresses of the pod, that at which it is reached first.
    pub(super) fn addresses(&self, pod: &Pod, observed: &Observed) -> Vec<IpAddr> {
        if model::host_network(pod) {
            return self.options.node_ips.clone();
        }
        let ips = observed.sandboxes.last().map(|sandbox| sandbox.ips.as_slice()).unwrap_or_default();
        ips.iter().filter_map(|ip| ip.parse().ok()).collect()
    }

    /// Records an event of the pod.
    pub(super) fn event(&self, pod: &Pod, kind: EventType, reason: &str, message: &str) {
        self.recorder.event(&model::reference(pod, None), kind, reason, message);
    }

    /// Records an event of a container.
    pub(super) fn container_event(&self, pod: &Pod, spec: &ContainerSpec, kind: EventType, reason: &str, message: &str) {
        self.recorder.event(&model::reference(pod, Some(spec)), kind, reason, message);
    }
}

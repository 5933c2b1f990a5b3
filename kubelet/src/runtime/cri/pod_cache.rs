//! The last known sandboxes and containers of each pod, and the events that report their changes.
//!
//! Changes are found by listing everything periodically, and sooner through `GetContainerEvents`
//! where the runtime has it. The status of a sandbox or container is fetched only when its state
//! has changed.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tonic::{Code, Status};

use super::{Cri, REQUEST_TIMEOUT, api, failed, oom};
use crate::{
    key_locks::KeyLocks,
    metrics,
    runtime::{Container, ContainerState, ContainerUser, RuntimeError, Sandbox, SandboxState},
};

/// Label on every sandbox and container that a kubelet creates. Unlabeled ones, for example from
/// `crictl`, are ignored.
pub(super) const POD_UID: &str = "io.kubernetes.pod.uid";
/// Interval between listings.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// Interval between listings while the runtime sends events.
const EVENTED_RELIST_PERIOD: Duration = Duration::from_secs(5);
/// Retry interval for opening the event stream if the runtime does not implement it, in case the
/// runtime is upgraded.
const EVENTS_RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// Limit on concurrent pod refreshes.
const REFRESHES_MAX: usize = 8;
/// Capacity of the event channel.
const EVENTS_MAX: usize = 1024;

/// A sandbox and the settings that its containers inherit.
#[derive(Clone)]
pub(super) struct CachedSandbox {
    pub sandbox: Sandbox,
    pub handler: String,
    pub host_network: bool,
    /// First host ID of the sandbox's user namespace.
    pub first_host_id: Option<u32>,
}

#[derive(Default)]
pub(super) struct CachedPod {
    pub sandboxes: Vec<CachedSandbox>,
    pub containers: Vec<Container>,
}

/// CRI state enum values by sandbox or container ID.
type States = BTreeMap<String, i32>;

impl CachedPod {
    fn states(&self) -> States {
        let sandbox = |cached: &CachedSandbox| {
            let is_ready = cached.sandbox.state == SandboxState::Ready;
            let state = if is_ready {
                api::PodSandboxState::SandboxReady
            } else {
                api::PodSandboxState::SandboxNotready
            };
            (cached.sandbox.id.clone(), state.into())
        };
        let container = |container: &Container| {
            let state = match container.state {
                ContainerState::Created => api::ContainerState::ContainerCreated,
                ContainerState::Running => api::ContainerState::ContainerRunning,
                ContainerState::Exited => api::ContainerState::ContainerExited,
                ContainerState::Unknown => api::ContainerState::ContainerUnknown,
            };
            (container.id.clone(), state.into())
        };
        self.sandboxes.iter().map(sandbox).chain(self.containers.iter().map(container)).collect()
    }
}

pub(super) struct PodCache {
    pods: Mutex<HashMap<String, Arc<CachedPod>>>,
    /// Serializes the refreshes of a pod, so that an older state never replaces a newer one.
    refreshes: KeyLocks,
    /// Set once every pod of the runtime has been cached.
    is_synced: AtomicBool,
    pub events: broadcast::Sender<String>,
}

impl Default for PodCache {
    fn default() -> Self {
        let events = broadcast::Sender::new(EVENTS_MAX);
        Self {
            pods: Mutex::default(),
            refreshes: KeyLocks::default(),
            is_synced: AtomicBool::new(false),
            events,
        }
    }
}

impl PodCache {
    pub fn pod(&self, uid: &str) -> Arc<CachedPod> {
        self.pods.lock().get(uid).cloned().unwrap_or_default()
    }

    /// All cached pods; `None` until the first complete listing.
    pub fn all(&self) -> Option<Vec<Arc<CachedPod>>> {
        self.is_synced.load(Ordering::Acquire).then(|| self.pods.lock().values().cloned().collect())
    }

    pub fn sandbox(&self, id: &str) -> Result<CachedSandbox, RuntimeError> {
        let found = self
            .pods
            .lock()
            .values()
            .flat_map(|pod| &pod.sandboxes)
            .find(|cached| cached.sandbox.id == id)
            .cloned();
        found.ok_or_else(|| RuntimeError::NotFound(format!("sandbox {id}")))
    }

    /// The UID of a container's pod.
    pub fn pod_of_container(&self, id: &str) -> Result<String, RuntimeError> {
        let pods = self.pods.lock();
        let found =
            pods.iter().find(|(_, pod)| pod.containers.iter().any(|container| container.id == id));
        found
            .map(|(uid, _)| uid.clone())
            .ok_or_else(|| RuntimeError::NotFound(format!("container {id}")))
    }
}

impl Cri {
    /// Keeps the cache current. Never returns.
    pub(super) async fn monitor_pods(self) {
        let is_evented = AtomicBool::new(false);
        let relist = async {
            loop {
                let (duration, _interval) = metrics::time_relist();
                if let Err(error) = self.relist().await {
                    tracing::debug!(%error, "cannot list the runtime's pods");
                }
                drop(duration);
                tokio::time::sleep(RELIST_PERIOD).await;
                if is_evented.load(Ordering::Relaxed) {
                    tokio::time::sleep(EVENTED_RELIST_PERIOD - RELIST_PERIOD).await;
                }
            }
        };
        let watch = async {
            loop {
                let is_missing = self
                    .watch_events(&is_evented)
                    .await
                    .is_err_and(|status| status.code() == Code::Unimplemented);
                is_evented.store(false, Ordering::Relaxed);
                tokio::time::sleep(if is_missing {
                    EVENTS_RETRY_INTERVAL
                } else {
                    EVENTED_RELIST_PERIOD
                })
                .await;
            }
        };
        futures::future::join(Box::pin(relist), Box::pin(watch)).await;
    }

    async fn watch_events(&self, is_evented: &AtomicBool) -> Result<(), Status> {
        let mut events = self
            .runtime_client()
            .get_container_events(api::GetEventsRequest {})
            .await?
            .into_inner();
        while let Some(event) = events.message().await? {
            is_evented.store(true, Ordering::Relaxed);
            if let Some(uid) =
                event.pod_sandbox_status.as_ref().and_then(|status| status.labels.get(POD_UID))
                && let Err(error) = self.refresh(uid).await
            {
                tracing::debug!(pod = uid, %error, "cannot read the state of a pod");
            }
        }
        Ok(())
    }

    async fn list(
        &self,
        uid: Option<&str>,
    ) -> Result<(Vec<api::PodSandbox>, Vec<api::Container>), RuntimeError> {
        self.info()?;
        let mut client = self.runtime_client();
        let label_selector: HashMap<_, _> =
            uid.map(|uid| (POD_UID.to_owned(), uid.to_owned())).into_iter().collect();
        let filter = Some(api::PodSandboxFilter { label_selector: label_selector.clone() });
        let sandboxes = self
            .call("list sandboxes", client.list_pod_sandbox(api::ListPodSandboxRequest { filter }))
            .await?;
        let filter = Some(api::ContainerFilter { label_selector });
        let containers = self
            .call("list containers", client.list_containers(api::ListContainersRequest { filter }))
            .await?;
        Ok((sandboxes.items, containers.containers))
    }

    /// Refreshes every pod whose listed states differ from the cached ones.
    pub(super) async fn relist(&self) -> Result<(), RuntimeError> {
        let (sandboxes, containers) = Box::pin(self.list(None)).await?;
        let mut listed: HashMap<String, States> = HashMap::new();
        let sandboxes =
            sandboxes.into_iter().map(|sandbox| (sandbox.labels, sandbox.id, sandbox.state));
        for (mut labels, id, state) in sandboxes.chain(
            containers
                .into_iter()
                .map(|container| (container.labels, container.id, container.state)),
        ) {
            if let Some(uid) = labels.remove(POD_UID) {
                listed.entry(uid).or_default().insert(id, state);
            }
        }
        let cached: HashMap<_, _> = self
            .shared
            .pods
            .pods
            .lock()
            .iter()
            .map(|(uid, pod)| (uid.clone(), pod.states()))
            .collect();
        let is_changed = |uid: &&String| listed.get(*uid) != cached.get(*uid);
        let changed: BTreeSet<String> =
            listed.keys().chain(cached.keys()).filter(is_changed).cloned().collect();
        let refreshes: Vec<_> = changed.iter().map(|uid| self.refresh(uid)).collect();
        let results: Vec<_> =
            stream::iter(refreshes).buffer_unordered(REFRESHES_MAX).collect().await;
        results.into_iter().try_for_each(|result| result.map(drop))?;
        self.shared.pods.is_synced.store(true, Ordering::Release);
        Ok(())
    }

    /// Reads the state of a pod from the runtime, caches it, and sends an event if it has changed.
    pub(super) async fn refresh(&self, uid: &str) -> Result<Arc<CachedPod>, RuntimeError> {
        // Run in a separate task to avoid a deadlock: the refresh holds the pod's lock, and a
        // worker may stop polling one sync while it observes the same pod again.
        let cri = self.clone();
        let uid = uid.to_owned();
        let refreshed = tokio::spawn(async move { cri.refresh_serialized(&uid).await }).await;
        refreshed.map_err(|error| failed("read the pod's state", error))?
    }

    async fn refresh_serialized(&self, uid: &str) -> Result<Arc<CachedPod>, RuntimeError> {
        let cache = &self.shared.pods;
        let _refresh = cache.refreshes.lock(uid).await;
        let previous = cache.pod(uid);
        let pod = Arc::new(Box::pin(self.fetch_pod(uid, &previous)).await?);
        if pod.sandboxes.is_empty() && pod.containers.is_empty() {
            cache.pods.lock().remove(uid);
        } else {
            cache.pods.lock().insert(uid.to_owned(), Arc::clone(&pod));
        }
        if pod.states() != previous.states() {
            // There is no receiver before the pod manager starts.
            let _ = cache.events.send(uid.to_owned());
        }
        Ok(pod)
    }

    async fn fetch_pod(&self, uid: &str, previous: &CachedPod) -> Result<CachedPod, RuntimeError> {
        let (sandboxes, containers) = self.list(Some(uid)).await?;
        let mut client = self.runtime_client();
        let states = previous.states();
        let mut pod = CachedPod::default();
        for listed in sandboxes {
            if states.get(&listed.id) == Some(&listed.state) {
                pod.sandboxes.extend(
                    previous
                        .sandboxes
                        .iter()
                        .find(|cached| cached.sandbox.id == listed.id)
                        .cloned(),
                );
                continue;
            }
            let call = client
                .pod_sandbox_status(api::PodSandboxStatusRequest { pod_sandbox_id: listed.id });
            let response =
                self.call_if_exists("get the sandbox's status", REQUEST_TIMEOUT, call).await?;
            pod.sandboxes.extend(
                response
                    .and_then(|response| response.status)
                    .map(|status| convert_sandbox(uid, status)),
            );
        }
        for listed in containers {
            if states.get(&listed.id) == Some(&listed.state) {
                pod.containers.extend(
                    previous.containers.iter().find(|cached| cached.id == listed.id).cloned(),
                );
                continue;
            }
            let call = client
                .container_status(api::ContainerStatusRequest { container_id: listed.id.clone() });
            let response =
                self.call_if_exists("get the container's status", REQUEST_TIMEOUT, call).await?;
            if let Some(status) = response.and_then(|response| response.status) {
                pod.containers
                    .push(oom::with_corrected_reason(convert_container(listed, status)).await);
            }
        }
        Ok(pod)
    }
}

fn convert_sandbox(uid: &str, status: api::PodSandboxStatus) -> CachedSandbox {
    let is_ready = status.state() == api::PodSandboxState::SandboxReady;
    let namespaces = status.linux.and_then(|linux| linux.namespaces?.options).unwrap_or_default();
    let host_network = namespaces.network() == api::NamespaceMode::Node;
    let metadata = status.metadata.unwrap_or_default();
    let network = status.network.unwrap_or_default();
    let ips = std::iter::once(network.ip)
        .chain(network.additional_ips.into_iter().map(|additional| additional.ip));
    let ips: Vec<String> = ips.filter(|ip| !ip.is_empty() && !host_network).collect();
    let sandbox = Sandbox {
        id: status.id,
        pod_uid: uid.to_owned(),
        pod_name: metadata.name,
        pod_namespace: metadata.namespace,
        attempt: metadata.attempt,
        state: if is_ready { SandboxState::Ready } else { SandboxState::NotReady },
        ips,
        created_at: status.created_at,
    };
    let first_host_id =
        namespaces.userns_options.and_then(|userns| Some(userns.uids.first()?.host_id));
    CachedSandbox { sandbox, handler: status.runtime_handler, host_network, first_host_id }
}

fn convert_container(listed: api::Container, status: api::ContainerStatus) -> Container {
    let state = match status.state() {
        api::ContainerState::ContainerCreated => ContainerState::Created,
        api::ContainerState::ContainerRunning => ContainerState::Running,
        api::ContainerState::ContainerExited => ContainerState::Exited,
        api::ContainerState::ContainerUnknown => ContainerState::Unknown,
    };
    let id = |id: i64| u32::try_from(id).unwrap_or(u32::MAX);
    let user = status.user.and_then(|user| user.linux).map(|user| ContainerUser {
        uid: id(user.uid),
        gid: id(user.gid),
        groups: user.supplemental_groups.into_iter().map(id).collect(),
    });
    let metadata = status.metadata.unwrap_or_default();
    Container {
        id: listed.id,
        sandbox_id: listed.pod_sandbox_id,
        name: metadata.name,
        attempt: metadata.attempt,
        image: listed.image.unwrap_or_default().image,
        image_ref: status.image_ref,
        state,
        created_at: status.created_at,
        started_at: status.started_at,
        finished_at: status.finished_at,
        exit_code: status.exit_code,
        reason: status.reason,
        message: status.message,
        pid: 0,
        log_path: status.log_path.into(),
        labels: listed.labels.into_iter().collect(),
        user,
    }
}

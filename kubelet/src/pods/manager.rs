//! The pod manager: runs one worker per pod and removes orphaned resources.

use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::{PODS, SERVICES};
use kontiki_client::{
    events::Recorder,
    reflector::{Reflector, ReflectorOptions},
};
use kontiki_host::reload::stamps;
use tokio::sync::{Notify, broadcast, watch};
use tokio_util::sync::CancellationToken;

use super::{
    anonymous,
    drivers::Drivers,
    environment::Service,
    handle::Handle,
    model::{self, Termination},
    pod_list::Pods,
    qos_cgroups,
    worker::{Desired, Shared, Worker, retry_runtime},
};
use crate::{
    Options,
    health::NodeHealth,
    images::access::ImageAccess,
    node::own::OwnNode,
    runtime::{RuntimeService, Sandbox},
    static_pods::{self, SEEN, annotation},
    volumes::{self, Tokens, objects::Objects},
};

/// The termination grace period for orphaned containers.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// Interval between checks for sandboxes that belong to no pod.
const ORPHAN_PERIOD: Duration = Duration::from_secs(5);
/// How long static pods wait at startup for the API server, which provides their previous status
/// and the Services for their environment variables.
const STATIC_POD_DELAY: Duration = Duration::from_secs(3);

/// Keeps a worker for each pod.
pub struct Manager {
    options: Options,
    pods: Pods,
    services: Reflector<Service>,
    changed: Arc<Notify>,
    /// Notified on pod changes, to update the QoS cgroups.
    sizes: Arc<Notify>,
    recorder: Recorder,
    tokens: Arc<Tokens>,
    objects: Arc<Objects>,
    health: NodeHealth,
    own: OwnNode,
    drivers: Drivers,
    images: Arc<ImageAccess>,
    handle: Handle,
}

struct Running {
    desired: watch::Sender<Desired>,
    wake: Arc<Notify>,
    task: tokio::task::JoinHandle<()>,
    /// Set once the pod is fully cleaned up on the node and that has been reported to the API.
    is_gone: Arc<AtomicBool>,
}

impl Running {
    /// Whether cleanup is complete for a deleted pod that a finalizer keeps in the API.
    fn is_done_with(&self, pod: &Arc<Pod>) -> bool {
        model::is_deleted(pod)
            && self.is_gone.load(Ordering::Acquire)
            && Arc::ptr_eq(&self.desired.borrow().pod, pod)
    }

    /// Whether the worker is still running for a pod with the same namespace and name.
    fn has_name_of(&self, pod: &Pod) -> bool {
        let own = &self.desired.borrow().pod;
        !self.task.is_finished()
            && model::namespace(own) == model::namespace(pod)
            && model::name(own) == model::name(pod)
    }
}

impl Manager {
    /// Starts watching the node's pods.
    pub fn start(
        options: Options,
        health: NodeHealth,
        own: &OwnNode,
        drivers: Drivers,
        images: ImageAccess,
        recorder: Recorder,
        cancel: CancellationToken,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let mirrors = Arc::new(Notify::new());
        let sizes = Arc::new(Notify::new());
        let ring = {
            let listeners = [&changed, &mirrors, &sizes].map(Arc::clone);
            move || listeners.iter().for_each(|listener| listener.notify_one())
        };
        let notify = ring.clone();
        let ours = ReflectorOptions {
            field_selector: format!("spec.nodeName={}", options.node_name),
            ..Default::default()
        };
        let api =
            Reflector::start(options.client.clone(), PODS, ours, move |_| notify(), cancel.clone());
        let directory = options.configuration.static_pods.clone();
        let statics =
            static_pods::start(directory, options.node_name.clone(), ring, cancel.clone());
        let pods = Pods::new(api, statics, mirrors);
        let all = ReflectorOptions::default();
        let services = Reflector::start(options.client.clone(), SERVICES, all, |_| {}, cancel);
        let objects = Arc::new(Objects::new(options.client.clone()));
        let handle = Handle::new(pods.clone(), Arc::clone(&changed));
        Self {
            options,
            pods,
            services,
            changed,
            sizes,
            recorder,
            tokens: Arc::default(),
            objects,
            health,
            own: own.clone(),
            drivers,
            images: Arc::new(images),
            handle,
        }
    }

    /// A handle to the pods for other kubelet components.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The node's pods.
    pub fn pods(&self) -> Pods {
        self.pods.clone()
    }

    /// Runs until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let mut workers: HashMap<String, Running> = HashMap::new();
        let mut events = self.options.runtime.events();
        let synced = async || tokio::join!(self.pods.synced(), self.services.synced());
        if cancel
            .run_until_cancelled(tokio::time::timeout(STATIC_POD_DELAY, synced()))
            .await
            .is_none()
        {
            return;
        }
        // Stays `None` until the initial pod list arrives from the API server. Before that, every
        // existing sandbox would appear orphaned.
        let mut orphan_removal = None;
        let mut orphan_check = tokio::time::interval(ORPHAN_PERIOD);
        let mut credentials = stamps(&self.options.credential_files);
        let mut sweep = tokio::time::interval(Duration::from_secs(1));
        loop {
            if orphan_removal.is_none() && self.pods.is_synced() && self.services.is_synced() {
                anonymous::retain_layers(&self.options, &self.pods).await;
                let layers = anonymous::maintain_layers(self.options.clone(), self.pods.clone());
                tokio::spawn(cancel.clone().run_until_cancelled_owned(layers));
                orphan_removal = Some(tokio::spawn(remove_orphans(
                    self.options.clone(),
                    self.drivers.clone(),
                    self.pods.clone(),
                )));
                let tiers = qos_cgroups::keep(
                    self.options.clone(),
                    self.pods.clone(),
                    Arc::clone(&self.sizes),
                    self.recorder.clone(),
                );
                tokio::spawn(cancel.clone().run_until_cancelled_owned(tiers));
                self.health.has_pods.send_replace(true);
            }
            self.assign(&mut workers, orphan_removal.is_some(), &cancel);
            tokio::select! {
                _ = synced(), if orphan_removal.is_none() => {}
                () = self.changed.notified() => {}
                event = events.recv() => match event {
                    Ok(uid) => if let Some(worker) = workers.get(&uid) { worker.wake.notify_one() },
                    Err(broadcast::error::RecvError::Lagged(_)) => workers.values().for_each(|worker| worker.wake.notify_one()),
                    Err(broadcast::error::RecvError::Closed) => return,
                },
                () = self.drivers.devices.changed() => {
                    let have = |uid: &&String| self.drivers.devices.has(uid);
                    workers.keys().filter(have).for_each(|uid| workers[uid].wake.notify_one());
                }
                () = self.drivers.claims.changed() => {
                    let have = |uid: &&String| self.drivers.claims.has(uid);
                    workers.keys().filter(have).for_each(|uid| workers[uid].wake.notify_one());
                }
                _ = orphan_check.tick() => if orphan_removal.as_ref().is_some_and(|task| task.is_finished()) {
                    // Orphans can remain after a failed removal, or appear if the runtime finishes
                    // creating a sandbox after the call was cancelled.
                    let mut orphans = self.options.runtime.list_sandboxes().await.unwrap_or_default();
                    orphans.retain(|sandbox| !workers.contains_key(&sandbox.pod_uid));
                    if !orphans.is_empty() {
                        let runtime = Arc::clone(&self.options.runtime);
                        let known = self.pods.list();
                        orphan_removal = Some(tokio::spawn(async move { remove_sandboxes(&runtime, &orphans, &known).await }));
                    }
                },
                _ = sweep.tick() => {
                    let current = stamps(&self.options.credential_files);
                    if current != credentials {
                        credentials = current;
                        self.tokens.renew_all(std::time::Instant::now());
                        self.objects.notify_all();
                    }
                }
                () = cancel.cancelled() => return,
            }
        }
    }

    /// Sends each worker its current pod, and starts workers for new pods. Until `is_synced`, only
    /// static pods run.
    fn assign(
        &self,
        workers: &mut HashMap<String, Running>,
        is_synced: bool,
        cancel: &CancellationToken,
    ) {
        let mut pods = self.pods.list();
        pods.retain(|pod| is_synced || model::is_static(pod));
        for pod in &pods {
            let uid = model::uid(pod);
            let ended = self.handle.ended(uid);
            match workers.get(uid) {
                Some(worker) if !worker.task.is_finished() => {
                    worker.desired.send_if_modified(|desired| update(desired, pod, ended));
                    if self.handle.is_withdrawn(uid) {
                        worker.wake.notify_one();
                    }
                }
                Some(worker) if worker.is_done_with(pod) => {}
                // A changed manifest yields a new pod with the same name, which waits for the old
                // one to terminate.
                _ if model::is_static(pod)
                    && workers.values().any(|worker| worker.has_name_of(pod)) => {}
                _ => {
                    workers
                        .insert(uid.to_owned(), self.start_worker(Arc::clone(pod), ended, cancel));
                }
            }
        }
        let there: HashSet<&str> = pods.iter().map(|pod| model::uid(pod)).collect();
        let is_there = |uid: &str| there.contains(uid);
        self.handle.keep(is_there);
        workers.retain(|uid, worker| !worker.task.is_finished() || is_there(uid));
        for (uid, worker) in workers.iter() {
            if !is_there(uid) {
                worker
                    .desired
                    .send_if_modified(|desired| !std::mem::replace(&mut desired.removed, true));
            }
        }
    }

    fn start_worker(
        &self,
        pod: Arc<Pod>,
        ended: Option<Termination>,
        cancel: &CancellationToken,
    ) -> Running {
        let (desired, receiver) = watch::channel(Desired { pod, removed: false, ended });
        let wake = Arc::new(Notify::new());
        let shared = Shared {
            options: self.options.clone(),
            services: self.services.clone(),
            tokens: Arc::clone(&self.tokens),
            pods: self.pods.clone(),
            objects: Arc::clone(&self.objects),
            health: self.health.clone(),
            own: self.own.clone(),
            drivers: self.drivers.clone(),
            images: Arc::clone(&self.images),
            handle: self.handle.clone(),
        };
        let worker = Worker::new(shared, self.recorder.clone(), Arc::clone(&wake));
        let is_gone = Arc::clone(&worker.is_gone);
        let task = tokio::spawn(Arc::new(worker).run(receiver, cancel.clone()));
        Running { desired, wake, task, is_gone }
    }
}

/// Updates a worker's desired state. Returns whether it changed.
fn update(desired: &mut Desired, pod: &Arc<Pod>, ended: Option<Termination>) -> bool {
    let since = |pod: &Pod| annotation(pod, SEEN).map(str::to_owned);
    // If the manifest was removed and restored, the pod must terminate before it starts again.
    desired.removed |= model::is_static(pod) && since(&desired.pod) != since(pod);
    let changed = !Arc::ptr_eq(&desired.pod, pod) || desired.ended != ended;
    desired.pod = Arc::clone(pod);
    desired.ended = ended;
    changed
}

/// Cleans up pods that were deleted while the kubelet was down: first their sandboxes, then their
/// volumes.
async fn remove_orphans(options: Options, drivers: Drivers, pods: Pods) {
    // List resources before pods, so that a pod that arrives in between is not mistaken for an
    // orphan.
    let directories: Vec<_> =
        std::fs::read_dir(options.root.join("pods")).into_iter().flatten().flatten().collect();
    let sandboxes = retry_runtime(|| options.runtime.list_sandboxes()).await;
    let known = pods.list();
    remove_sandboxes(&options.runtime, &sandboxes, &known).await;
    // A driver that hangs must not delay the next attempt to remove a sandbox.
    tokio::spawn(release_orphaned_resources(options, drivers, directories, known));
}

/// Releases the devices, volumes and directories of all pods that are not in `known`.
async fn release_orphaned_resources(
    options: Options,
    drivers: Drivers,
    directories: Vec<std::fs::DirEntry>,
    known: Vec<Arc<Pod>>,
) {
    let is_known = |uid: &str| known.iter().any(|pod| model::uid(pod) == uid);
    drivers.devices.keep(is_known);
    drivers.claims.keep(is_known).await;
    drivers.memory.keep(is_known);
    drivers.cpu_manager.keep(is_known).await;
    let is_left =
        |directory: &std::fs::DirEntry| !directory.file_name().to_str().is_some_and(is_known);
    let left = directories.into_iter().filter(is_left).map(|directory| {
        let drivers = &drivers;
        let logs = options.logs.clone();
        let directory = directory.path();
        async move {
            // The directory removal below deletes or reports any leftovers.
            let _ = volumes::tear_down(&drivers.csi, &directory).await;
            let remove = move || {
                remove_logs(&logs, &directory)?;
                volumes::remove(&directory)
            };
            let removed = tokio::task::spawn_blocking(remove).await;
            if let Ok(Err(error)) = removed {
                tracing::warn!(
                    %error,
                    "cannot remove an orphaned pod directory; it remains until the next start",
                );
            }
        }
    });
    futures::future::join_all(left).await;
}

/// Removes the logs of the pod with the directory `directory`. Other logs may share the `logs`
/// directory.
fn remove_logs(logs: &Path, directory: &Path) -> std::io::Result<()> {
    let uid = directory.file_name().unwrap_or_default().to_string_lossy();
    let is_its = |entry: &std::fs::DirEntry| {
        entry.file_name().to_string_lossy().rsplit('_').next() == Some(&*uid)
    };
    let mut own = std::fs::read_dir(logs).into_iter().flatten().flatten().filter(is_its);
    own.try_for_each(|entry| std::fs::remove_dir_all(entry.path()))
}

async fn remove_sandboxes(
    runtime: &Arc<dyn RuntimeService>,
    sandboxes: &[Sandbox],
    known: &[Arc<Pod>],
) {
    let containers = runtime.list_containers().await.unwrap_or_default();
    for sandbox in sandboxes
        .iter()
        .filter(|sandbox| !known.iter().any(|pod| model::uid(pod) == sandbox.pod_uid))
    {
        let inside = containers.iter().filter(|container| container.sandbox_id == sandbox.id);
        futures::future::join_all(
            inside.map(|container| runtime.stop_container(&container.id, ORPHAN_GRACE)),
        )
        .await;
        let removed = async {
            runtime.stop_sandbox(&sandbox.id).await?;
            runtime.remove_sandbox(&sandbox.id).await
        };
        match removed.await {
            Ok(()) => {
                tracing::info!(
                    pod = sandbox.pod_name,
                    namespace = sandbox.pod_namespace,
                    "removed an orphaned pod sandbox"
                );
            }
            Err(error) => {
                tracing::warn!(
                    pod = sandbox.pod_name,
                    %error,
                    "cannot remove an orphaned pod sandbox; retrying",
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn deleted_pod_held_by_a_finalizer_is_cleaned_up_once() {
        let deleted =
            serde_json::json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let [pod, other] =
            [(); 2].map(|()| Arc::new(serde_json::from_value::<Pod>(deleted.clone()).unwrap()));
        let desired =
            watch::channel(Desired { pod: Arc::clone(&pod), removed: false, ended: None }).0;
        let is_gone = Arc::new(AtomicBool::new(false));
        let worker = Running {
            desired,
            wake: Arc::default(),
            task: tokio::spawn(async {}),
            is_gone: Arc::clone(&is_gone),
        };
        assert!(
            !worker.is_done_with(&pod),
            "a worker that exits before cleanup completes must be replaced"
        );
        is_gone.store(true, Ordering::Release);
        assert!(worker.is_done_with(&pod) && !worker.is_done_with(&other));
    }

    #[test]
    fn static_pod_terminates_if_its_manifest_was_removed_and_restored() {
        let pod = |seen: &str, version: Option<&str>| {
            let annotations = serde_json::json!({static_pods::HASH: "1", SEEN: seen});
            let metadata =
                serde_json::json!({"annotations": annotations, "resourceVersion": version});
            Arc::new(
                serde_json::from_value::<Pod>(serde_json::json!({"metadata": metadata})).unwrap(),
            )
        };
        let check = |version, seen: &str, expected: bool| {
            let mut desired = Desired { pod: pod("1", version), removed: false, ended: None };
            assert!(update(&mut desired, &pod(seen, version), None));
            assert_eq!(desired.removed, expected);
        };
        check(None, "1", false);
        check(None, "2", true);
        check(Some("7"), "2", false);
    }

    #[test]
    fn remove_logs_deletes_only_the_given_pods_logs() {
        let logs = tempfile::tempdir().unwrap();
        for name in ["n_a_u1", "n_b_u2", "other"] {
            std::fs::create_dir_all(logs.path().join(name).join("c")).unwrap();
        }
        remove_logs(logs.path(), Path::new("/pods/u1")).unwrap();
        let there = ["n_a_u1", "n_b_u2", "other"].map(|name| logs.path().join(name).exists());
        assert_eq!(there, [false, true, true]);
    }
}

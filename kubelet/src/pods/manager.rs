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
    events::{EventType, Recorder},
    reflector::{Reflector, ReflectorOptions},
};
use kontiki_host::reload::stamps;
use tokio::sync::{Notify, broadcast, watch};
use tokio_util::sync::CancellationToken;

use super::{
    anonymous_volumes,
    environment::Service,
    handle::Handle,
    model::{self, Termination},
    pod_list::Pods,
    qos_cgroups,
    resource_managers::ResourceManagers,
    worker::{Desired, Shared, Worker, retry_runtime},
};
use crate::{
    Options,
    blocking::{self, BlockingTasks},
    health::NodeHealth,
    images::access::ImageAccess,
    node::watcher::NodeWatcher,
    runtime::{RuntimeService, Sandbox},
    static_pods::{self, SEEN_ANNOTATION, annotation},
    volumes::{self, TokenCache, objects::ObjectCache},
};

/// The termination grace period for orphaned containers.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// Interval between checks for sandboxes that belong to no pod.
const ORPHAN_CHECK_PERIOD: Duration = Duration::from_secs(5);
const CREDENTIAL_CHECK_PERIOD: Duration = Duration::from_secs(1);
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
    qos_changed: Arc<Notify>,
    recorder: Recorder,
    tokens: Arc<TokenCache>,
    objects: Arc<ObjectCache>,
    health: NodeHealth,
    node_watcher: NodeWatcher,
    resource_managers: ResourceManagers,
    images: Arc<ImageAccess>,
    handle: Handle,
    tasks: BlockingTasks,
}

struct WorkerHandle {
    desired: watch::Sender<Desired>,
    wake: Arc<Notify>,
    task: tokio::task::JoinHandle<Option<()>>,
    /// Set once the pod is fully cleaned up on the node and that has been reported to the API.
    is_cleaned_up: Arc<AtomicBool>,
}

impl WorkerHandle {
    /// Whether cleanup is complete for a deleted pod that a finalizer keeps in the API.
    fn has_cleaned_up(&self, pod: &Arc<Pod>) -> bool {
        model::is_deleted(pod)
            && self.is_cleaned_up.load(Ordering::Acquire)
            && Arc::ptr_eq(&self.desired.borrow().pod, pod)
    }

    /// Whether the worker is still running for a pod with the same namespace and name.
    fn is_running_same_name(&self, pod: &Pod) -> bool {
        let current = &self.desired.borrow().pod;
        !self.task.is_finished()
            && model::namespace(current) == model::namespace(pod)
            && model::name(current) == model::name(pod)
    }
}

impl Manager {
    /// Starts watching the node's pods.
    pub fn start(
        options: Options,
        health: NodeHealth,
        node_watcher: &NodeWatcher,
        resource_managers: ResourceManagers,
        images: ImageAccess,
        recorder: Recorder,
        cancel: CancellationToken,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let mirrors_changed = Arc::new(Notify::new());
        let qos_changed = Arc::new(Notify::new());
        let notify_listeners = {
            let listeners = [&changed, &mirrors_changed, &qos_changed].map(Arc::clone);
            move || listeners.iter().for_each(|listener| listener.notify_one())
        };
        let notify = notify_listeners.clone();
        let node_pods = ReflectorOptions {
            field_selector: format!("spec.nodeName={}", options.node_name),
            ..Default::default()
        };
        let api = Reflector::start(
            options.client.clone(),
            PODS,
            node_pods,
            move |_| notify(),
            cancel.clone(),
        );
        let directory = options.configuration.static_pod_path.clone();
        let statics = static_pods::start(
            directory,
            options.node_name.clone(),
            notify_listeners,
            cancel.clone(),
        );
        let pods = Pods::new(api, statics, mirrors_changed);
        let all_services = ReflectorOptions::default();
        let services =
            Reflector::start(options.client.clone(), SERVICES, all_services, |_| {}, cancel);
        let objects = Arc::new(ObjectCache::new(options.client.clone()));
        let handle = Handle::new(pods.clone(), Arc::clone(&changed));
        Self {
            options,
            pods,
            services,
            changed,
            qos_changed,
            recorder,
            tokens: Arc::default(),
            objects,
            health,
            node_watcher: node_watcher.clone(),
            resource_managers,
            images: Arc::new(images),
            handle,
            tasks: BlockingTasks::default(),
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
        tokio::select! {
            () = self.manage_workers(cancel) => {}
            () = self.renew_tokens_on_rotation() => {}
        }
        self.tasks.stop().await;
    }

    /// Renews the pods' tokens whenever one of the node's credential files changes. Never returns.
    async fn renew_tokens_on_rotation(&self) {
        let mut last_stamps: Option<Vec<_>> = None;
        loop {
            let files = self.options.credential_files.clone();
            if let Some(current) = blocking::query(move || stamps(&files)).await {
                if last_stamps.is_some_and(|last| last != current) {
                    self.tokens.renew_all(std::time::Instant::now());
                    self.objects.notify_all();
                }
                last_stamps = Some(current);
            }
            tokio::time::sleep(CREDENTIAL_CHECK_PERIOD).await;
        }
    }

    async fn manage_workers(&self, cancel: CancellationToken) {
        let mut workers: HashMap<String, WorkerHandle> = HashMap::new();
        let mut waiting_for_disk = HashSet::new();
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
        let mut orphan_check = tokio::time::interval(ORPHAN_CHECK_PERIOD);
        // Starts the pods that wait for the disk, or for the end of a worker with the same name.
        let mut resync = tokio::time::interval(Duration::from_secs(1));
        loop {
            if orphan_removal.is_none() && self.pods.is_synced() && self.services.is_synced() {
                anonymous_volumes::retain_layers(&self.options, &self.pods).await;
                let layers =
                    anonymous_volumes::maintain_layers(self.options.clone(), self.pods.clone());
                tokio::spawn(cancel.clone().run_until_cancelled_owned(layers));
                orphan_removal = Some(tokio::spawn(self.tasks.track(remove_orphans(
                    self.options.clone(),
                    self.resource_managers.clone(),
                    self.pods.clone(),
                    self.tasks.clone(),
                ))));
                let qos_sync = qos_cgroups::run(
                    self.options.clone(),
                    self.pods.clone(),
                    Arc::clone(&self.qos_changed),
                    self.recorder.clone(),
                );
                tokio::spawn(cancel.clone().run_until_cancelled_owned(qos_sync));
                self.health.pods_synced.send_replace(true);
            }
            self.sync_workers(
                &mut workers,
                &mut waiting_for_disk,
                orphan_removal.is_some(),
                &cancel,
            );
            tokio::select! {
                _ = synced(), if orphan_removal.is_none() => {}
                () = self.changed.notified() => {}
                event = events.recv() => match event {
                    Ok(uid) => if let Some(worker) = workers.get(&uid) { worker.wake.notify_one() },
                    Err(broadcast::error::RecvError::Lagged(_)) => workers.values().for_each(|worker| worker.wake.notify_one()),
                    Err(broadcast::error::RecvError::Closed) => return,
                },
                () = self.resource_managers.devices.changed() => {
                    let has_allocation = |uid: &&String| self.resource_managers.devices.has_allocation(uid);
                    workers.keys().filter(has_allocation).for_each(|uid| workers[uid].wake.notify_one());
                }
                () = self.resource_managers.claims.changed() => {
                    let has_allocation = |uid: &&String| self.resource_managers.claims.has_prepared(uid);
                    workers.keys().filter(has_allocation).for_each(|uid| workers[uid].wake.notify_one());
                }
                _ = orphan_check.tick() => if orphan_removal.as_ref().is_some_and(|task| task.is_finished()) {
                    // Orphans can remain after a failed removal, or appear if the runtime finishes
                    // creating a sandbox after the call was cancelled.
                    let mut orphans = self.options.runtime.list_sandboxes().await.unwrap_or_default();
                    orphans.retain(|sandbox| !workers.contains_key(&sandbox.pod_uid));
                    if !orphans.is_empty() {
                        let runtime = Arc::clone(&self.options.runtime);
                        let known_pods = self.pods.list();
                        let removal = async move {
                            remove_sandboxes(&runtime, &orphans, &known_pods).await;
                        };
                        orphan_removal = Some(tokio::spawn(self.tasks.track(removal)));
                    }
                },
                _ = resync.tick() => {}
                () = cancel.cancelled() => return,
            }
        }
    }

    /// Sends each worker its current pod, and starts workers for new pods. Until `is_synced`, only
    /// static pods run. `waiting_for_disk` has the UIDs of the new pods that a failed disk delays.
    fn sync_workers(
        &self,
        workers: &mut HashMap<String, WorkerHandle>,
        waiting_for_disk: &mut HashSet<String>,
        is_synced: bool,
        cancel: &CancellationToken,
    ) {
        let mut pods = self.pods.list();
        pods.retain(|pod| is_synced || model::is_static(pod));
        let disk_failure = self.health.disk_failure.borrow().clone();
        for pod in &pods {
            let uid = model::uid(pod);
            let termination = self.handle.termination(uid);
            match workers.get(uid) {
                Some(worker) if !worker.task.is_finished() => {
                    worker
                        .desired
                        .send_if_modified(|desired| update_desired(desired, pod, termination));
                    if self.handle.is_withdrawn(uid) {
                        worker.wake.notify_one();
                    }
                }
                Some(worker) if worker.has_cleaned_up(pod) => {}
                // A changed manifest yields a new pod with the same name, which waits for the old
                // one to terminate.
                _ if model::is_static(pod)
                    && workers.values().any(|worker| worker.is_running_same_name(pod)) => {}
                // A worker would only block a thread. So would a rejection, after which a
                // controller creates the next pod.
                None if disk_failure.is_some() && is_new(pod) => {
                    if waiting_for_disk.insert(uid.to_owned()) {
                        let cause = disk_failure.as_deref().unwrap_or_default();
                        self.recorder.event(
                            &model::reference(pod, None),
                            EventType::Warning,
                            "DataDiskFailed",
                            format!("The pod waits for the node's data disk: {cause}"),
                        );
                    }
                }
                _ => {
                    workers.insert(
                        uid.to_owned(),
                        self.start_worker(Arc::clone(pod), termination, cancel),
                    );
                }
            }
        }
        let existing: HashSet<&str> = pods.iter().map(|pod| model::uid(pod)).collect();
        let exists = |uid: &str| existing.contains(uid);
        self.handle.retain(exists);
        waiting_for_disk.retain(|uid| exists(uid));
        workers.retain(|uid, worker| !worker.task.is_finished() || exists(uid));
        for (uid, worker) in workers.iter() {
            if !exists(uid) {
                worker
                    .desired
                    .send_if_modified(|desired| !std::mem::replace(&mut desired.removed, true));
            }
        }
    }

    fn start_worker(
        &self,
        pod: Arc<Pod>,
        termination: Option<Termination>,
        cancel: &CancellationToken,
    ) -> WorkerHandle {
        let (desired, receiver) = watch::channel(Desired { pod, removed: false, termination });
        let wake = Arc::new(Notify::new());
        let shared = Shared {
            options: self.options.clone(),
            services: self.services.clone(),
            tokens: Arc::clone(&self.tokens),
            pods: self.pods.clone(),
            objects: Arc::clone(&self.objects),
            health: self.health.clone(),
            node_watcher: self.node_watcher.clone(),
            resource_managers: self.resource_managers.clone(),
            images: Arc::clone(&self.images),
            handle: self.handle.clone(),
            tasks: self.tasks.clone(),
        };
        let worker = Worker::new(shared, self.recorder.clone(), Arc::clone(&wake));
        let is_cleaned_up = Arc::clone(&worker.is_cleaned_up);
        let task = tokio::spawn(self.tasks.track(Arc::new(worker).run(receiver, cancel.clone())));
        WorkerHandle { desired, wake, task, is_cleaned_up }
    }
}

/// Whether a pod from the API has not started on the node.
fn is_new(pod: &Pod) -> bool {
    model::start_time(pod).is_none() && !model::is_static(pod)
}

/// Updates a worker's desired state. Returns whether it changed.
fn update_desired(desired: &mut Desired, pod: &Arc<Pod>, termination: Option<Termination>) -> bool {
    let first_seen = |pod: &Pod| annotation(pod, SEEN_ANNOTATION).map(str::to_owned);
    // If the manifest was removed and restored, the pod must terminate before it starts again.
    desired.removed |= model::is_static(pod) && first_seen(&desired.pod) != first_seen(pod);
    let changed = !Arc::ptr_eq(&desired.pod, pod) || desired.termination != termination;
    desired.pod = Arc::clone(pod);
    desired.termination = termination;
    changed
}

/// Cleans up pods that were deleted while the kubelet was down: first their sandboxes, then their
/// volumes.
async fn remove_orphans(
    options: Options,
    resource_managers: ResourceManagers,
    pods: Pods,
    tasks: BlockingTasks,
) {
    // List resources before pods, so that a pod that arrives in between is not mistaken for an
    // orphan.
    let directories: Vec<_> =
        std::fs::read_dir(options.root.join("pods")).into_iter().flatten().flatten().collect();
    let sandboxes = retry_runtime(|| options.runtime.list_sandboxes()).await;
    let known_pods = pods.list();
    remove_sandboxes(&options.runtime, &sandboxes, &known_pods).await;
    // A driver that hangs must not delay the next attempt to remove a sandbox.
    let release = release_orphaned_resources(options, resource_managers, directories, known_pods);
    tokio::spawn(tasks.track(release));
}

/// Releases the devices, volumes and directories of all pods that are not in `known_pods`.
async fn release_orphaned_resources(
    options: Options,
    resource_managers: ResourceManagers,
    directories: Vec<std::fs::DirEntry>,
    known_pods: Vec<Arc<Pod>>,
) {
    let is_known = |uid: &str| known_pods.iter().any(|pod| model::uid(pod) == uid);
    resource_managers.devices.retain_pods(is_known);
    resource_managers.claims.retain_pods(is_known).await;
    resource_managers.memory_manager.retain_pods(is_known);
    resource_managers.cpu_manager.retain_pods(is_known).await;
    let is_orphan =
        |directory: &std::fs::DirEntry| !directory.file_name().to_str().is_some_and(is_known);
    let cleanups = directories.into_iter().filter(is_orphan).map(|directory| {
        let resource_managers = &resource_managers;
        let logs = options.logs.clone();
        let directory = directory.path();
        async move {
            // The directory removal below deletes or reports any leftovers.
            let _ = volumes::tear_down(&resource_managers.csi, &directory).await;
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
    futures::future::join_all(cleanups).await;
}

/// Removes the logs of the pod with the directory `directory`. Other logs may share the `logs`
/// directory.
fn remove_logs(logs: &Path, directory: &Path) -> std::io::Result<()> {
    let uid = directory.file_name().unwrap_or_default().to_string_lossy();
    let belongs_to_pod = |entry: &std::fs::DirEntry| {
        entry.file_name().to_string_lossy().rsplit('_').next() == Some(&*uid)
    };
    let mut log_directories =
        std::fs::read_dir(logs).into_iter().flatten().flatten().filter(belongs_to_pod);
    log_directories.try_for_each(|entry| std::fs::remove_dir_all(entry.path()))
}

async fn remove_sandboxes(
    runtime: &Arc<dyn RuntimeService>,
    sandboxes: &[Sandbox],
    known_pods: &[Arc<Pod>],
) {
    let containers = runtime.list_containers().await.unwrap_or_default();
    for sandbox in sandboxes
        .iter()
        .filter(|sandbox| !known_pods.iter().any(|pod| model::uid(pod) == sandbox.pod_uid))
    {
        let sandbox_containers =
            containers.iter().filter(|container| container.sandbox_id == sandbox.id);
        futures::future::join_all(
            sandbox_containers.map(|container| runtime.stop_container(&container.id, ORPHAN_GRACE)),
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
                );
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
            watch::channel(Desired { pod: Arc::clone(&pod), removed: false, termination: None }).0;
        let is_cleaned_up = Arc::new(AtomicBool::new(false));
        let worker = WorkerHandle {
            desired,
            wake: Arc::default(),
            task: tokio::spawn(async { None }),
            is_cleaned_up: Arc::clone(&is_cleaned_up),
        };
        assert!(
            !worker.has_cleaned_up(&pod),
            "a worker that exits before cleanup completes must be replaced"
        );
        is_cleaned_up.store(true, Ordering::Release);
        assert!(worker.has_cleaned_up(&pod) && !worker.has_cleaned_up(&other));
    }

    #[test]
    fn static_pod_terminates_if_its_manifest_was_removed_and_restored() {
        let pod = |seen_at: &str, version: Option<&str>| {
            let annotations =
                serde_json::json!({static_pods::HASH_ANNOTATION: "1", SEEN_ANNOTATION: seen_at});
            let metadata =
                serde_json::json!({"annotations": annotations, "resourceVersion": version});
            Arc::new(
                serde_json::from_value::<Pod>(serde_json::json!({"metadata": metadata})).unwrap(),
            )
        };
        let check = |version, seen_at: &str, expected: bool| {
            let mut desired = Desired { pod: pod("1", version), removed: false, termination: None };
            assert!(update_desired(&mut desired, &pod(seen_at, version), None));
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
        let existing = ["n_a_u1", "n_b_u2", "other"].map(|name| logs.path().join(name).exists());
        assert_eq!(existing, [false, true, true]);
    }
}

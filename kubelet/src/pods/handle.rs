//! A handle through which other parts of the kubelet list pods and terminate them.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    Pods,
    model::{self, Termination},
};

/// Lists and terminates the node's pods. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pods: Pods,
    /// Termination requests, by pod UID.
    terminations: Arc<Mutex<HashMap<String, Termination>>>,
    /// UIDs of pods that are reported as not ready because the node is shutting down.
    withdrawn: Arc<Mutex<HashSet<String>>>,
    /// UIDs of pods that their workers are stopping for good, as after `activeDeadlineSeconds`. The
    /// API shows that only afterwards.
    stopping: Arc<Mutex<HashSet<String>>>,
    is_suspended: Arc<AtomicBool>,
    changed: Arc<Notify>,
}

impl Handle {
    /// `changed` is notified when a pod is terminated or withdrawn.
    pub(super) fn new(pods: Pods, changed: Arc<Notify>) -> Self {
        Self {
            pods,
            terminations: Arc::default(),
            withdrawn: Arc::default(),
            stopping: Arc::default(),
            is_suspended: Arc::default(),
            changed,
        }
    }

    /// Waits for the initial list of pods.
    pub async fn synced(&self) {
        self.pods.synced().await;
    }

    /// Pods that are not in a terminal phase.
    pub fn active(&self) -> Vec<Arc<Pod>> {
        self.pods.list().into_iter().filter(|pod| !model::is_terminal(pod)).collect()
    }

    /// Pods in a terminal phase that still exist in the API.
    pub fn terminal(&self) -> Vec<Arc<Pod>> {
        self.pods.list().into_iter().filter(|pod| model::is_terminal(pod)).collect()
    }

    /// Requests a node-initiated termination of a pod. The first request for a pod wins.
    pub fn terminate(&self, uid: &str, termination: Termination) {
        self.terminations.lock().entry(uid.to_owned()).or_insert(termination);
        self.changed.notify_one();
    }

    /// Makes a pod report that it is not ready. Its containers keep running.
    pub fn withdraw(&self, uid: &str) {
        self.withdrawn.lock().insert(uid.to_owned());
        self.changed.notify_one();
    }

    /// Stops the workers from acting and reporting, for the rest of the kubelet's life. Pods that
    /// [`Self::terminate`] terminates are exempt.
    pub fn suspend(&self) {
        self.is_suspended.store(true, Ordering::SeqCst);
    }

    pub fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }

    pub(super) fn is_withdrawn(&self, uid: &str) -> bool {
        self.withdrawn.lock().contains(uid)
    }

    /// Whether the pod is terminal in the API or has been removed from it.
    pub fn is_terminated(&self, pod: &Pod) -> bool {
        let api = self.pods.api_pods();
        let has_same_name = |listed: &&Arc<Pod>| {
            model::namespace(listed) == model::namespace(pod)
                && model::name(listed) == model::name(pod)
        };
        // A static pod appears in the API under its mirror pod's UID.
        let same = |listed: &Pod| model::is_static(pod) || model::uid(listed) == model::uid(pod);
        api.iter()
            .find(has_same_name)
            .is_none_or(|listed| !same(listed) || model::is_terminal(listed))
    }

    /// The pod's termination request, if any.
    pub(super) fn termination(&self, uid: &str) -> Option<Termination> {
        self.terminations.lock().get(uid).cloned()
    }

    /// Records whether a worker is stopping its pod for good.
    pub(super) fn set_stopping(&self, uid: &str, is_stopping: bool) {
        let mut stopping = self.stopping.lock();
        if is_stopping {
            stopping.insert(uid.to_owned());
        } else {
            stopping.remove(uid);
        }
    }

    /// Whether the pod is deleted, evicted or finished. It may still have processes.
    pub(super) fn is_terminating(&self, pod: &Pod) -> bool {
        let uid = model::uid(pod);
        model::is_deleted(pod)
            || model::is_terminal(pod)
            || self.termination(uid).is_some()
            || self.stopping.lock().contains(uid)
    }

    /// Drops the termination requests of pods for which `exists` is false.
    pub(super) fn retain(&self, mut exists: impl FnMut(&str) -> bool) {
        self.terminations.lock().retain(|uid, _| exists(uid));
        self.stopping.lock().retain(|uid| exists(uid));
    }
}

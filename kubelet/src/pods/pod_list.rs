//! The pods of this node from all sources: those bound through the API, and static pods.
//!
//! A static pod is listed under its own UID, with the status of its mirror pod. Mirror pods are not
//! listed.

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::reflector::Reflector;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{admission::Entered, counters::Started, enums::Phase, model};
use crate::{
    static_pods::{MIRROR, StaticPods, annotation, mirror::is_mirror_of},
    volumes::ClaimMount,
};

/// The merged view of API pods and static pods. Cheap to clone.
#[derive(Clone)]
pub struct Pods {
    api: Reflector<Pod>,
    statics: StaticPods,
    /// Static pods merged with their status, by UID. Cached so that an unchanged pod keeps the same
    /// `Arc`.
    shown: Arc<Mutex<HashMap<String, Shown>>>,
    /// Notified on pod changes, to sync the mirror pods.
    changed: Arc<Notify>,
    /// The PVC mount directories of running pods, by UID.
    claims: Arc<Mutex<HashMap<String, Vec<ClaimMount>>>>,
    /// Pods that have entered admission.
    entered: Arc<Mutex<Entered>>,
    /// Counters of started pods and containers.
    pub started: Arc<Started>,
}

struct Shown {
    own: Arc<Pod>,
    mirror: Option<Arc<Pod>>,
    both: Arc<Pod>,
}

impl Pods {
    /// Combines both sources. `changed` must be notified when either changes.
    pub(super) fn new(api: Reflector<Pod>, statics: StaticPods, changed: Arc<Notify>) -> Self {
        Self {
            api,
            statics,
            shown: Arc::default(),
            changed,
            claims: Arc::default(),
            entered: Arc::default(),
            started: Arc::default(),
        }
    }

    /// Waits for the initial list from both sources.
    pub async fn synced(&self) {
        let mut statics = self.statics.clone();
        // The sender is dropped only on kubelet shutdown.
        let _ = statics.wait_for(Option::is_some).await;
        self.api.synced().await;
    }

    /// Whether [`Self::synced`] would return at once.
    pub fn is_synced(&self) -> bool {
        self.statics.borrow().is_some() && self.api.is_synced()
    }

    /// Waits until either source changes.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The static pods as defined in their manifests.
    pub fn static_pods(&self) -> Vec<Arc<Pod>> {
        self.statics.borrow().as_ref().map(|pods| pods.to_vec()).unwrap_or_default()
    }

    /// The API's pods, including mirror pods.
    pub fn api_pods(&self) -> Vec<Arc<Pod>> {
        self.api.list()
    }

    /// All pods except mirror pods.
    pub fn list(&self) -> Vec<Arc<Pod>> {
        let statics = self.static_pods();
        let api = self.api_pods();
        let mut shown = self.shown.lock();
        shown.retain(|uid, _| statics.iter().any(|own| model::uid(own) == uid));
        let own = statics.iter().map(|own| show(&mut shown, own, mirror_of(&api, own)));
        let others = api.iter().filter(|pod| annotation(pod, MIRROR).is_none()).cloned();
        own.chain(others).collect()
    }

    /// Finds a pod by namespace and name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let named = |pod: &Arc<Pod>| model::namespace(pod) == namespace && model::name(pod) == name;
        if self.statics.borrow().as_ref().is_some_and(|statics| statics.iter().any(named)) {
            return self.list().into_iter().find(named);
        }
        self.api.get(namespace, name).filter(|pod| annotation(pod, MIRROR).is_none())
    }

    /// Records that a pod has entered admission. Returns the other pods that count against the
    /// node's capacity.
    pub(super) fn enter(&self, pod: &Pod) -> Vec<Arc<Pod>> {
        // List under the lock, because an older list could miss pods that have entered since.
        let mut entered = self.entered.lock();
        entered.enter(pod, self.list())
    }

    /// Records that a pod was rejected.
    pub(super) fn leave(&self, pod: &Pod) {
        self.entered.lock().leave(pod);
    }

    /// Records the mount directories of a pod's PVCs.
    pub(super) fn set_claim_directories(&self, uid: &str, directories: Vec<ClaimMount>) {
        // Keep an existing entry, which holds the state of its volumes' stats collection.
        self.claims.lock().entry(uid.to_owned()).or_insert(directories);
    }

    /// Drops a pod's PVC directories when its volumes are released.
    pub(super) fn forget_claims(&self, uid: &str) {
        self.claims.lock().remove(uid);
    }

    /// The mount directories of a pod's PVCs.
    pub fn claims_of(&self, uid: &str) -> Vec<ClaimMount> {
        self.claims.lock().get(uid).cloned().unwrap_or_default()
    }

    /// The pod's UID in the API. For a static pod it is the mirror pod's UID, or `None` if there is
    /// no mirror pod.
    pub fn api_uid(&self, namespace: &str, name: &str, uid: &str) -> Option<String> {
        let own = self
            .statics
            .borrow()
            .as_ref()
            .and_then(|all| all.iter().find(|own| model::uid(own) == uid).cloned());
        let Some(own) = own else { return Some(uid.to_owned()) };
        let mirror = self.api.get(namespace, name).filter(|pod| is_mirror_of(pod, &own))?;
        Some(model::uid(&mirror).to_owned())
    }
}

fn mirror_of(api: &[Arc<Pod>], own: &Pod) -> Option<Arc<Pod>> {
    let named = |pod: &&Arc<Pod>| {
        model::namespace(pod) == model::namespace(own) && model::name(pod) == model::name(own)
    };
    api.iter().find(named).filter(|pod| is_mirror_of(pod, own)).cloned()
}

fn show(shown: &mut HashMap<String, Shown>, own: &Arc<Pod>, mirror: Option<Arc<Pod>>) -> Arc<Pod> {
    let same = |left: &Option<Arc<Pod>>, right: &Option<Arc<Pod>>| match (left, right) {
        (Some(left), Some(right)) => Arc::ptr_eq(left, right),
        (left, right) => left.is_none() && right.is_none(),
    };
    let uid = model::uid(own);
    if let Some(known) =
        shown.get(uid).filter(|known| Arc::ptr_eq(&known.own, own) && same(&known.mirror, &mirror))
    {
        return Arc::clone(&known.both);
    }
    let mut status =
        mirror.as_ref().map_or_else(|| own.status.clone(), |mirror| mirror.status.clone());
    if let Some(status) = &mut status
        && status.phase.as_deref().map(Phase::parse).is_some_and(Phase::is_terminal)
    {
        // Ignore the mirror pod's terminal phase: a static pod's phase comes from its containers,
        // so that it runs again after a reboot.
        status.phase = own.status.as_ref().and_then(|status| status.phase.clone());
    }
    let both = Arc::new(Pod { status, ..Pod::clone(own) });
    shown.insert(uid.to_owned(), Shown { own: Arc::clone(own), mirror, both: Arc::clone(&both) });
    both
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::static_pods::HASH;

    #[test]
    fn a_static_pod_has_its_mirrors_status_and_its_own_uid() {
        let pod = |annotation: &str, uid: &str, phase: &str| -> Arc<Pod> {
            let metadata = json!({
                "name": "a",
                "namespace": "d",
                "uid": uid,
                "annotations": {annotation: "1"},
            });
            Arc::new(
                serde_json::from_value(json!({"metadata": metadata, "status": {"phase": phase}}))
                    .unwrap(),
            )
        };
        let own = pod(HASH, "1", "Pending");
        let mirror = pod(MIRROR, "u", "Running");
        let mut shown = HashMap::new();
        let found = mirror_of(&[Arc::clone(&mirror)], &own);
        let first = show(&mut shown, &own, found.clone());
        assert_eq!((model::uid(&first), model::phase(&first)), ("1", Phase::Running));
        assert!(
            Arc::ptr_eq(&first, &show(&mut shown, &own, found)),
            "an unchanged pod keeps the same Arc"
        );
        assert_eq!(model::phase(&show(&mut shown, &own, None)), Phase::Pending);
        let over = show(&mut shown, &own, Some(pod(MIRROR, "u", "Failed")));
        assert_eq!(
            model::phase(&over),
            Phase::Pending,
            "the mirror pod's terminal phase is ignored"
        );
    }
}

//! The garbage collector: deletes dependents whose owners are gone.
//!
//! Reads the owner references and finalizers of every served kind, including custom resources.
//! Deletes objects, removes owner references, and removes the finalizer when foreground deletion or
//! orphaning is complete. [`graph`] makes the decisions.
//! <https://kubernetes.io/docs/concepts/architecture/garbage-collection/>

pub mod graph;
mod sink;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use kontiki_api::resources::{API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS, ResourceKey};
use kontiki_client::{
    DeleteOptions, Error, Patch, PropagationPolicy,
    events::EventType,
    list_watch,
    reflector::{ObjectKey, ReflectorOptions},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::{
    graph::{Action, FOREGROUND_FINALIZER, Graph, Node, ORPHAN_FINALIZER, OwnerState},
    sink::GraphSink,
};
use crate::{
    conditional_write::delete_options_for_version,
    context::BaseContext,
    discovery::{self, ApiResource},
    model::{OwnerReference, PartialObjectMetadata},
    pod_control::reference,
    run::{self, Queue, ReconcileResult, ignore_not_found},
    shared_informer::AnyInformer,
};

/// Interval of discovery for custom and aggregated resources.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Debounce delay between a CRD or APIService change and discovery.
const DISCOVERY_DEBOUNCE: Duration = Duration::from_millis(500);
/// Timeout for discovery and for the initial lists. After it, collection starts with the kinds that
/// have synced.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Resync period.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);

/// The watch of a kind that no shared informer covers in full. It runs while the kind is served.
struct Monitor {
    synced: watch::Receiver<bool>,
    token: CancellationToken,
}

struct Collector {
    context: Arc<BaseContext>,
    graph: Mutex<Graph>,
    /// Kinds that are served, by group and kind.
    kinds: Mutex<HashMap<(String, String), ResourceKey>>,
    monitors: Mutex<HashMap<ResourceKey, Monitor>>,
    queue: Queue,
    /// Signalled when a CRD or APIService changes.
    api_changed: Notify,
    /// Signalled once watches of custom and aggregated resources have been started.
    discovered: Notify,
}

fn is_collected(resource: &ApiResource) -> bool {
    let key = resource.key;
    // Events are neither owners nor dependents. Reviews are not stored at all.
    let is_event = matches!((key.group, key.plural), ("" | "events.k8s.io", "events"));
    resource.supports("delete")
        && resource.supports("list")
        && resource.supports("watch")
        && !is_event
}

/// Starts the garbage collector. It declares no informer dependencies, because it must keep working
/// when a kind cannot be listed.
pub fn start(context: &Arc<BaseContext>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let collector = Arc::new(Collector {
        context: Arc::clone(context),
        graph: Mutex::default(),
        kinds: Mutex::default(),
        monitors: Mutex::default(),
        queue: run::queue("garbage_collector"),
        api_changed: Notify::new(),
        discovered: Notify::new(),
    });
    let informers: Vec<_> =
        context.informers.all().into_iter().filter(|kind| kind.is_unfiltered()).collect();
    let shared_kinds: Vec<_> = informers.iter().map(|kind| kind.key()).collect();
    informers.into_iter().for_each(|kind| collector.listen(kind));
    Box::pin(async move {
        let built_in: Vec<_> = discovery::built_in().into_iter().filter(is_collected).collect();
        collector.start_monitors(&built_in, &shared_kinds, &cancel);
        let reconcile = {
            let collector = Arc::clone(&collector);
            move |key: ObjectKey| {
                let collector = Arc::clone(&collector);
                async move { collector.reconcile(&key.name).await }
            }
        };
        let work = async {
            collector.synced().await;
            run::run(Arc::clone(&collector.queue), "garbage_collector", cancel.clone(), reconcile)
                .await;
        };
        tokio::select! {
            () = work => {}
            () = collector.discover(&cancel) => {}
            () = collector.resync() => {}
            () = cancel.cancelled() => {}
        }
    })
}

impl Collector {
    fn listen(self: &Arc<Self>, kind: &dyn AnyInformer) {
        let collector = Arc::downgrade(self);
        let key = Arc::new(kind.key());
        self.register_kind(*key);
        kind.on_meta(Box::new(move |old, new| {
            let Some(collector) = collector.upgrade() else { return };
            // The object may have been recreated with the same name.
            let deleted = old.filter(|old| new.is_none_or(|new| new.uid != old.uid));
            deleted
                .into_iter()
                .for_each(|deleted| collector.context.deletions.notify(&key, deleted));
            collector.apply_change(&key, |graph| {
                let mut affected = deleted.map(|old| graph.remove(&old.uid)).unwrap_or_default();
                affected.extend(new.into_iter().flat_map(|new| graph.put(&key, new)));
                affected
            });
        }));
    }

    fn register_kind(&self, key: ResourceKey) {
        self.kinds.lock().insert((key.group.to_owned(), key.kind.to_owned()), key);
    }

    /// Applies a change to the graph and enqueues the affected objects.
    fn apply_change(&self, key: &ResourceKey, change: impl FnOnce(&mut Graph) -> Vec<String>) {
        let affected = change(&mut self.graph.lock());
        affected.into_iter().for_each(|uid| self.queue.add(ObjectKey::new("", uid)));
        if [CUSTOM_RESOURCE_DEFINITIONS, API_SERVICES].contains(key) {
            self.api_changed.notify_one();
        }
    }

    /// Starts watches for kinds that are not watched yet. Returns whether it started any.
    fn start_monitors(
        self: &Arc<Self>,
        resources: &[ApiResource],
        shared_kinds: &[ResourceKey],
        cancel: &CancellationToken,
    ) -> bool {
        let mut has_started = false;
        for kind in
            resources.iter().map(|resource| resource.key).filter(|key| !shared_kinds.contains(key))
        {
            // Watch each kind only once, even if it is served in several versions.
            if self.kinds.lock().contains_key(&(kind.group.to_owned(), kind.kind.to_owned())) {
                continue;
            }
            self.register_kind(kind);
            let (sender, synced) = watch::channel(false);
            let sink = GraphSink::new(Arc::downgrade(self), kind, sender);
            let token = cancel.child_token();
            list_watch::start(
                self.context.client().clone(),
                kind,
                ReflectorOptions::default(),
                sink,
                token.clone(),
            );
            self.monitors.lock().insert(kind, Monitor { synced, token });
            has_started = true;
        }
        has_started
    }

    /// Waits, with a timeout, for all kinds to sync, including custom resources. Otherwise an
    /// owner's orphan finalizer could be removed before all its dependents are known, and the
    /// missed dependents would be deleted.
    async fn synced(&self) {
        if tokio::time::timeout(SYNC_TIMEOUT, self.discovered.notified()).await.is_err() {
            tracing::warn!(
                "starting garbage collection although discovery of custom resources has not \
                 succeeded"
            );
        }
        let lists: Vec<_> =
            self.monitors.lock().values().map(|monitor| monitor.synced.clone()).collect();
        // The wait for a monitor also ends if it is stopped.
        let all_synced = futures::future::join_all(
            lists.into_iter().map(async |mut synced| drop(synced.wait_for(|synced| *synced).await)),
        );
        if tokio::time::timeout(SYNC_TIMEOUT, all_synced).await.is_err() {
            tracing::warn!("starting garbage collection although some resources have not synced");
        }
    }

    /// Polls discovery, starting and stopping watches as kinds are added and removed.
    async fn discover(self: &Arc<Self>, cancel: &CancellationToken) {
        let mut previous: Vec<ResourceKey> = Vec::new();
        loop {
            match discovery::discover_dynamic(self.context.client()).await {
                Ok(dynamic) => {
                    let collected: Vec<_> = dynamic
                        .resources
                        .iter()
                        .filter(|resource| is_collected(resource))
                        .cloned()
                        .collect();
                    let mut current: Vec<_> =
                        collected.iter().map(|resource| resource.key).collect();
                    for key in previous
                        .into_iter()
                        .filter(|key| !current.contains(key))
                        .collect::<Vec<_>>()
                    {
                        // Keep watching a kind whose discovery failed: its objects still exist
                        // while the aggregated API server is unavailable.
                        if dynamic.has_failed_for(&key) {
                            current.push(key);
                        } else {
                            self.stop_monitor(key);
                        }
                    }
                    previous = current;
                    // This must follow `stop_monitor`, because a removed kind may be served in
                    // another version.
                    if self.start_monitors(&collected, &[], cancel) {
                        // Dependents whose owners are of a new kind were skipped while that kind
                        // was unknown.
                        self.requeue_all();
                    }
                    self.discovered.notify_one();
                }
                Err(error) => tracing::debug!(%error, "API discovery failed"),
            }
            let _ = tokio::time::timeout(DISCOVERY_INTERVAL, self.api_changed.notified()).await;
            // A CRD changes several times before it is served.
            tokio::time::sleep(DISCOVERY_DEBOUNCE).await;
        }
    }

    fn stop_monitor(&self, key: ResourceKey) {
        if let Some(monitor) = self.monitors.lock().remove(&key) {
            monitor.token.cancel();
        }
        // The kind may already be watched in another version.
        self.kinds.lock().retain(|_, registered| *registered != key);
        self.graph.lock().retain_kind(&key, &HashSet::new());
    }

    async fn resync(&self) {
        loop {
            tokio::time::sleep(RESYNC_PERIOD).await;
            self.requeue_all();
        }
    }

    fn requeue_all(&self) {
        let candidates = self.graph.lock().candidates();
        candidates.into_iter().for_each(|uid| self.queue.add(ObjectKey::new("", uid)));
    }

    fn node(&self, uid: &str) -> Option<Node> {
        self.graph.lock().get(uid).cloned()
    }

    async fn reconcile(&self, uid: &str) -> ReconcileResult {
        let Some(node) = self.node(uid) else { return Ok(None) };
        let mut owners = Vec::new();
        if !node.meta.is_terminating() {
            for owner in &node.meta.owner_references {
                owners.push(self.owner_state(owner, &node).await?);
            }
        }
        let action = self.graph.lock().decide(uid, &owners);
        match action {
            Action::Keep => Ok(()),
            Action::EnqueueDependents(uids) => {
                uids.into_iter().for_each(|uid| self.queue.add(ObjectKey::new("", uid)));
                Ok(())
            }
            Action::RemoveForegroundFinalizer => {
                self.remove_finalizer(&node, FOREGROUND_FINALIZER).await
            }
            Action::RemoveOwnerReferences(uids) => self.remove_owner_references(&node, &uids).await,
            Action::Delete { foreground, unblock } => {
                if unblock {
                    return self.unblock(&node).await.map(|()| None);
                }
                self.delete(&node, foreground).await
            }
            Action::Orphan(uids) => {
                let dependents = uids.iter().filter_map(|uid| self.node(uid));
                let patches: Vec<_> = dependents
                    .map(async |dependent| {
                        self.remove_owner_references(&dependent, &[uid.to_owned()]).await
                    })
                    .collect();
                futures::future::join_all(patches)
                    .await
                    .into_iter()
                    .collect::<Result<(), Error>>()?;
                self.remove_finalizer(&node, ORPHAN_FINALIZER).await
            }
        }?;
        Ok(None)
    }

    /// Returns an owner's state, querying the API server if the owner is not in the graph.
    async fn owner_state(
        &self,
        owner: &OwnerReference,
        dependent: &Node,
    ) -> Result<OwnerState, Error> {
        let state = self.graph.lock().owner(owner, &dependent.meta);
        if matches!(state, OwnerState::Present | OwnerState::Waiting) {
            return Ok(state);
        }
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let kind = self.kinds.lock().get(&(group.to_owned(), owner.kind.clone())).copied();
        // The owner's kind is not served, but may be served again later. Keep the dependent unless
        // the owner's deletion was observed.
        let Some(kind) = kind else { return Ok(state) };
        if kind.namespaced && dependent.meta.namespace.is_empty() {
            let message = format!(
                "ownerRef [{}/{}, namespace: , name: {}, uid: {}] does not exist in namespace \"\"",
                owner.api_version, owner.kind, owner.name, owner.uid
            );
            let object = reference(&dependent.meta, *dependent.key);
            self.context.recorder.for_component("garbage-collector-controller").event(
                &object,
                EventType::Warning,
                "OwnerRefInvalidNamespace",
                message,
            );
            return Ok(OwnerState::Unknown);
        }
        let namespace = if kind.namespaced { dependent.meta.namespace.as_str() } else { "" };
        match self.context.client().get::<PartialObjectMetadata>(kind, namespace, &owner.name).await
        {
            Ok(live) if live.metadata.uid == owner.uid => Ok(OwnerState::Present),
            Ok(_) => Ok(OwnerState::Absent),
            Err(error) if error.is_not_found() => Ok(OwnerState::Absent),
            Err(error) => Err(error),
        }
    }

    async fn delete(&self, node: &Node, foreground: bool) -> Result<(), Error> {
        let policy = match node {
            _ if foreground || node.meta.has_finalizer(FOREGROUND_FINALIZER) => {
                PropagationPolicy::Foreground
            }
            _ if node.meta.has_finalizer(ORPHAN_FINALIZER) => PropagationPolicy::Orphan,
            _ => PropagationPolicy::Background,
        };
        // Use preconditions, because its owners may have changed since the decision.
        let preconditions = delete_options_for_version(&node.meta.uid, &node.meta.resource_version);
        let options = DeleteOptions { propagation_policy: Some(policy), ..preconditions };
        ignore_not_found(
            self.context
                .client()
                .delete(*node.key, &node.meta.namespace, &node.meta.name, &options)
                .await,
        )
    }

    async fn patch(&self, node: &Node, mut metadata: Value) -> Result<(), Error> {
        let meta = &node.meta;
        metadata["uid"] = json!(meta.uid);
        metadata["resourceVersion"] = json!(meta.resource_version);
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        ignore_not_found(
            self.context
                .client()
                .patch::<()>(*node.key, &meta.namespace, &meta.name, None, patch)
                .await,
        )
    }

    async fn remove_finalizer(&self, node: &Node, finalizer: &str) -> Result<(), Error> {
        let remaining: Vec<_> =
            node.meta.finalizers.iter().filter(|name| *name != finalizer).collect();
        self.patch(node, json!({ "finalizers": remaining })).await
    }

    async fn remove_owner_references(&self, node: &Node, uids: &[String]) -> Result<(), Error> {
        let remaining: Vec<_> =
            node.meta.owner_references.iter().filter(|owner| !uids.contains(&owner.uid)).collect();
        self.patch(node, json!({ "ownerReferences": remaining })).await
    }

    /// Breaks a cycle by clearing `blockOwnerDeletion`. The update enqueues the object again.
    async fn unblock(&self, node: &Node) -> Result<(), Error> {
        let mut owners = node.meta.owner_references.clone();
        owners.iter_mut().for_each(|owner| owner.block_owner_deletion = Some(false));
        if owners == node.meta.owner_references {
            return self.delete(node, true).await;
        }
        self.patch(node, json!({ "ownerReferences": owners })).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn unlistable_kind_does_not_block_collection() {
        let owner = |name: &str| {
            json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "name": name,
                "uid": name,
            })
        };
        let owned = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": "owned",
                "namespace": "n",
                "ownerReferences": [owner("there"), owner("gone")],
            },
        });
        let present = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "there", "namespace": "n", "uid": "there"},
        });
        let failure = json!({
            "kind": "Status",
            "code": 500,
            "reason": "InternalError",
            "message": "cannot be decrypted",
        });
        let has_one_owner = |object: &Value| {
            object["metadata"]["ownerReferences"].as_array().is_some_and(|owners| owners.len() == 1)
        };
        let responses = [("/api/v1/secrets", failure)];
        testing::run_until_object_matches(
            &[start],
            [owned, present],
            responses,
            ("v1/configmaps", "n/owned"),
            has_one_owner,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn orphaning_waits_for_custom_resources_to_sync() {
        let metadata = json!({
            "name": "owner",
            "namespace": "n",
            "finalizers": [ORPHAN_FINALIZER],
            "deletionTimestamp": "2026-01-01T00:00:00Z",
        });
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        let widgets = json!({
            "name": "widgets",
            "kind": "Widget",
            "namespaced": true,
            "verbs": ["delete", "list", "watch"],
        });
        let responses = [
            (
                "/apis",
                json!({"groups": [{"name": "example.com", "preferredVersion": {"version": "v1"}}]}),
            ),
            ("/apis/example.com/v1", json!({"resources": [widgets]})),
            (
                "/apis/example.com/v1/widgets",
                json!({"kind": "Status", "code": 500, "reason": "InternalError", "message": "no"}),
            ),
        ];
        let path = "/api/v1/namespaces/n/configmaps/owner";
        for (time, is_released) in [(SYNC_TIMEOUT / 2, false), (SYNC_TIMEOUT * 2, true)] {
            let requests =
                testing::count_requests(&[start], [owner.clone()], responses.clone(), time, path)
                    .await;
            assert_eq!(requests > 0, is_released, "within {time:?}");
        }
    }
}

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
    graph::{FOREGROUND, Graph, Node, ORPHAN, Owner, Verdict},
    sink::GraphSink,
};
use crate::{
    conditional_write::only_version,
    context::BaseContext,
    discovery::{self, Served},
    model::{Bare, OwnerReference},
    pod_control::reference,
    run::{self, Queue, Reconciled, ignore_not_found},
    shared_informer::AnyInformer,
};

/// Interval of discovery for custom and aggregated resources.
const DISCOVERY: Duration = Duration::from_secs(30);
/// Debounce delay between a CRD or APIService change and discovery.
const SETTLE: Duration = Duration::from_millis(500);
/// Timeout for discovery and for the initial lists. After it, collection starts with the kinds that
/// have synced.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Resync period.
const SWEEP: Duration = Duration::from_secs(60);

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

fn is_collected(served: &Served) -> bool {
    let key = served.key;
    // Events are neither owners nor dependents. Reviews are not stored at all.
    let is_event = matches!((key.group, key.plural), ("" | "events.k8s.io", "events"));
    served.can("delete") && served.can("list") && served.can("watch") && !is_event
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
    let own: Vec<_> = context.informers.all().into_iter().filter(|kind| kind.is_whole()).collect();
    let known: Vec<_> = own.iter().map(|kind| kind.key()).collect();
    own.into_iter().for_each(|kind| collector.listen(kind));
    Box::pin(async move {
        let built_in: Vec<_> = discovery::built_in().into_iter().filter(is_collected).collect();
        collector.start_monitors(&built_in, &known, &cancel);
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
            () = collector.sweep() => {}
            () = cancel.cancelled() => {}
        }
    })
}

impl Collector {
    fn listen(self: &Arc<Self>, kind: &dyn AnyInformer) {
        let collector = Arc::downgrade(self);
        let key = Arc::new(kind.key());
        self.note_kind(*key);
        kind.on_meta(Box::new(move |old, new| {
            let Some(collector) = collector.upgrade() else { return };
            // The object may have been recreated with the same name.
            let gone = old.filter(|old| new.is_none_or(|new| new.uid != old.uid));
            gone.into_iter().for_each(|gone| collector.context.deletions.notify(&key, gone));
            collector.apply_change(&key, |graph| {
                let mut touched = gone.map(|old| graph.remove(&old.uid)).unwrap_or_default();
                touched.extend(new.into_iter().flat_map(|new| graph.put(&key, new)));
                touched
            });
        }));
    }

    fn note_kind(&self, key: ResourceKey) {
        self.kinds.lock().insert((key.group.to_owned(), key.kind.to_owned()), key);
    }

    /// Applies a change to the graph and enqueues the affected objects.
    fn apply_change(&self, key: &ResourceKey, change: impl FnOnce(&mut Graph) -> Vec<String>) {
        let touched = change(&mut self.graph.lock());
        touched.into_iter().for_each(|uid| self.queue.add(ObjectKey::new("", uid)));
        if [CUSTOM_RESOURCE_DEFINITIONS, API_SERVICES].contains(key) {
            self.api_changed.notify_one();
        }
    }

    /// Starts watches for kinds that are not watched yet. Returns whether it started any.
    fn start_monitors(
        self: &Arc<Self>,
        served: &[Served],
        known: &[ResourceKey],
        cancel: &CancellationToken,
    ) -> bool {
        let mut any = false;
        for kind in served.iter().map(|served| served.key).filter(|key| !known.contains(key)) {
            // Watch each kind only once, even if it is served in several versions.
            if self.kinds.lock().contains_key(&(kind.group.to_owned(), kind.kind.to_owned())) {
                continue;
            }
            self.note_kind(kind);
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
            any = true;
        }
        any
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
        let all = futures::future::join_all(
            lists.into_iter().map(async |mut synced| drop(synced.wait_for(|synced| *synced).await)),
        );
        if tokio::time::timeout(SYNC_TIMEOUT, all).await.is_err() {
            tracing::warn!("starting garbage collection although some resources have not synced");
        }
    }

    /// Polls discovery, starting and stopping watches as kinds are added and removed.
    async fn discover(self: &Arc<Self>, cancel: &CancellationToken) {
        let mut before: Vec<ResourceKey> = Vec::new();
        loop {
            match discovery::added(self.context.client()).await {
                Ok(added) => {
                    let found: Vec<_> = added
                        .served
                        .iter()
                        .filter(|served| is_collected(served))
                        .cloned()
                        .collect();
                    let mut now: Vec<_> = found.iter().map(|served| served.key).collect();
                    for key in
                        before.into_iter().filter(|key| !now.contains(key)).collect::<Vec<_>>()
                    {
                        // Keep watching a kind whose discovery failed: its objects still exist
                        // while the aggregated API server is unavailable.
                        if added.may_have(&key) { now.push(key) } else { self.forget(key) }
                    }
                    before = now;
                    // This must follow `forget`, because a removed kind may be served in another
                    // version.
                    if self.start_monitors(&found, &[], cancel) {
                        // Dependents whose owners are of a new kind were skipped while that kind
                        // was unknown.
                        self.requeue_all();
                    }
                    self.discovered.notify_one();
                }
                Err(error) => tracing::debug!(%error, "API discovery failed"),
            }
            let _ = tokio::time::timeout(DISCOVERY, self.api_changed.notified()).await;
            // A CRD changes several times before it is served.
            tokio::time::sleep(SETTLE).await;
        }
    }

    fn forget(&self, key: ResourceKey) {
        if let Some(monitor) = self.monitors.lock().remove(&key) {
            monitor.token.cancel();
        }
        // The kind may already be watched in another version.
        self.kinds.lock().retain(|_, known| *known != key);
        self.graph.lock().keep_only(&key, &HashSet::new());
    }

    async fn sweep(&self) {
        loop {
            tokio::time::sleep(SWEEP).await;
            self.requeue_all();
        }
    }

    fn requeue_all(&self) {
        let concerned = self.graph.lock().candidates();
        concerned.into_iter().for_each(|uid| self.queue.add(ObjectKey::new("", uid)));
    }

    fn node(&self, uid: &str) -> Option<Node> {
        self.graph.lock().get(uid).cloned()
    }

    async fn reconcile(&self, uid: &str) -> Reconciled {
        let Some(node) = self.node(uid) else { return Ok(None) };
        let mut owners = Vec::new();
        if !node.meta.is_deleted() {
            for owner in &node.meta.owner_references {
                owners.push(self.state_of(owner, &node).await?);
            }
        }
        let verdict = self.graph.lock().decide(uid, &owners);
        match verdict {
            Verdict::Keep => Ok(()),
            Verdict::EnqueueDependents(uids) => {
                uids.into_iter().for_each(|uid| self.queue.add(ObjectKey::new("", uid)));
                Ok(())
            }
            Verdict::Finish => self.release(&node, FOREGROUND).await,
            Verdict::Forget(uids) => self.forget_owners(&node, &uids).await,
            Verdict::Delete { foreground, unblock } => {
                if unblock {
                    return self.unblock(&node).await.map(|()| None);
                }
                self.delete(&node, foreground).await
            }
            Verdict::Orphan(uids) => {
                let dependents = uids.iter().filter_map(|uid| self.node(uid));
                let works: Vec<_> = dependents
                    .map(async |dependent| self.forget_owners(&dependent, &[uid.to_owned()]).await)
                    .collect();
                futures::future::join_all(works)
                    .await
                    .into_iter()
                    .collect::<Result<(), Error>>()?;
                self.release(&node, ORPHAN).await
            }
        }?;
        Ok(None)
    }

    /// Returns an owner's state, querying the API server if the owner is not in the graph.
    async fn state_of(&self, owner: &OwnerReference, dependent: &Node) -> Result<Owner, Error> {
        let known = self.graph.lock().owner(owner, &dependent.meta);
        if matches!(known, Owner::Solid | Owner::Waiting) {
            return Ok(known);
        }
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let kind = self.kinds.lock().get(&(group.to_owned(), owner.kind.clone())).copied();
        // The owner's kind is not served, but may be served again later. Keep the dependent unless
        // the owner's deletion was observed.
        let Some(kind) = kind else { return Ok(known) };
        if kind.namespaced && dependent.meta.namespace.is_empty() {
            let words = format!(
                "ownerRef [{}/{}, namespace: , name: {}, uid: {}] does not exist in namespace \"\"",
                owner.api_version, owner.kind, owner.name, owner.uid
            );
            let object = reference(&dependent.meta, *dependent.key);
            self.context.recorder.by("garbage-collector-controller").event(
                &object,
                EventType::Warning,
                "OwnerRefInvalidNamespace",
                words,
            );
            return Ok(Owner::Unknown);
        }
        let namespace = if kind.namespaced { dependent.meta.namespace.as_str() } else { "" };
        match self.context.client().get::<Bare>(kind, namespace, &owner.name).await {
            Ok(found) if found.metadata.uid == owner.uid => Ok(Owner::Solid),
            Ok(_) => Ok(Owner::Gone),
            Err(error) if error.is_not_found() => Ok(Owner::Gone),
            Err(error) => Err(error),
        }
    }

    async fn delete(&self, node: &Node, foreground: bool) -> Result<(), Error> {
        let how = match node {
            _ if foreground || node.meta.has_finalizer(FOREGROUND) => PropagationPolicy::Foreground,
            _ if node.meta.has_finalizer(ORPHAN) => PropagationPolicy::Orphan,
            _ => PropagationPolicy::Background,
        };
        // Use preconditions, because its owners may have changed since the decision.
        let judged = only_version(&node.meta.uid, &node.meta.resource_version);
        let options = DeleteOptions { propagation_policy: Some(how), ..judged };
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

    async fn release(&self, node: &Node, finalizer: &str) -> Result<(), Error> {
        let kept: Vec<_> = node.meta.finalizers.iter().filter(|name| *name != finalizer).collect();
        self.patch(node, json!({ "finalizers": kept })).await
    }

    async fn forget_owners(&self, node: &Node, uids: &[String]) -> Result<(), Error> {
        let kept: Vec<_> =
            node.meta.owner_references.iter().filter(|owner| !uids.contains(&owner.uid)).collect();
        self.patch(node, json!({ "ownerReferences": kept })).await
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
        let there = json!({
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
        let is_reported = |object: &Value| {
            object["metadata"]["ownerReferences"].as_array().is_some_and(|owners| owners.len() == 1)
        };
        let documents = [("/api/v1/secrets", failure)];
        testing::work_until_changed(
            &[start],
            [owned, there],
            documents,
            ("v1/configmaps", "n/owned"),
            is_reported,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn orphaning_waits_for_custom_resources_to_sync() {
        let metadata = json!({
            "name": "owner",
            "namespace": "n",
            "finalizers": [ORPHAN],
            "deletionTimestamp": "2026-01-01T00:00:00Z",
        });
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        let widgets = json!({
            "name": "widgets",
            "kind": "Widget",
            "namespaced": true,
            "verbs": ["delete", "list", "watch"],
        });
        let documents = [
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
        for (time, is_let_go) in [(SYNC_TIMEOUT / 2, false), (SYNC_TIMEOUT * 2, true)] {
            let requests =
                testing::requests_within(&[start], [owner.clone()], documents.clone(), time, path)
                    .await;
            assert_eq!(requests > 0, is_let_go, "within {time:?}");
        }
    }
}

//! Keeps a node's view up to date from the watch cache. It subscribes only to the objects that the
//! node's scope depends on.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, select_all},
};
use kontiki_api::{
    registry,
    resources::{NAMESPACES, NETWORK_POLICIES, PODS, ResourceKey},
    status::Status,
};

use super::{
    scope::{Objects, Scope},
    view::View,
};
use crate::{
    cache::{ResourceCache, Subscription, WatchScope, WindowError},
    limits::{WATCH_BATCH_SIZE, watch_batch_delay},
    response::Outbox,
    storage::{Storage, keys},
};

/// The caches that views derive from.
pub struct Sources {
    storage: Storage,
    pods: Arc<ResourceCache>,
    policies: Arc<ResourceCache>,
    namespaces: Arc<ResourceCache>,
}

impl Sources {
    pub fn new(storage: &Storage) -> Option<Self> {
        let cache = |key: ResourceKey| storage.caches.get(registry::find_by_key(&key)?);
        Some(Self {
            storage: storage.clone(),
            pods: cache(PODS)?,
            policies: cache(NETWORK_POLICIES)?,
            namespaces: cache(NAMESPACES)?,
        })
    }

    /// Fails if a pod is unreadable: its node would treat it as deleted and stop isolating it.
    pub fn snapshot(&self) -> Result<Objects, Status> {
        let objects = Objects {
            pod_resource: self.pods.resource,
            policy_resource: self.policies.resource,
            pods: self.pods.snapshot(),
            policies: self.policies.snapshot(),
            namespaces: self.namespaces.snapshot(),
        };
        self.storage.check_readable(self.pods.resource, &self.pods.prefix)?;
        Ok(objects)
    }

    fn subscribe(
        &self,
        scope: &Scope,
        revision: i64,
    ) -> Result<Vec<(Kind, Subscription)>, WindowError> {
        let mut subscriptions = Vec::new();
        for watch_scope in scope.pod_watch_scopes(self.pods.resource) {
            subscriptions.push((Kind::Pod, self.pods.subscribe(watch_scope, revision)?));
        }
        for namespace in &scope.local_namespaces {
            let watch_scope =
                WatchScope::Namespace(keys::collection(self.policies.resource, namespace));
            subscriptions.push((Kind::Policy, self.policies.subscribe(watch_scope, revision)?));
        }
        if !scope.namespace_selectors.is_empty() {
            subscriptions.push((
                Kind::Namespace,
                self.namespaces.subscribe(WatchScope::Everything, revision)?,
            ));
        }
        Ok(subscriptions)
    }
}

#[derive(PartialEq)]
enum Kind {
    Pod,
    Policy,
    Namespace,
}

#[derive(Default)]
struct Changes {
    /// Store keys.
    pods: BTreeSet<Arc<str>>,
    affects_scope: bool,
}

pub struct Watch {
    sources: Sources,
    node: String,
    view: View,
    scope: Scope,
    /// Empty only before the first sync.
    subscriptions: Vec<(Kind, Subscription)>,
}

impl Watch {
    /// `view` is what the client has.
    pub fn new(sources: Sources, node: &str, view: View) -> Self {
        Self {
            sources,
            node: node.to_owned(),
            view,
            scope: Scope::default(),
            subscriptions: Vec::new(),
        }
    }

    /// Sends events until the caches cannot be read. The client then resumes or lists again.
    pub async fn run(mut self, outbox: Outbox) {
        while let Some(events) = self.sync() {
            if !events.is_empty() {
                outbox.send(events).await;
            }
            let delay = watch_batch_delay(self.watcher_count());
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            select_all(self.notifications()).await;
        }
    }

    fn notifications(&self) -> Vec<BoxFuture<'_, ()>> {
        self.subscriptions
            .iter()
            .map(|(_, subscription)| subscription.wait_for_events().boxed())
            .collect()
    }

    fn watcher_count(&self) -> usize {
        let pod_subscriptions = self.subscriptions.iter().filter(|(kind, _)| *kind == Kind::Pod);
        pod_subscriptions
            .map(|(_, subscription)| subscription.watcher_count())
            .max()
            .unwrap_or_default()
    }

    /// Brings the view up to date and returns the encoded events.
    fn sync(&mut self) -> Option<Bytes> {
        // The order matters: the snapshot must contain the events taken, and all events up to
        // `revision`.
        let changes = self.take_changes();
        let revision = self.sources.storage.caches.current_revision();
        let objects = self.sources.snapshot().ok()?;
        let mut needs_full_sync = changes.is_err() || self.subscriptions.is_empty();
        let Changes { mut pods, affects_scope } = changes.unwrap_or_default();
        if needs_full_sync || affects_scope {
            let scope = Scope::for_node(&self.node, &objects);
            needs_full_sync |= scope != self.scope;
            self.scope = scope;
        }
        if needs_full_sync {
            self.subscriptions = self.sources.subscribe(&self.scope, revision).ok()?;
            pods = self.scope.keys(&objects);
            pods.extend(self.view.keys());
        }
        Some(self.view.update(pods, &self.scope, &objects))
    }

    fn take_changes(&self) -> Result<Changes, WindowError> {
        let mut changes = Changes::default();
        for (kind, subscription) in &self.subscriptions {
            loop {
                let events = subscription.take(WATCH_BATCH_SIZE)?;
                if events.is_empty() {
                    break;
                }
                for event in events {
                    changes.affects_scope |= match kind {
                        Kind::Pod => {
                            self.scope.depends_on_pod(self.sources.pods.resource, &event.change)
                        }
                        Kind::Policy => true,
                        Kind::Namespace => self.scope.depends_on_namespace(&event.change),
                    };
                    if *kind == Kind::Pod {
                        let (new, old) = event.change.states();
                        changes.pods.extend(new.or(old).map(|pod| Arc::clone(&pod.key)));
                    }
                }
            }
        }
        Ok(changes)
    }
}

//! Indexes watchers by the objects that they watch, so that a write touches only the watchers it
//! concerns.
//!
//! In: each watcher's scope, and every event of one resource. Out: the event's position in the
//! window, pushed to the queue of each interested watcher. A queue holds positions, never objects,
//! and its length is limited to the window's capacity.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use kontiki_api::{
    registry::Resource,
    selector::{FieldSelector, LabelSelector},
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::{labels, object::CachedObject, resource::Change};
use crate::storage::keys;

/// Sentinel position that lies outside every window.
const INVALID_POSITION: u64 = u64::MAX;

/// The scope of a watch or list: a superset of the objects that its selectors match.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WatchScope {
    Everything,
    /// The objects of one namespace, identified by their key prefix.
    Namespace(String),
    /// The object with this key.
    Object(String),
    /// Objects whose selectable field at this index has this value, such as the pods of a node.
    Field(usize, String),
    /// Objects with a given label. Holds the fingerprint of the namespace (empty for all), label
    /// key and label value.
    Label(u64),
    /// All Nodes, but only the changes of their `routing` view.
    Routing,
}

impl WatchScope {
    /// Returns the narrowest indexed scope that contains every object the request selects.
    #[must_use]
    pub fn for_request(
        resource: &Resource,
        namespace: &str,
        selector: &LabelSelector,
        fields: &FieldSelector,
    ) -> Self {
        let is_all_namespaces = namespace.is_empty();
        if let Some(id) = fields
            .required("metadata.name")
            .filter(|_| !is_all_namespaces || !resource.key.namespaced)
        {
            return Self::Object(keys::object(resource, namespace, id));
        }
        let selectable = resource.stored().strategy.selectable_fields().iter().enumerate();
        let field =
            selectable.filter_map(|(index, path)| Some((index, fields.required(path)?))).next();
        match (field, labels::in_requirements(selector).find(|(_, values)| values.len() == 1)) {
            (Some((index, value)), _) => Self::Field(index, value.to_owned()),
            (None, Some((label, values))) => Self::Label(labels::fingerprint(&[
                if resource.key.namespaced { namespace } else { "" },
                label,
                &values[0],
            ])),
            (None, None) if is_all_namespaces => Self::Everything,
            (None, None) => Self::Namespace(keys::collection(resource, namespace)),
        }
    }

    /// Whether the object is in scope before or after the change.
    pub(super) fn matches(&self, change: &Change) -> bool {
        let (new, old) = change.states();
        let Some(object) = new.or(old) else { return false };
        match self {
            Self::Everything => true,
            Self::Routing => change.affects_routing(),
            Self::Namespace(prefix) => object.key.starts_with(prefix.as_str()),
            Self::Object(key) => *object.key == **key,
            Self::Field(index, value) => [new, old]
                .into_iter()
                .flatten()
                .any(|state| state.fields.get(*index) == Some(value.as_str())),
            Self::Label(fingerprint) => fingerprints(change).contains(fingerprint),
        }
    }
}

/// The window positions of one watcher's pending events.
#[derive(Debug, Default)]
pub(super) struct Queue {
    positions: Mutex<VecDeque<u64>>,
    not_empty: Notify,
}

impl Queue {
    pub(super) fn push(&self, position: u64, limit: usize) {
        let mut positions = self.positions.lock();
        // The evicted position has left the window. Invalidate the next one so that the watcher
        // gets `TooOld`.
        if positions.len() >= limit {
            positions.pop_front();
            if let Some(oldest) = positions.front_mut() {
                *oldest = 0;
            }
        }
        positions.push_back(position);
        drop(positions);
        self.not_empty.notify_one();
    }

    /// Discards the pending positions, so that the watcher's next read fails with `TooOld`.
    fn invalidate(&self) {
        let mut positions = self.positions.lock();
        positions.clear();
        positions.push_back(INVALID_POSITION);
        drop(positions);
        self.not_empty.notify_one();
    }

    pub(super) fn take(&self, limit: usize) -> Vec<u64> {
        let mut positions = self.positions.lock();
        let count = positions.len().min(limit);
        positions.drain(..count).collect()
    }

    /// Pops the next position if `select` maps it to `Some`.
    pub(super) fn take_if<T>(&self, select: impl FnOnce(u64) -> Option<T>) -> Option<T> {
        let mut positions = self.positions.lock();
        let selected = select(*positions.front()?)?;
        positions.pop_front();
        Some(selected)
    }

    pub(super) async fn wait_for_events(&self) {
        self.not_empty.notified().await;
    }
}

type Queues = HashMap<u64, Arc<Queue>>;

/// The watchers of one resource, indexed by scope.
#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    watchers: RwLock<HashMap<WatchScope, Queues>>,
    /// Watcher count per selectable field, so that dispatch skips unwatched fields.
    field_watcher_counts: RwLock<HashMap<usize, usize>>,
    /// Number of label watchers. Dispatch skips label matching if there are none.
    label_watcher_count: AtomicUsize,
    next_id: AtomicU64,
    notification_count: AtomicU64,
}

impl WatcherIndex {
    /// Adds a watcher and returns its ID for [`WatcherIndex::remove`].
    pub(super) fn add(&self, scope: &WatchScope, queue: &Arc<Queue>) -> u64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        if let WatchScope::Field(index, _) = scope {
            *self.field_watcher_counts.write().entry(*index).or_default() += 1;
        }
        self.label_watcher_count
            .fetch_add(matches!(scope, WatchScope::Label(_)).into(), Ordering::Relaxed);
        self.watchers.write().entry(scope.clone()).or_default().insert(id, Arc::clone(queue));
        id
    }

    pub(super) fn remove(&self, scope: &WatchScope, id: u64) {
        let mut watchers = self.watchers.write();
        if let Some(queues) = watchers.get_mut(scope) {
            queues.remove(&id);
            if queues.is_empty() {
                watchers.remove(scope);
            }
        }
        drop(watchers);
        self.label_watcher_count
            .fetch_sub(matches!(scope, WatchScope::Label(_)).into(), Ordering::Relaxed);
        if let WatchScope::Field(index, _) = scope {
            let mut fields = self.field_watcher_counts.write();
            if let Some(count) = fields.get_mut(index) {
                *count -= 1;
                if *count == 0 {
                    fields.remove(index);
                }
            }
        }
    }

    /// Number of watchers with exactly this scope.
    pub(super) fn watcher_count(&self, scope: &WatchScope) -> usize {
        self.watchers.read().get(scope).map_or(0, HashMap::len)
    }

    /// Queues an event's position for each interested watcher.
    pub(super) fn notify(&self, change: &Change, position: u64, limit: usize) {
        let (new, old) = change.states();
        let Some(object) = new.or(old) else { return };
        let watchers = self.watchers.read();
        if watchers.is_empty() {
            return;
        }
        let notify_watchers = |scope: &WatchScope| {
            for queue in watchers.get(scope).into_iter().flat_map(HashMap::values) {
                self.notification_count.fetch_add(1, Ordering::Relaxed);
                queue.push(position, limit);
            }
        };
        notify_watchers(&WatchScope::Everything);
        if watchers.contains_key(&WatchScope::Routing) && change.affects_routing() {
            notify_watchers(&WatchScope::Routing);
        }
        notify_watchers(&WatchScope::Namespace(namespace_prefix(object).to_owned()));
        notify_watchers(&WatchScope::Object(object.key.to_string()));
        if self.label_watcher_count.load(Ordering::Relaxed) > 0 {
            fingerprints(change)
                .into_iter()
                .for_each(|fingerprint| notify_watchers(&WatchScope::Label(fingerprint)));
        }
        for index in self.field_watcher_counts.read().keys() {
            let value = |state: Option<&Arc<CachedObject>>| {
                state.and_then(|state| state.fields.get(*index)).map(|value| value.to_string())
            };
            let new_value = value(new);
            let old_value = value(old);
            if old_value != new_value
                && let Some(old_value) = old_value
            {
                notify_watchers(&WatchScope::Field(*index, old_value));
            }
            if let Some(new_value) = new_value {
                notify_watchers(&WatchScope::Field(*index, new_value));
            }
        }
    }

    /// Invalidates the position of every watcher.
    pub(super) fn invalidate_all(&self) {
        for queue in self.watchers.read().values().flat_map(HashMap::values) {
            queue.invalidate();
        }
    }

    /// Total number of events queued for watchers.
    pub(super) fn notification_count(&self) -> u64 {
        self.notification_count.load(Ordering::Relaxed)
    }
}

/// The distinct [`WatchScope::Label`] fingerprints that match a change.
fn fingerprints(change: &Change) -> Vec<u64> {
    let (new, old) = change.states();
    let old = old.filter(|old| new.is_none_or(|new| new.header.labels != old.header.labels));
    let mut result = Vec::new();
    for state in new.into_iter().chain(old) {
        for (label, value) in state.header.labels.iter() {
            result.extend(
                [state.namespace(), ""]
                    .map(|namespace| labels::fingerprint(&[namespace, label, value])),
            );
        }
    }
    result.sort_unstable();
    result.dedup();
    result
}

/// The object's key up to its name.
fn namespace_prefix(object: &CachedObject) -> &str {
    object.key.rfind('/').map_or("", |slash| &object.key[..=slash])
}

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
const LOST: u64 = u64::MAX;

/// The scope of a watch or list: a superset of the objects that its selectors match.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Interest {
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

impl Interest {
    /// Returns the narrowest indexed scope that contains every object the request selects.
    #[must_use]
    pub fn of(
        resource: &Resource,
        namespace: &str,
        selector: &LabelSelector,
        fields: &FieldSelector,
    ) -> Self {
        let whole = namespace.is_empty();
        if let Some(name) =
            fields.required("metadata.name").filter(|_| !whole || !resource.key.namespaced)
        {
            return Self::Object(keys::object(resource, namespace, name));
        }
        let selectable = resource.stored().strategy.selectable_fields().iter().enumerate();
        let field =
            selectable.filter_map(|(index, path)| Some((index, fields.required(path)?))).next();
        match (field, labels::named(selector).find(|(_, values)| values.len() == 1)) {
            (Some((index, value)), _) => Self::Field(index, value.to_owned()),
            (None, Some((label, values))) => Self::Label(labels::fingerprint(&[
                if resource.key.namespaced { namespace } else { "" },
                label,
                &values[0],
            ])),
            (None, None) if whole => Self::Everything,
            (None, None) => Self::Namespace(keys::collection(resource, namespace)),
        }
    }

    /// Whether the object is in scope before or after the change.
    pub(super) fn wants(&self, change: &Change) -> bool {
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
            Self::Label(wanted) => fingerprints(change).contains(wanted),
        }
    }
}

/// The window positions of one watcher's pending events.
#[derive(Debug, Default)]
pub(super) struct Queue {
    positions: Mutex<VecDeque<u64>>,
    filled: Notify,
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
        self.filled.notify_one();
    }

    /// Discards the pending positions, so that the watcher's next read fails with `TooOld`.
    fn invalidate(&self) {
        let mut positions = self.positions.lock();
        positions.clear();
        positions.push_back(LOST);
        drop(positions);
        self.filled.notify_one();
    }

    pub(super) fn take(&self, limit: usize) -> Vec<u64> {
        let mut positions = self.positions.lock();
        let count = positions.len().min(limit);
        positions.drain(..count).collect()
    }

    /// Pops the next position if `wanted` maps it to `Some`.
    pub(super) fn take_if<T>(&self, wanted: impl FnOnce(u64) -> Option<T>) -> Option<T> {
        let mut positions = self.positions.lock();
        let taken = wanted(*positions.front()?)?;
        positions.pop_front();
        Some(taken)
    }

    pub(super) async fn filled(&self) {
        self.filled.notified().await;
    }
}

type Queues = HashMap<u64, Arc<Queue>>;

/// The watchers of one resource, indexed by scope.
#[derive(Debug, Default)]
pub(super) struct Interests {
    watchers: RwLock<HashMap<Interest, Queues>>,
    /// Watcher count per selectable field, so that dispatch skips unwatched fields.
    fields: RwLock<HashMap<usize, usize>>,
    /// Number of label watchers. Dispatch skips label matching if there are none.
    labels: AtomicUsize,
    next: AtomicU64,
    touched: AtomicU64,
}

impl Interests {
    /// Adds a watcher and returns its ID for [`Interests::remove`].
    pub(super) fn add(&self, interest: &Interest, queue: &Arc<Queue>) -> u64 {
        let name = self.next.fetch_add(1, Ordering::Relaxed);
        if let Interest::Field(index, _) = interest {
            *self.fields.write().entry(*index).or_default() += 1;
        }
        self.labels.fetch_add(matches!(interest, Interest::Label(_)).into(), Ordering::Relaxed);
        self.watchers.write().entry(interest.clone()).or_default().insert(name, Arc::clone(queue));
        name
    }

    pub(super) fn remove(&self, interest: &Interest, name: u64) {
        let mut watchers = self.watchers.write();
        if let Some(queues) = watchers.get_mut(interest) {
            queues.remove(&name);
            if queues.is_empty() {
                watchers.remove(interest);
            }
        }
        drop(watchers);
        self.labels.fetch_sub(matches!(interest, Interest::Label(_)).into(), Ordering::Relaxed);
        if let Interest::Field(index, _) = interest {
            let mut fields = self.fields.write();
            if let Some(count) = fields.get_mut(index) {
                *count -= 1;
                if *count == 0 {
                    fields.remove(index);
                }
            }
        }
    }

    /// Number of watchers with exactly this scope.
    pub(super) fn watcher_count(&self, interest: &Interest) -> usize {
        self.watchers.read().get(interest).map_or(0, HashMap::len)
    }

    /// Queues an event's position for each interested watcher.
    pub(super) fn notify(&self, change: &Change, position: u64, limit: usize) {
        let (new, old) = change.states();
        let Some(object) = new.or(old) else { return };
        let watchers = self.watchers.read();
        if watchers.is_empty() {
            return;
        }
        let tell = |interest: &Interest| {
            for queue in watchers.get(interest).into_iter().flat_map(HashMap::values) {
                self.touched.fetch_add(1, Ordering::Relaxed);
                queue.push(position, limit);
            }
        };
        tell(&Interest::Everything);
        if watchers.contains_key(&Interest::Routing) && change.affects_routing() {
            tell(&Interest::Routing);
        }
        tell(&Interest::Namespace(namespace_prefix(object).to_owned()));
        tell(&Interest::Object(object.key.to_string()));
        if self.labels.load(Ordering::Relaxed) > 0 {
            fingerprints(change)
                .into_iter()
                .for_each(|fingerprint| tell(&Interest::Label(fingerprint)));
        }
        for index in self.fields.read().keys() {
            let value = |state: Option<&Arc<CachedObject>>| {
                state.and_then(|state| state.fields.get(*index)).map(|value| value.to_string())
            };
            let now = value(new);
            let before = value(old);
            if before != now
                && let Some(before) = before
            {
                tell(&Interest::Field(*index, before));
            }
            if let Some(now) = now {
                tell(&Interest::Field(*index, now));
            }
        }
    }

    /// Invalidates the position of every watcher.
    pub(super) fn lose(&self) {
        for queue in self.watchers.read().values().flat_map(HashMap::values) {
            queue.invalidate();
        }
    }

    /// Total number of events queued for watchers.
    pub(super) fn touched(&self) -> u64 {
        self.touched.load(Ordering::Relaxed)
    }
}

/// The distinct [`Interest::Label`] fingerprints that match a change.
fn fingerprints(change: &Change) -> Vec<u64> {
    let (new, old) = change.states();
    let old = old.filter(|old| new.is_none_or(|new| new.header.labels != old.header.labels));
    let mut all = Vec::new();
    for state in new.into_iter().chain(old) {
        for (label, value) in state.header.labels.iter() {
            all.extend(
                [state.namespace(), ""]
                    .map(|namespace| labels::fingerprint(&[namespace, label, value])),
            );
        }
    }
    all.sort_unstable();
    all.dedup();
    all
}

/// The object's key up to its name.
fn namespace_prefix(object: &CachedObject) -> &str {
    object.key.rfind('/').map_or("", |slash| &object.key[..=slash])
}

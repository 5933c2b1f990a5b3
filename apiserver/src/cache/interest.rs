//! Indexes watchers by the objects that they watch, so that a write touches only the watchers it concerns.
//!
//! In: each watcher's scope, and every event of one resource. Out: the event's position in the window, pushed to the queue of
//! each interested watcher. A queue holds positions, never objects, and no more of them than the window has events.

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

/// A position that no window has.
const LOST: u64 = u64::MAX;

/// What a watcher watches, or a list looks at: more than it selects, never less.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Interest {
    /// Every object.
    Everything,
    /// Objects whose keys begin so: those of a namespace.
    Namespace(String),
    /// The object with this key.
    Object(String),
    /// Objects one of whose selectable fields, by its position, has this value: the pods of a node.
    Field(usize, String),
    /// Objects that have a label with a value: the fingerprint of their namespace, empty for all, the label and the value.
    Label(u64),
}

impl Interest {
    /// The narrowest set of objects that indexes know and that has all that a request selects.
    #[must_use]
    pub fn of(resource: &Resource, namespace: &str, selector: &LabelSelector, fields: &FieldSelector) -> Self {
        let whole = namespace.is_empty();
        if let Some(name) = fields.required("metadata.name").filter(|_| !whole || !resource.key.namespaced) {
            return Self::Object(keys::object(resource, namespace, name));
        }
        let selectable = resource.stored().strategy.selectable_fields().iter().enumerate();
        let field = selectable.filter_map(|(index, path)| Some((index, fields.required(path)?))).next();
        match (field, labels::named(selector).find(|(_, values)| values.len() == 1)) {
            (Some((index, value)), _) => Self::Field(index, value.to_owned()),
            (None, Some((label, values))) => {
                Self::Label(labels::fingerprint(&[if resource.key.namespaced { namespace } else { "" }, label, &values[0]]))
            }
            (None, None) if whole => Self::Everything,
            (None, None) => Self::Namespace(keys::collection(resource, namespace)),
        }
    }

    /// Whether an event about these states of an object is of interest.
    pub(super) fn wants(&self, change: &Change) -> bool {
        let (new, old) = change.states();
        let Some(object) = new.or(old) else { return false };
        match self {
            Self::Everything => true,
            Self::Namespace(prefix) => object.key.starts_with(prefix.as_str()),
            Self::Object(key) => *object.key == **key,
            Self::Field(index, value) => {
                [new, old].into_iter().flatten().any(|state| state.fields.get(*index).is_some_and(|field| **field == **value))
            }
            Self::Label(wanted) => fingerprints(change).contains(wanted),
        }
    }
}

/// One watcher's queue.
#[derive(Debug, Default)]
pub(super) struct Queue {
    positions: Mutex<VecDeque<u64>>,
    filled: Notify,
}

impl Queue {
    pub(super) fn push(&self, position: u64, limit: usize) {
        let mut positions = self.positions.lock();
        // What is pushed out is older than the window: who takes the next one learns that it is too late.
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

    /// What the watcher has not taken is in no window any more: it learns that it is too late.
    fn lose(&self) {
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

    /// Takes the next position, if `wanted` makes something of it.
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

/// The watchers of one resource, found by what they watch.
#[derive(Debug, Default)]
pub(super) struct Interests {
    watchers: RwLock<HashMap<Interest, Queues>>,
    /// How many watchers watch by each selectable field, so that events look at no other fields.
    fields: RwLock<HashMap<usize, usize>>,
    /// How many watch by a label: without them events are not looked at for labels.
    labels: AtomicUsize,
    next: AtomicU64,
    touched: AtomicU64,
}

impl Interests {
    /// Adds a watcher; its name is for [`Interests::remove`].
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

    /// How many watchers watch just this.
    pub(super) fn company(&self, interest: &Interest) -> usize {
        self.watchers.read().get(interest).map_or(0, HashMap::len)
    }

    /// Tells the interested watchers of an event.
    pub(super) fn tell(&self, change: &Change, position: u64, limit: usize) {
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
        tell(&Interest::Namespace(namespace_prefix(object).to_owned()));
        tell(&Interest::Object(object.key.to_string()));
        if self.labels.load(Ordering::Relaxed) > 0 {
            fingerprints(change).into_iter().for_each(|fingerprint| tell(&Interest::Label(fingerprint)));
        }
        for index in self.fields.read().keys() {
            let value = |state: Option<&Arc<CachedObject>>| {
                state.and_then(|state| state.fields.get(*index)).map(|value| value.to_string())
            };
            let (now, before) = (value(new), value(old));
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

    /// Tells every watcher that its place is lost.
    pub(super) fn lose(&self) {
        for queue in self.watchers.read().values().flat_map(HashMap::values) {
            queue.lose();
        }
    }

    /// How often a watcher was told of an event.
    pub(super) fn touched(&self) -> u64 {
        self.touched.load(Ordering::Relaxed)
    }
}

/// All that [`Interest::Label`] may hold for those who want an event, each once.
fn fingerprints(change: &Change) -> Vec<u64> {
    let (new, old) = change.states();
    let old = old.filter(|old| new.is_none_or(|new| new.header.labels != old.header.labels));
    let mut all = Vec::new();
    for state in new.into_iter().chain(old) {
        for (label, value) in state.header.labels.iter() {
            all.extend([state.namespace(), ""].map(|namespace| labels::fingerprint(&[namespace, label, value])));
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

//! The cache of one resource: its objects in key order, and a window of its recent events.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::{Arc, OnceLock},
    time::Instant,
};

use bytes::Bytes;
use kontiki_api::registry::Resource;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::{
    decoded::DecodedObjects,
    node_changes::{ChangedKey, NodeChanges},
    object::CachedObject,
    pagination::{RemainingRange, RetainedSnapshots},
    snapshot::{Snapshot, node_field_index},
    watch_scope::{Queue, WatchScope, WatcherIndex},
};

const WINDOW_EVENTS_MAX: usize = 4096;
/// Maximum total size of the objects that a window retains.
const WINDOW_BYTES_MAX: usize = 8 << 20;

/// A change to one object.
#[derive(Clone, Debug)]
pub enum Change {
    /// A create or update: the new object, and the previous one if it existed.
    Put(Arc<CachedObject>, Option<Arc<CachedObject>>),
    /// A deletion, with the object's last state.
    Delete(Arc<CachedObject>),
}

impl Change {
    /// The object after and before the change.
    #[must_use]
    pub fn states(&self) -> (Option<&Arc<CachedObject>>, Option<&Arc<CachedObject>>) {
        match self {
            Self::Put(object, before) => (Some(object), before.as_ref()),
            Self::Delete(before) => (None, Some(before)),
        }
    }
}

/// One event of a window.
#[derive(Debug)]
pub struct Event {
    pub revision: i64,
    pub change: Change,
    json: OnceLock<Bytes>,
    /// The event as a line of a JSON watch, with its type, which depends on the watcher's
    /// selectors.
    pub line: OnceLock<(&'static str, Bytes)>,
}

impl Event {
    #[must_use]
    pub fn new(revision: i64, change: Change) -> Self {
        Self { revision, change, json: OnceLock::new(), line: OnceLock::new() }
    }

    /// The JSON of the written object, joined from its sections once for all watchers. `None` if
    /// `object` is any other.
    #[must_use]
    pub fn json_of(&self, object: &CachedObject) -> Option<&Bytes> {
        let is_written = matches!(
            &self.change,
            Change::Put(written, _) if std::ptr::eq(Arc::as_ptr(written), object),
        );
        is_written.then(|| self.json.get_or_init(|| object.encoded.bytes()))
    }

    fn size_bytes(&self) -> usize {
        match &self.change {
            Change::Put(object, _) | Change::Delete(object) => object.encoded.len(),
        }
    }
}

/// A change to one key, as received from the store.
pub(super) enum Update<'a> {
    Put(Arc<CachedObject>),
    /// A key whose value cannot be decrypted or decoded, and the error.
    Unreadable(&'a str, String),
    Delete(&'a str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WindowError {
    /// The requested events have been evicted from the window.
    TooOld,
}

/// An opaque value that changes whenever any object of a [`ResourceCache`] changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheVersion {
    pub(super) event_count: u64,
    pub(super) window_start: i64,
}

/// A position in a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowCursor {
    next: u64,
    generation: u64,
}

#[derive(Default)]
struct State {
    objects: Snapshot,
    /// Errors of the objects that cannot be decrypted or decoded, by key. Normally empty.
    unreadable: BTreeMap<Arc<str>, String>,
    events: VecDeque<Arc<Event>>,
    /// Sequence number of the first event in `events`.
    first_position: u64,
    /// Incremented when objects change without an event, which invalidates every [`WindowCursor`].
    generation: u64,
    window_bytes: usize,
    /// Every event after this revision is in the window.
    window_start: i64,
    /// Revision of the last event.
    last_revision: i64,
    /// Set for the resources whose objects belong to a node.
    node_changes: Option<NodeChanges>,
}

/// The watch cache of one resource.
pub struct ResourceCache {
    pub resource: &'static Resource,
    /// Prefix of the resource's keys in the store, with a trailing slash.
    pub prefix: String,
    /// Cancelled to end the current watches. Stays cancelled once the resource is removed.
    watch_cancellation: Mutex<CancellationToken>,
    state: RwLock<State>,
    watchers: WatcherIndex,
    /// Snapshots for paginated lists.
    retained_snapshots: Mutex<RetainedSnapshots>,
    decoded: DecodedObjects,
}

/// A watcher's registration and its queue of pending events. Unregisters on drop.
pub struct Subscription {
    cache: Arc<ResourceCache>,
    scope: WatchScope,
    watcher_id: u64,
    queue: Arc<Queue>,
}

impl Subscription {
    /// Waits until there may be events to take.
    pub async fn wait_for_events(&self) {
        self.queue.wait_for_events().await;
    }

    /// Number of watchers with the same scope, including this one.
    #[must_use]
    pub fn watcher_count(&self) -> usize {
        self.cache.watchers.watcher_count(&self.scope)
    }

    /// Takes up to `limit` events in order, exceeding the limit if necessary to complete the last
    /// revision. A watcher can then resume from the store's history at the next revision.
    ///
    /// # Errors
    /// Some events were evicted from the window before they were taken.
    pub fn take(&self, limit: usize) -> Result<Vec<Arc<Event>>, WindowError> {
        let positions = self.queue.take(limit);
        if positions.is_empty() {
            return Ok(Vec::new());
        }
        let state = self.cache.state.read();
        let event = |position: u64| {
            let index = usize::try_from(position.checked_sub(state.first_position)?).ok()?;
            state.events.get(index).cloned()
        };
        let mut events = positions
            .into_iter()
            .map(event)
            .collect::<Option<Vec<_>>>()
            .ok_or(WindowError::TooOld)?;
        let last = events.last().map_or(0, |last| last.revision);
        while let Some(next) =
            self.queue.take_if(|position| event(position).filter(|next| next.revision == last))
        {
            events.push(next);
        }
        Ok(events)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.cache.watchers.remove(&self.scope, self.watcher_id);
    }
}

impl ResourceCache {
    #[must_use]
    pub fn new(resource: &'static Resource, prefix: String) -> Self {
        let watchers = WatcherIndex::default();
        let retained_snapshots = Mutex::default();
        let cancellation = Mutex::default();
        let node_changes = node_field_index(resource).map(NodeChanges::new);
        let state = RwLock::new(State {
            objects: Snapshot::new(resource),
            node_changes,
            ..State::default()
        });
        Self {
            resource,
            prefix,
            watch_cancellation: cancellation,
            state,
            watchers,
            retained_snapshots,
            decoded: DecodedObjects::default(),
        }
    }

    /// The cancellation token for a watch that is starting. The watch must end when the token is
    /// cancelled.
    #[must_use]
    pub fn watch_cancellation(&self) -> CancellationToken {
        self.watch_cancellation.lock().clone()
    }

    /// Ends all current and future watches because the resource was removed.
    pub fn close(&self) {
        self.watch_cancellation.lock().cancel();
    }

    /// Ends the current watches, so that clients reconnect and receive objects under the updated
    /// CRD.
    pub fn end_watches(&self) {
        let mut cancellation = self.watch_cancellation.lock();
        if !cancellation.is_cancelled() {
            std::mem::take(&mut *cancellation).cancel();
        }
    }

    /// Replaces the contents with the store's state at `revision`.
    pub(super) fn reset(
        &self,
        objects: Vec<CachedObject>,
        unreadable: BTreeMap<Arc<str>, String>,
        revision: i64,
    ) {
        let mut snapshot = Snapshot::new(self.resource);
        for object in objects {
            snapshot.insert(&Arc::new(object));
        }
        let mut state = self.state.write();
        state.objects = snapshot;
        state.unreadable = unreadable;
        self.clear_window(&mut state, revision);
    }

    /// Clears the window. Watchers must read events up to `revision` from the store's history.
    fn clear_window(&self, state: &mut State, revision: i64) {
        state.first_position += state.events.len() as u64;
        state.generation += 1;
        state.events.clear();
        state.window_bytes = 0;
        state.window_start = revision;
        state.last_revision = revision;
        if let Some(log) = &mut state.node_changes {
            log.reset(revision);
        }
        self.watchers.invalidate_all();
    }

    /// The decryption or decoding error of an object, if it is unreadable.
    #[must_use]
    pub fn decode_error(&self, key: &str) -> Option<String> {
        self.state.read().unreadable.get(key).cloned()
    }

    /// Number of objects that cannot be read. [`Self::len`] does not count them.
    #[must_use]
    pub fn unreadable_count(&self) -> usize {
        self.state.read().unreadable.len()
    }

    /// The first object under a prefix that cannot be read, with the reason.
    #[must_use]
    pub fn first_unreadable(&self, prefix: &str) -> Option<(Arc<str>, String)> {
        let state = self.state.read();
        let (key, message) =
            state.unreadable.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next()?;
        key.starts_with(prefix).then(|| (Arc::clone(key), message.clone()))
    }

    /// Applies one revision atomically. A client that listed a partial revision would watch from
    /// after it and miss the rest.
    pub(super) fn apply<'a>(&self, revision: i64, updates: impl IntoIterator<Item = Update<'a>>) {
        let mut state = self.state.write();
        for update in updates {
            match update {
                Update::Put(object) => {
                    state.unreadable.remove(&object.key);
                    let before = state.objects.insert(&object);
                    self.push(&mut state, Event::new(revision, Change::Put(object, before)));
                }
                // Hide the previous state too. No event can represent this, so watches fall back to
                // the store's history and fail there.
                Update::Unreadable(key, message) => {
                    state.objects.remove(key);
                    state.unreadable.insert(key.into(), message);
                    self.clear_window(&mut state, revision);
                }
                Update::Delete(key) => {
                    state.unreadable.remove(key);
                    if let Some(before) = state.objects.remove(key) {
                        self.push(&mut state, Event::new(revision, Change::Delete(before)));
                    }
                }
            }
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[must_use]
    pub fn version(&self) -> CacheVersion {
        let state = self.state.read();
        CacheVersion {
            event_count: state.first_position + state.events.len() as u64,
            window_start: state.window_start,
        }
    }

    fn push(&self, state: &mut State, event: Event) {
        state.last_revision = event.revision;
        let position = state.first_position + state.events.len() as u64;
        if let Some(log) = &mut state.node_changes {
            log.record(&event, Instant::now());
        }
        let event = Arc::new(event);
        state.push(Arc::clone(&event));
        self.watchers.notify(&event.change, position, WINDOW_EVENTS_MAX);
    }

    /// Subscribes to past and future events in scope after `revision`.
    ///
    /// # Errors
    /// Some of the events have been evicted from the window.
    pub fn subscribe(
        self: &Arc<Self>,
        scope: WatchScope,
        revision: i64,
    ) -> Result<Subscription, WindowError> {
        let state = self.state.read();
        if revision < state.window_start {
            return Err(WindowError::TooOld);
        }
        Ok(self.subscribe_locked(&state, scope, revision))
    }

    /// The keys of a node's objects that changed after `revision`, and the revision up to which
    /// that list is complete. `None` if `scope` does not select a single node, or `revision` is
    /// too old.
    #[must_use]
    pub fn node_changes(
        &self,
        scope: &WatchScope,
        revision: i64,
    ) -> Option<(Vec<ChangedKey>, i64)> {
        let state = self.state.read();
        Some((state.node_changes.as_ref()?.after(scope, revision)?, state.last_revision))
    }

    /// Atomically returns a snapshot, the revision of its last change, and a subscription to later
    /// events.
    #[must_use]
    pub fn snapshot_and_subscribe(
        self: &Arc<Self>,
        scope: WatchScope,
    ) -> (Snapshot, i64, Subscription) {
        let state = self.state.read();
        let subscription = self.subscribe_locked(&state, scope, i64::MAX);
        (state.objects.clone(), state.last_revision, subscription)
    }

    /// Queues the matching events after `revision` and registers the watcher. The caller holds the
    /// state lock, so no event can arrive between the two steps.
    fn subscribe_locked(
        self: &Arc<Self>,
        state: &State,
        scope: WatchScope,
        revision: i64,
    ) -> Subscription {
        let queue = Arc::new(Queue::default());
        let start_index = state.events.partition_point(|event| event.revision <= revision);
        for (offset, event) in state.events.iter().enumerate().skip(start_index) {
            if scope.matches(&event.change) {
                queue.push(state.first_position + offset as u64, WINDOW_EVENTS_MAX);
            }
        }
        let watcher_id = self.watchers.add(&scope, &queue);
        Subscription { cache: Arc::clone(self), scope, watcher_id, queue }
    }

    /// Total number of events queued for watchers, a measure of the fan-out cost of writes.
    #[must_use]
    pub fn notification_count(&self) -> u64 {
        self.watchers.notification_count()
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<Arc<CachedObject>> {
        self.state.read().objects.get(key).cloned()
    }

    /// A point-in-time view of all objects, unaffected by later changes.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.state.read().objects.clone()
    }

    /// All objects, decoded and sorted by key. The result stays in memory, so use this only for
    /// kinds with few objects.
    #[must_use]
    pub fn values(&self) -> Arc<Vec<Arc<Value>>> {
        // The version is read first, so a concurrent change only causes another decode on the next
        // call.
        let version = self.version();
        self.decoded.get(version, || {
            self.snapshot().values().map(|object| Arc::new(object.encoded.value())).collect()
        })
    }

    /// Total number of events that this cache has received.
    #[must_use]
    pub fn event_count(&self) -> u64 {
        let state = self.state.read();
        state.first_position + state.events.len() as u64
    }

    /// A snapshot and the revision of its last change.
    #[must_use]
    pub fn snapshot_and_revision(&self) -> (Snapshot, i64) {
        let state = self.state.read();
        (state.objects.clone(), state.last_revision)
    }

    /// The snapshot at `revision`, if nothing has changed since. `synced_revision` is the revision
    /// up to which the cache is synced.
    #[must_use]
    pub fn snapshot_at(&self, revision: i64, synced_revision: i64) -> Option<Snapshot> {
        let state = self.state.read();
        (state.last_revision..=synced_revision).contains(&revision).then(|| state.objects.clone())
    }

    /// The snapshot retained for a paginated list at `revision`.
    #[must_use]
    pub fn retained_snapshot(&self, revision: i64) -> Option<Snapshot> {
        self.retained_snapshots.lock().get(revision, Instant::now())
    }

    /// Retains a snapshot for the later pages of a list, with the remaining item count if known.
    pub fn retain_snapshot(
        &self,
        revision: i64,
        snapshot: &Snapshot,
        remaining_count: Option<(RemainingRange, usize)>,
    ) {
        self.retained_snapshots.lock().retain(revision, snapshot, remaining_count, Instant::now());
    }

    /// The remaining item count of a paginated list, if the previous page recorded it.
    #[must_use]
    pub fn remaining_count(&self, revision: i64, remainder: &RemainingRange) -> Option<usize> {
        self.retained_snapshots.lock().remaining_count(revision, remainder)
    }

    /// Drops expired list snapshots and expired entries of the per-node change log.
    pub(super) fn expire(&self, now: Instant) {
        self.retained_snapshots.lock().expire(now);
        if let Some(log) = &mut self.state.write().node_changes {
            log.expire(now);
        }
    }

    /// A snapshot of all objects, and the window position of the first event after the snapshot.
    #[must_use]
    pub fn snapshot_and_cursor(&self) -> (Snapshot, WindowCursor) {
        let state = self.state.read();
        (
            state.objects.clone(),
            WindowCursor {
                next: state.first_position + state.events.len() as u64,
                generation: state.generation,
            },
        )
    }

    /// The window position of the first event after `revision`.
    pub fn cursor_after(&self, revision: i64) -> Result<WindowCursor, WindowError> {
        let state = self.state.read();
        if revision < state.window_start {
            return Err(WindowError::TooOld);
        }
        let start_index = state.events.partition_point(|event| event.revision <= revision);
        Ok(WindowCursor {
            next: state.first_position + start_index as u64,
            generation: state.generation,
        })
    }

    /// Reads up to `limit` events and advances `cursor` past them.
    pub fn read(
        &self,
        cursor: &mut WindowCursor,
        limit: usize,
    ) -> Result<Vec<Arc<Event>>, WindowError> {
        let state = self.state.read();
        let skip = cursor
            .next
            .checked_sub(state.first_position)
            .filter(|_| cursor.generation == state.generation);
        let skip = skip.ok_or(WindowError::TooOld)?;
        let events: Vec<_> = state
            .events
            .iter()
            .skip(usize::try_from(skip).unwrap_or(usize::MAX))
            .take(limit)
            .cloned()
            .collect();
        cursor.next += events.len() as u64;
        Ok(events)
    }
}

impl State {
    fn push(&mut self, event: Arc<Event>) {
        self.window_bytes += event.size_bytes();
        self.events.push_back(event);
        while self.events.len() > WINDOW_EVENTS_MAX
            || self.window_bytes > WINDOW_BYTES_MAX && self.events.len() > 1
        {
            if let Some(old) = self.events.pop_front() {
                self.first_position += 1;
                self.window_bytes -= old.size_bytes();
                self.window_start = old.revision;
            }
        }
    }
}

#[cfg(test)]
mod tests;

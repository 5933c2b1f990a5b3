//! The cache of one resource: its objects in key order, and a window of its recent events.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
    time::Instant,
};

use kontiki_api::registry::Resource;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::{
    decoded::Decoded,
    interest::{Interest, Interests, Queue},
    node_changes::{ChangedKey, NodeChanges},
    object::CachedObject,
    pagination::{Pages, Remainder},
    snapshot::{Snapshot, node_field},
};

/// Most events that a window holds.
const WINDOW_EVENTS_MAX: usize = 4096;
/// Most bytes of objects that a window keeps alive.
const WINDOW_BYTES_MAX: usize = 8 << 20;

/// What happened to an object.
#[derive(Clone, Debug)]
pub enum Change {
    /// It was created or changed; the object as it was before, if it was there.
    Put(Arc<CachedObject>, Option<Arc<CachedObject>>),
    /// It was removed; the object as it was last.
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
    /// Revision of the change.
    pub revision: i64,
    /// What happened.
    pub change: Change,
}

impl Event {
    fn weight(&self) -> usize {
        match &self.change {
            Change::Put(object, _) | Change::Delete(object) => object.encoded.len(),
        }
    }
}

/// What the store says of one key.
pub(super) enum Update<'a> {
    /// It has this object.
    Put(Arc<CachedObject>),
    /// What it has cannot be decrypted or decoded, and why.
    Unreadable(&'a str, String),
    /// It is gone.
    Delete(&'a str),
}

/// Why events cannot be had from the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WindowError {
    /// They are older than the window.
    TooOld,
}

/// A position in a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    next: u64,
}

#[derive(Default)]
struct State {
    objects: Snapshot,
    /// Objects that cannot be read, with the reason: by nobody's fault there are none.
    unreadable: BTreeMap<Arc<str>, String>,
    events: VecDeque<Arc<Event>>,
    /// Sequence number of the first event in `events`.
    first: u64,
    bytes: usize,
    /// Every event after this revision is in the window.
    since: i64,
    /// Revision of the last event.
    last: i64,
    /// Set for the resources whose objects belong to a node.
    node_changes: Option<NodeChanges>,
}

/// One resource.
pub struct ResourceCache {
    /// Which resource.
    pub resource: &'static Resource,
    /// Prefix of its keys in the store, with a slash at the end.
    pub prefix: String,
    /// Ends the watches: for good when the resource is served no longer.
    closed: Mutex<CancellationToken>,
    state: RwLock<State>,
    interests: Interests,
    /// What lists in pages are read from.
    pages: Mutex<Pages>,
    decoded: Decoded,
}

/// A watcher's place: what it has not taken yet is kept for it.
pub struct Subscription {
    cache: Arc<ResourceCache>,
    interest: Interest,
    name: u64,
    queue: Arc<Queue>,
}

impl Subscription {
    /// Waits until there may be events to take.
    pub async fn filled(&self) {
        self.queue.filled().await;
    }

    /// How many watchers hear of the same events, this one included.
    #[must_use]
    pub fn company(&self) -> usize {
        self.cache.interests.company(&self.interest)
    }

    /// Up to `limit` events of interest, in order, and the rest of the last one's revision: whoever has to go on from the
    /// store's history begins with the next.
    ///
    /// # Errors
    /// Some have left the window before they were taken.
    pub fn take(&self, limit: usize) -> Result<Vec<Arc<Event>>, WindowError> {
        let positions = self.queue.take(limit);
        if positions.is_empty() {
            return Ok(Vec::new());
        }
        let state = self.cache.state.read();
        let event = |position: u64| {
            let index = usize::try_from(position.checked_sub(state.first)?).ok()?;
            state.events.get(index).cloned()
        };
        let mut events = positions.into_iter().map(event).collect::<Option<Vec<_>>>().ok_or(WindowError::TooOld)?;
        let last = events.last().map_or(0, |last| last.revision);
        while let Some(next) = self.queue.take_if(|position| event(position).filter(|next| next.revision == last)) {
            events.push(next);
        }
        Ok(events)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.cache.interests.remove(&self.interest, self.name);
    }
}

impl ResourceCache {
    /// An empty cache.
    #[must_use]
    pub fn new(resource: &'static Resource, prefix: String) -> Self {
        let (interests, pages, closed) = (Interests::default(), Mutex::default(), Mutex::default());
        let node_changes = node_field(resource).map(NodeChanges::new);
        let state = RwLock::new(State { objects: Snapshot::of(resource), node_changes, ..State::default() });
        Self { resource, prefix, closed, state, interests, pages, decoded: Decoded::default() }
    }

    /// When the watches that begin now have to end.
    #[must_use]
    pub fn closed(&self) -> CancellationToken {
        self.closed.lock().clone()
    }

    /// Ends the watches, and all that will begin: the resource is served no longer.
    pub fn close(&self) {
        self.closed.lock().cancel();
    }

    /// Ends the watches that there are: whoever begins again sees its objects as their definition has them now.
    pub fn end_watches(&self) {
        let mut closed = self.closed.lock();
        if !closed.is_cancelled() {
            std::mem::take(&mut *closed).cancel();
        }
    }

    /// Begins anew with what the store holds at `revision`.
    pub(super) fn reset(&self, objects: Vec<CachedObject>, unreadable: BTreeMap<Arc<str>, String>, revision: i64) {
        let mut snapshot = Snapshot::of(self.resource);
        for object in objects {
            snapshot.insert(&Arc::new(object));
        }
        let mut state = self.state.write();
        state.objects = snapshot;
        state.unreadable = unreadable;
        self.lose_window(&mut state, revision);
    }

    /// Who watches has to look at the store's history for what happened up to `revision`.
    fn lose_window(&self, state: &mut State, revision: i64) {
        state.first += state.events.len() as u64;
        state.events.clear();
        state.bytes = 0;
        state.since = revision;
        state.last = revision;
        if let Some(log) = &mut state.node_changes {
            log.reset(revision);
        }
        self.interests.lose();
    }

    /// Why an object cannot be read; `None` for all others.
    #[must_use]
    pub fn unreadable(&self, key: &str) -> Option<String> {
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
        let (key, why) = state.unreadable.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next()?;
        key.starts_with(prefix).then(|| (Arc::clone(key), why.clone()))
    }

    /// Takes in all of one revision at once: who saw a part of it would watch from behind it, and never hear the rest.
    pub(super) fn apply<'a>(&self, revision: i64, updates: impl IntoIterator<Item = Update<'a>>) {
        let mut state = self.state.write();
        for update in updates {
            match update {
                Update::Put(object) => {
                    state.unreadable.remove(&object.key);
                    let before = state.objects.insert(&object);
                    self.push(&mut state, Event { revision, change: Change::Put(object, before) });
                }
                // What it was before is not shown either, and no event can tell of it: watches go to the store's history, and
                // end there.
                Update::Unreadable(key, why) => {
                    state.objects.remove(key);
                    state.unreadable.insert(key.into(), why);
                    self.lose_window(&mut state, revision);
                }
                Update::Delete(key) => {
                    state.unreadable.remove(key);
                    if let Some(before) = state.objects.remove(key) {
                        self.push(&mut state, Event { revision, change: Change::Delete(before) });
                    }
                }
            }
        }
    }

    /// Number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Differs whenever an object does.
    #[must_use]
    pub fn version(&self) -> (u64, i64) {
        let state = self.state.read();
        (state.first + state.events.len() as u64, state.since)
    }

    fn push(&self, state: &mut State, event: Event) {
        state.last = event.revision;
        let position = state.first + state.events.len() as u64;
        if let Some(log) = &mut state.node_changes {
            log.record(&event, Instant::now());
        }
        let event = Arc::new(event);
        state.push(Arc::clone(&event));
        self.interests.tell(&event.change, position, WINDOW_EVENTS_MAX);
    }

    /// The events after `revision` that are of interest, and all that come.
    ///
    /// # Errors
    /// Some of them have left the window.
    pub fn subscribe(self: &Arc<Self>, interest: Interest, revision: i64) -> Result<Subscription, WindowError> {
        let state = self.state.read();
        if revision < state.since {
            return Err(WindowError::TooOld);
        }
        Ok(self.subscribe_within(&state, interest, revision))
    }

    /// The keys of one node that changed after `revision`, and the revision up to which that list is complete. `None` if
    /// `interest` is not one node, or `revision` is too old.
    #[must_use]
    pub fn node_changes(&self, interest: &Interest, revision: i64) -> Option<(Vec<ChangedKey>, i64)> {
        let state = self.state.read();
        Some((state.node_changes.as_ref()?.after(interest, revision)?, state.last))
    }

    /// The objects as they are, the revision at which they are so at least, and all events that come.
    #[must_use]
    pub fn snapshot_and_subscribe(self: &Arc<Self>, interest: Interest) -> (Snapshot, i64, Subscription) {
        let state = self.state.read();
        let subscription = self.subscribe_within(&state, interest, i64::MAX);
        (state.objects.clone(), state.last, subscription)
    }

    /// While the state is held no event can come in between.
    fn subscribe_within(self: &Arc<Self>, state: &State, interest: Interest, revision: i64) -> Subscription {
        let queue = Arc::new(Queue::default());
        let passed = state.events.partition_point(|event| event.revision <= revision);
        for (offset, event) in state.events.iter().enumerate().skip(passed) {
            if interest.wants(&event.change) {
                queue.push(state.first + offset as u64, WINDOW_EVENTS_MAX);
            }
        }
        let name = self.interests.add(&interest, &queue);
        Subscription { cache: Arc::clone(self), interest, name, queue }
    }

    /// How often a watcher was told of an event: what writes have cost by being watched.
    #[must_use]
    pub fn watchers_told(&self) -> u64 {
        self.interests.touched()
    }

    /// One object.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Arc<CachedObject>> {
        self.state.read().objects.get(key).cloned()
    }

    /// All objects as they are now; later changes do not show in it.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.state.read().objects.clone()
    }

    /// All objects as they are now, decoded and in the order of their names. They stay in memory: it is for kinds of which there are few.
    #[must_use]
    pub fn values(&self) -> Arc<Vec<Arc<Value>>> {
        // What changes meanwhile is decoded now and again the next time.
        let version = self.version();
        self.decoded.get(version, || self.snapshot().values().map(|object| Arc::new(object.encoded.value())).collect())
    }

    /// How many changes this cache has heard of.
    #[must_use]
    pub fn heard(&self) -> u64 {
        let state = self.state.read();
        state.first + state.events.len() as u64
    }

    /// All objects as they are now, and the revision of the last change.
    #[must_use]
    pub fn snapshot_and_revision(&self) -> (Snapshot, i64) {
        let state = self.state.read();
        (state.objects.clone(), state.last)
    }

    /// All objects as they were at a revision, if that is how they still are; `complete` is the revision up to which
    /// everything has been heard.
    #[must_use]
    pub fn snapshot_at(&self, revision: i64, complete: i64) -> Option<Snapshot> {
        let state = self.state.read();
        (state.last..=complete).contains(&revision).then(|| state.objects.clone())
    }

    /// The snapshot that was kept for a list in pages.
    #[must_use]
    pub fn kept(&self, revision: i64) -> Option<Snapshot> {
        self.pages.lock().of(revision, Instant::now())
    }

    /// Keeps a snapshot for a while, because a list in pages will come back to it; and how much of it is left, if that was counted.
    pub fn keep(&self, revision: i64, snapshot: &Snapshot, counted: Option<(Remainder, usize)>) {
        self.pages.lock().keep(revision, snapshot, counted, Instant::now());
    }

    /// How many objects are left of a list in pages, if the page before has said so.
    #[must_use]
    pub fn counted(&self, revision: i64, rest: &Remainder) -> Option<usize> {
        self.pages.lock().counted(revision, rest)
    }

    /// Drops expired list snapshots and entries of the log of changes by node.
    pub(super) fn expire(&self, now: Instant) {
        self.pages.lock().let_go(now);
        if let Some(log) = &mut self.state.write().node_changes {
            log.expire(now);
        }
    }

    /// All objects and the position after their last change.
    #[must_use]
    pub fn snapshot_and_window(&self) -> (Snapshot, Window) {
        let state = self.state.read();
        (state.objects.clone(), Window { next: state.first + state.events.len() as u64 })
    }

    /// The position after `revision`.
    pub fn window_after(&self, revision: i64) -> Result<Window, WindowError> {
        let state = self.state.read();
        if revision < state.since {
            return Err(WindowError::TooOld);
        }
        let passed = state.events.partition_point(|event| event.revision <= revision);
        Ok(Window { next: state.first + passed as u64 })
    }

    /// Up to `limit` events from a position on, which moves past them.
    pub fn read(&self, window: &mut Window, limit: usize) -> Result<Vec<Arc<Event>>, WindowError> {
        let state = self.state.read();
        let Some(skip) = window.next.checked_sub(state.first) else { return Err(WindowError::TooOld) };
        let events: Vec<_> = state.events.iter().skip(usize::try_from(skip).unwrap_or(usize::MAX)).take(limit).cloned().collect();
        window.next += events.len() as u64;
        Ok(events)
    }
}

impl State {
    fn push(&mut self, event: Arc<Event>) {
        self.bytes += event.weight();
        self.events.push_back(event);
        while self.events.len() > WINDOW_EVENTS_MAX || self.bytes > WINDOW_BYTES_MAX && self.events.len() > 1 {
            if let Some(old) = self.events.pop_front() {
                self.first += 1;
                self.bytes -= old.weight();
                self.since = old.revision;
            }
        }
    }
}

#[cfg(test)]
mod tests;

//! Parks watches whose keys are not being written. A write wakes only the watches that match its
//! keys, so unrelated watches add no cost.
//!
//! Takes the watched key ranges and every change in revision order; returns the watches to wake,
//! each with the revision to resume at.
//! Invariant: a parked watch either has no events up to the last announced revision, or is in its
//! stream's woken set.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::ranges::{RangeHandle, Ranges};
use crate::mvcc::range::KeyRange;

/// The parked watches of a member.
pub struct Parking(Mutex<Inner>);

struct Inner {
    /// The last recorded revision.
    revision: i64,
    /// Parked watches as (stream, watch ID), by key range.
    watches: Ranges<(Arc<Woken>, i64)>,
    /// Streams with woken watches that have not been notified yet.
    unnotified: Vec<Arc<Woken>>,
}

/// A stream's woken watches, as (watch ID, first revision that may have events).
#[derive(Default)]
struct Woken {
    watches: Mutex<Vec<(i64, i64)>>,
    notify: Notify,
}

impl Inner {
    fn wake(&mut self, watches: Vec<(Arc<Woken>, i64)>, revision: i64) {
        for (woken, id) in watches {
            woken.watches.lock().push((id, revision));
            if !self.unnotified.last().is_some_and(|last| Arc::ptr_eq(last, &woken)) {
                self.unnotified.push(woken);
            }
        }
    }

    /// Advances to `revision`. If that skips unrecorded revisions, wakes all watches, since any key
    /// may have changed.
    fn advance_to(&mut self, revision: i64) {
        if revision != self.revision {
            let all = self.watches.take_all();
            self.wake(all, self.revision + 1);
            self.revision = revision;
        }
    }
}

impl Parking {
    /// Creates an empty registry at the store's current revision.
    #[must_use]
    pub fn new(revision: i64) -> Self {
        Self(Mutex::new(Inner { revision, watches: Ranges::default(), unnotified: Vec::new() }))
    }

    /// Records the keys changed by each revision and advances to `last`. Must be called before
    /// `last` becomes readable.
    pub fn record_changes<'a>(
        &self,
        changes: impl IntoIterator<Item = (i64, impl IntoIterator<Item = &'a Bytes>)>,
        last: i64,
    ) {
        let mut inner = self.0.lock();
        for (revision, keys) in changes {
            if inner.watches.is_empty() {
                break;
            }
            inner.advance_to(revision - 1);
            for key in keys {
                let matching = inner.watches.take_containing(key);
                inner.wake(matching, revision);
            }
            inner.revision = revision;
        }
        inner.advance_to(last);
    }

    /// Advances to `revision` after the state was replaced, waking all watches to read the skipped
    /// history.
    pub fn skip_to(&self, revision: i64) {
        self.0.lock().advance_to(revision);
    }

    /// Notifies the streams whose watches were woken.
    pub fn notify_woken(&self) {
        let unnotified = std::mem::take(&mut self.0.lock().unnotified);
        unnotified.iter().for_each(|woken| woken.notify.notify_one());
    }
}

/// One stream's parked watches by watch ID, each with stream-defined state `T`.
pub struct Parked<T> {
    parking: Arc<Parking>,
    woken: Arc<Woken>,
    watches: BTreeMap<i64, (RangeHandle, T)>,
}

impl<T> Parked<T> {
    /// Creates an empty set attached to `parking`.
    #[must_use]
    pub fn new(parking: Arc<Parking>) -> Self {
        Self { parking, woken: Arc::default(), watches: BTreeMap::new() }
    }

    /// Parks a watch if `is_caught_up` confirms that it has no unread events up to the given
    /// revision.
    ///
    /// # Errors
    /// Returns `watch` if it may have unread events.
    pub fn park(
        &mut self,
        id: i64,
        range: KeyRange,
        watch: T,
        is_caught_up: impl FnOnce(&KeyRange, i64) -> bool,
    ) -> Result<(), T> {
        let mut inner = self.parking.0.lock();
        if !is_caught_up(&range, inner.revision) {
            return Err(watch);
        }
        let handle = inner.watches.insert(range, (Arc::clone(&self.woken), id));
        drop(inner);
        self.watches.insert(id, (handle, watch));
        Ok(())
    }

    /// Removes a watch and any pending wakeup for it.
    pub fn remove(&mut self, id: i64) -> Option<T> {
        let (handle, watch) = self.watches.remove(&id)?;
        self.parking.0.lock().watches.remove(&handle);
        // The ID may be reused by another watch.
        self.woken.watches.lock().retain(|(woken, _)| *woken != id);
        Some(watch)
    }

    /// Waits until a watch is woken. May return spuriously.
    pub async fn wait_for_wakeup(&self) {
        self.woken.notify.notified().await;
    }

    /// Removes and returns the woken watches, each with the first revision that may have events for
    /// it. The remaining watches have no events up to any revision that was readable before this
    /// call.
    pub fn take_woken(&mut self) -> Vec<(i64, T, i64)> {
        let woken = std::mem::take(&mut *self.woken.watches.lock());
        woken
            .into_iter()
            .filter_map(|(id, revision)| Some((id, self.watches.remove(&id)?.1, revision)))
            .collect()
    }

    /// Whether a watch with this ID is parked.
    #[must_use]
    pub fn contains(&self, id: i64) -> bool {
        self.watches.contains_key(&id)
    }

    /// Number of parked watches.
    #[must_use]
    pub fn count(&self) -> usize {
        self.watches.len()
    }

    /// Iterates over the parked watches in ID order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&i64, &mut T)> {
        self.watches.iter_mut().map(|(id, (_, watch))| (id, watch))
    }
}

impl<T> Drop for Parked<T> {
    fn drop(&mut self) {
        let mut inner = self.parking.0.lock();
        self.watches.values().for_each(|(handle, _)| inner.watches.remove(handle));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;

    use super::*;

    fn stream(parking: &Arc<Parking>, keys: &[&'static str]) -> Parked<&'static str> {
        let mut parked = Parked::new(Arc::clone(parking));
        for (id, key) in (0..).zip(keys) {
            parked
                .park(id, KeyRange::new(&Bytes::from(*key), &Bytes::new()), *key, |_, _| true)
                .unwrap();
        }
        parked
    }

    fn record(parking: &Parking, changes: &[(i64, &'static str)], last: i64) {
        let changes: Vec<_> =
            changes.iter().map(|(revision, key)| (*revision, [Bytes::from(*key)])).collect();
        parking.record_changes(changes.iter().map(|(revision, keys)| (*revision, keys)), last);
    }

    #[test]
    fn write_wakes_only_matching_watches_at_its_revision() {
        let parking = Arc::new(Parking::new(1));
        let mut one = stream(&parking, &["a", "b"]);
        let mut other = stream(&parking, &["c"]);
        record(&parking, &[(2, "x"), (3, "b"), (4, "b")], 4);
        assert!(
            one.wait_for_wakeup().now_or_never().is_none(),
            "streams are not notified before announce()"
        );
        parking.notify_woken();
        assert!(
            one.wait_for_wakeup().now_or_never().is_some()
                && other.wait_for_wakeup().now_or_never().is_none()
        );
        assert_eq!(
            (one.take_woken(), one.count(), other.take_woken()),
            (vec![(1, "b", 3)], 1, vec![])
        );
    }

    #[test]
    fn skipped_revisions_wake_all_watches() {
        let cases: [fn(&Parking); 3] = [
            |parking| parking.skip_to(9),
            |parking| record(parking, &[(9, "x")], 9),
            |parking| record(parking, &[], 9),
        ];
        for skip in cases {
            let parking = Arc::new(Parking::new(1));
            // The revision must also advance while no watch is parked.
            record(&parking, &[(2, "x")], 2);
            let mut parked = stream(&parking, &["a"]);
            record(&parking, &[(3, "x")], 3);
            skip(&parking);
            assert_eq!(parked.take_woken(), [(0, "a", 4)]);
            let range = KeyRange::new(&Bytes::from("a"), &Bytes::new());
            assert_eq!(parked.park(0, range, "a", |_, revision| revision < 9), Err("a"));
        }
    }

    #[test]
    fn removed_watches_and_dropped_streams_are_unregistered() {
        let parking = Arc::new(Parking::new(1));
        let mut parked = stream(&parking, &["a", "b", "c"]);
        record(&parking, &[(2, "a")], 2);
        assert_eq!((parked.remove(0), parked.remove(1)), (Some("a"), Some("b")));
        parked.park(0, KeyRange::new(&Bytes::from("z"), &Bytes::new()), "z", |_, _| true).unwrap();
        assert_eq!(parked.take_woken(), []);
        drop(parked);
        assert!(parking.0.lock().watches.is_empty());
    }
}

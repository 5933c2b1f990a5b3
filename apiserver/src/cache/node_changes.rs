//! A log of which key changed at which revision, by node. It holds no objects, so it can cover more
//! history than the event window.
//!
//! A node's watch of its pods receives few events, so its last resource version is often older than
//! the window. When an API server fails, all nodes connected to it resume their watches at once.
//! Without this log, each watch would read the changes of all pods from the store to find the few
//! for its node.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{labels::fingerprint, resource::Event, watch_scope::WatchScope};

/// How long entries are kept. Covers the bookmark period and a client's longest reconnection
/// backoff.
const RETENTION: Duration = Duration::from_secs(150);
/// Maximum number of entries; they use about 30 MB, including their keys.
const ENTRIES_MAX: usize = 250_000;

/// A key that changed at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKey {
    pub revision: i64,
    /// Key in the store.
    pub key: Arc<str>,
}

struct Entry {
    /// Fingerprint of the node's name. A collision only causes an extra read, because the watcher
    /// still applies its selectors.
    node: u64,
    changed: ChangedKey,
    recorded_at: Instant,
}

/// The log of one resource.
pub(super) struct NodeChanges {
    /// Position of the node's name among the selectable fields.
    field_index: usize,
    entries: VecDeque<Entry>,
    /// Every change after this revision is in the log.
    start_revision: i64,
}

impl NodeChanges {
    pub(super) fn new(field: usize) -> Self {
        Self { field_index: field, entries: VecDeque::new(), start_revision: 0 }
    }

    /// Empties the log. It then covers only the changes after `revision`.
    pub(super) fn reset(&mut self, revision: i64) {
        self.entries = VecDeque::new();
        self.start_revision = revision;
    }

    /// Records an event under the object's new node and, if that differs, its previous node.
    /// Objects without a node are skipped.
    pub(super) fn record(&mut self, event: &Event, now: Instant) {
        let (new, old) = event.change.states();
        let old = old.filter(|old| {
            new.is_none_or(|new| {
                new.fields.get(self.field_index) != old.fields.get(self.field_index)
            })
        });
        for object in new.into_iter().chain(old) {
            let Some(node) = object.fields.get(self.field_index).filter(|node| !node.is_empty())
            else {
                continue;
            };
            let changed = ChangedKey { revision: event.revision, key: Arc::clone(&object.key) };
            self.entries.push_back(Entry { node: fingerprint(&[node]), changed, recorded_at: now });
        }
        self.drop_oldest(self.entries.len().saturating_sub(ENTRIES_MAX));
    }

    /// Drops the entries that are older than the retention period.
    pub(super) fn expire(&mut self, now: Instant) {
        self.drop_oldest(
            self.entries
                .partition_point(|entry| now.duration_since(entry.recorded_at) >= RETENTION),
        );
        self.entries.shrink_to(2 * self.entries.len());
    }

    fn drop_oldest(&mut self, count: usize) {
        if let Some(newest) = self.entries.drain(..count).next_back() {
            self.start_revision = newest.changed.revision;
        }
    }

    /// The changes after `revision`, in order. `None` if `scope` does not select a single node,
    /// or `revision` is older than the log.
    pub(super) fn after(&self, scope: &WatchScope, revision: i64) -> Option<Vec<ChangedKey>> {
        let node = match scope {
            WatchScope::Field(field, node) if *field == self.field_index && !node.is_empty() => {
                fingerprint(&[node])
            }
            _ => return None,
        };
        if revision < self.start_revision {
            return None;
        }
        let first = self.entries.partition_point(|entry| entry.changed.revision <= revision);
        let node_entries = self.entries.range(first..).filter(|entry| entry.node == node);
        let mut changes: Vec<_> = node_entries.map(|entry| entry.changed.clone()).collect();
        // An object that moves between two nodes with the same fingerprint is recorded twice.
        changes.dedup();
        Some(changes)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::{registry, resources::PODS};
    use serde_json::json;

    use super::*;
    use crate::{
        cache::{Change, decode_object, snapshot::node_field_index},
        encryption::Encryption,
    };

    #[test]
    fn log_returns_none_outside_its_scope_or_retention() {
        let pods = registry::find_by_key(&PODS).unwrap();
        let field = node_field_index(pods).unwrap();
        let mut log = NodeChanges::new(field);
        let start = Instant::now();
        for (revision, recorded) in [(5, start), (6, start + RETENTION)] {
            let stored =
                json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n"}}).to_string().into();
            let pod = decode_object(
                &Encryption::default(),
                pods,
                "/registry/pods/a/p",
                &stored,
                revision,
            )
            .unwrap();
            log.record(&Event::new(revision, Change::Put(Arc::new(pod), None)), recorded);
        }
        let count = |log: &NodeChanges, node: &str, revision| {
            Some(log.after(&WatchScope::Field(field, node.into()), revision)?.len())
        };
        assert_eq!(
            [count(&log, "n", 4), count(&log, "other", 4), count(&log, "", 4)],
            [Some(2), Some(0), None]
        );
        assert_eq!(log.after(&WatchScope::Field(field + 1, "n".into()), 4), None);
        log.expire(start + RETENTION);
        assert_eq!([count(&log, "n", 4), count(&log, "n", 5)], [None, Some(1)]);
        log.reset(9);
        assert_eq!([count(&log, "n", 8), count(&log, "n", 9)], [None, Some(0)]);
    }
}

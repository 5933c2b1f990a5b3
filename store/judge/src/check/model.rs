//! The sequential specification of the store: a single copy that executes one request at a time.

use std::collections::BTreeMap;

use crate::history::{Call, CallResponse, Entry, Key, Outcome, Step};

/// The state of the store: all keys and the current revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Model {
    /// The last revision.
    pub revision: i64,
    pub entries: BTreeMap<Key, Entry>,
}

impl Default for Model {
    fn default() -> Self {
        // Like a new etcd, an empty store is at revision 1.
        Self { revision: 1, entries: BTreeMap::new() }
    }
}

impl Model {
    /// Executes a request atomically, creating at most one revision.
    pub fn run(&mut self, call: &Call) -> CallResponse {
        let mod_revision = |key: &Key| self.entries.get(key).map_or(0, |entry| entry.mod_revision);
        let succeeded = call.compares.iter().all(|(key, revision)| mod_revision(key) == *revision);
        let steps = if succeeded { &call.success } else { &call.failure };
        let next_revision = self.revision + 1;
        let mut changed = false;
        let outcomes =
            steps.iter().map(|step| self.step(step, next_revision, &mut changed)).collect();
        self.revision += i64::from(changed);
        CallResponse { revision: self.revision, succeeded, outcomes }
    }

    fn step(&mut self, step: &Step, next_revision: i64, changed: &mut bool) -> Outcome {
        match step {
            Step::Put(key, value) => {
                *changed = true;
                let created_entry = Entry {
                    value: *value,
                    create_revision: next_revision,
                    mod_revision: next_revision,
                    version: 1,
                };
                let update = |entry: &mut Entry| {
                    *entry = Entry {
                        create_revision: entry.create_revision,
                        version: entry.version + 1,
                        ..created_entry
                    }
                };
                self.entries.entry(*key).and_modify(update).or_insert(created_entry);
                Outcome::Put
            }
            Step::Delete(key) => {
                let removed = self.entries.remove(key).is_some();
                *changed |= removed;
                Outcome::Deleted(i64::from(removed))
            }
            Step::Get(key) => Outcome::Got(self.entries.get(key).copied()),
        }
    }
}

//! Fingerprints of the state after each recent log entry, which members compare to detect
//! divergence.
//!
//! A digest is the wrapping sum of one hash for each live key and one for the users and roles. It
//! therefore depends only on what a client can read, not on compactions, snapshots or restores, and
//! a write updates it in constant time. Nothing is stored: applying records how each entry changes
//! the sum, and one scan of the live keys turns these changes into digests.

use std::collections::VecDeque;
use std::io::ErrorKind;

use bytes::Bytes;
use kontiki_proto::mvccpb::KeyValue;
use tokio_util::sync::CancellationToken;

use super::apply::Change;
use super::database::{Memory, StateError};
use super::keys::{self, Version};
use super::store::State;
use super::view;
use crate::auth::Auth;
use crate::mvcc::range::KeyRange;

/// Number of entries whose fingerprints are kept, at 16 bytes each. More than the log retains by
/// default.
const ENTRIES_MAX: usize = 16 * 1024;

/// A summary of the state. Members that have applied the same entries have equal fingerprints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) revision: i64,
    pub(crate) digest: u64,
}

/// Combines a word into a hash, with SplitMix64's finalizer. CRCs are linear, so differences in
/// them could cancel out in a sum.
fn mix(hash: u64, word: u64) -> u64 {
    let mixed = (hash ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn checksum(bytes: &[u8]) -> u64 {
    (bytes.len() as u64) << 32 | u64::from(crc32fast::hash(bytes))
}

/// A key's term in the digest; zero for a tombstone. This is part of the peer protocol and must
/// never change.
fn hash_key(stored: &Version<'_>) -> u64 {
    if stored.version == 0 {
        return 0;
    }
    let numbers = [stored.create_revision, stored.mod_revision, stored.version, stored.lease]
        .map(i64::cast_unsigned);
    [checksum(stored.key), checksum(stored.value)].into_iter().chain(numbers).fold(0, mix)
}

/// The term of the users and roles in the digest. Like [`hash_key`], it must never change.
fn hash_auth(auth: &Auth) -> u64 {
    mix(0, checksum(&auth.encode()))
}

/// The effect of one entry on the fingerprint.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryDelta {
    index: u64,
    revision: i64,
    /// The change in the digest; `None` after a deletion that was too large to read the deleted
    /// values.
    delta: Option<u64>,
}

/// Collects the deltas of the entries that are being applied.
#[derive(Default)]
pub(super) struct Recorder {
    deltas: Vec<EntryDelta>,
    delta: u64,
    is_incomplete: bool,
}

impl Recorder {
    pub(super) fn record_change(&mut self, change: &Change) {
        self.is_incomplete |= !change.is_whole;
        let hash = |kv: Option<&KeyValue>| kv.map_or(0, |kv| hash_key(&kv.into()));
        for event in &change.events {
            self.delta = self
                .delta
                .wrapping_add(hash(event.kv.as_ref()))
                .wrapping_sub(hash(event.prev_kv.as_ref()));
        }
    }

    pub(super) fn replace_auth(&mut self, before: &Auth, after: &Auth) {
        self.delta = self.delta.wrapping_add(hash_auth(after)).wrapping_sub(hash_auth(before));
    }

    pub(super) fn end_entry(&mut self, index: u64, revision: i64) {
        let delta = std::mem::take(&mut self.delta);
        let is_incomplete = std::mem::take(&mut self.is_incomplete);
        self.deltas.push(EntryDelta { index, revision, delta: (!is_incomplete).then_some(delta) });
    }

    pub(super) fn take(&mut self) -> Vec<EntryDelta> {
        std::mem::take(&mut self.deltas)
    }
}

/// The fingerprints of consecutive entries, up to the last applied one. Changes only while
/// [`State::memory`] is write-locked.
#[derive(Default)]
pub(super) struct Window {
    /// The last applied index; `None` for an empty state.
    last: Option<u64>,
    /// Oldest first. The digests are relative to `offset`.
    relative: VecDeque<Fingerprint>,
    /// `None` until the keys have been scanned.
    offset: Option<u64>,
    /// Counts restarts, so that a scan that began before one is discarded.
    generation: u64,
}

impl Window {
    /// Starts over with a state that was opened or installed.
    pub(super) fn load(&mut self, memory: &Memory) {
        self.restart(memory.applied.map(|applied| applied.index), memory.revision);
    }

    fn restart(&mut self, last: Option<u64>, revision: i64) {
        self.last = last;
        self.relative.clear();
        self.relative.push_back(Fingerprint { revision, digest: 0 });
        self.offset = None;
        self.generation += 1;
    }

    pub(super) fn extend(&mut self, deltas: Vec<EntryDelta>) {
        for EntryDelta { index, revision, delta } in deltas {
            let is_next = self.last.is_some_and(|last| last + 1 == index);
            let Some((previous, delta)) =
                self.relative.back().copied().zip(delta).filter(|_| is_next)
            else {
                self.restart(Some(index), revision);
                continue;
            };
            if self.relative.len() == ENTRIES_MAX {
                self.relative.pop_front();
            }
            self.relative
                .push_back(Fingerprint { revision, digest: previous.digest.wrapping_add(delta) });
            self.last = Some(index);
        }
    }

    fn at(&self, index: u64) -> Option<Fingerprint> {
        let age = usize::try_from(self.last?.checked_sub(index)?).ok()?;
        let relative = self.relative.iter().nth_back(age)?;
        Some(Fingerprint { digest: relative.digest.wrapping_add(self.offset?), ..*relative })
    }
}

impl State {
    /// The index of the last applied entry.
    pub(crate) fn last_applied(&self) -> Option<u64> {
        self.fingerprints.lock().last
    }

    /// The fingerprint after the entry at `index`; `None` if that entry is not recent or
    /// [`Self::scan_digest`] is due.
    pub(crate) fn fingerprint(&self, index: u64) -> Option<Fingerprint> {
        self.fingerprints.lock().at(index)
    }

    /// Whether [`Self::scan_digest`] is due: after the state was opened or replaced, or a large
    /// range was deleted.
    pub(crate) fn needs_scan(&self) -> bool {
        self.fingerprints.lock().offset.is_none()
    }

    /// Reads every live key to compute the digest, while entries are being applied. The scan stays
    /// due if it overlaps with a compaction or a snapshot. Blocks until it is done or `stop` is
    /// cancelled, unless another thread is scanning.
    pub(crate) fn scan_digest(&self, stop: &CancellationToken) {
        let Some(_guard) = self.scanning.try_lock() else { return };
        if let Err(error) = self.try_scan_digest(stop)
            && !stop.is_cancelled()
        {
            drop(self.report_read_error(&error));
        }
    }

    fn try_scan_digest(&self, stop: &CancellationToken) -> Result<(), StateError> {
        let memory = self.memory();
        let window = self.fingerprints.lock();
        let Some(relative) = window.relative.back().copied() else { return Ok(()) };
        let generation = window.generation;
        drop(window);
        let database = self.database();
        let mut digest = hash_auth(&memory.auth);
        drop(memory);

        let everything = KeyRange::new(&Bytes::from_static(b"\0"), &Bytes::from_static(b"\0"));
        let mut compacted = None;
        view::for_each_record(
            &database,
            &everything,
            relative.revision,
            usize::MAX,
            |key, revision, record| {
                if stop.is_cancelled() {
                    return Err(StateError::Io(ErrorKind::Interrupted.into()));
                }
                // The iterator exists by now, and later compactions do not affect it.
                compacted.get_or_insert_with(|| self.compacted());
                let key = keys::unescaped(key);
                let stored = Version::decode(&key, revision, record)
                    .ok_or(StateError::Damaged("version"))?;
                digest = digest.wrapping_add(hash_key(&stored));
                Ok(())
            },
        )?;
        let is_complete = compacted.unwrap_or_else(|| self.compacted()) <= relative.revision;
        let mut window = self.fingerprints.lock();
        if is_complete && window.generation == generation {
            window.offset = Some(digest.wrapping_sub(relative.digest));
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::kontiki::store::v1::{AuthChange, auth_change, proposal::Operation};

    use super::*;
    use crate::limits::RECENT_EVENTS_BYTES_MAX;
    use crate::state::tests::TestState;

    /// Returns the current fingerprint, after checking that a new scan yields the same as the
    /// recorded changes.
    pub fn verified(state: &State) -> Option<Fingerprint> {
        let recorded = state.fingerprint(state.last_applied()?);
        state.scan_digest(&CancellationToken::new());
        let scanned = state.fingerprint(state.last_applied()?).unwrap();
        assert_eq!(recorded.unwrap_or(scanned), scanned);
        Some(scanned)
    }

    fn after(operations: &[Operation]) -> Fingerprint {
        let mut store = TestState::new();
        let state = store.state.clone().unwrap();
        for operation in operations {
            store.apply(std::slice::from_ref(operation));
            verified(&state);
        }
        verified(&state).unwrap()
    }

    fn put(key: &'static str, value: impl Into<Bytes>) -> Operation {
        Operation::Put(pb::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        })
    }

    #[test]
    fn fingerprint_covers_keys_values_order_and_users() {
        let user = auth_change::Change::UserAdd(pb::AuthUserAddRequest {
            name: "u".into(),
            ..Default::default()
        });
        let original = after(&[put("a", "1"), put("b", "2")]);
        assert_eq!(after(&[put("a", "1"), put("b", "2")]), original);
        for other in [
            vec![put("a", "1"), put("c", "2")],
            vec![put("a", "1"), put("b", "3")],
            vec![put("a", "2"), put("b", "1")],
            vec![put("b", "2"), put("a", "1")],
            vec![put("a", "1"), put("b", "2"), Operation::Auth(AuthChange { change: Some(user) })],
        ] {
            assert_ne!(after(&other), original, "{other:?}");
        }
    }

    /// Members of different releases compare digests, so a change would stop members during an
    /// upgrade.
    #[test]
    fn digest_is_stable_across_releases() {
        assert_eq!(
            after(&[put("a", "1"), put("b", "2")]),
            Fingerprint { revision: 3, digest: 0x7f96_1e04_5a3e_3e1c }
        );
    }

    #[test]
    fn deletion_without_values_yields_no_wrong_fingerprint() {
        let large = || vec![1; RECENT_EVENTS_BYTES_MAX];
        let delete =
            pb::DeleteRangeRequest { key: "a".into(), range_end: "d".into(), prev_kv: false };
        after(&[
            put("a", large()),
            put("b", large()),
            put("c", "1"),
            put("d", "1"),
            Operation::DeleteRange(delete),
        ]);
    }

    #[test]
    fn snapshot_replaces_the_fingerprints() {
        let mut sender = TestState::new();
        let mut receiver = TestState::new();
        sender.apply(&[put("a", "1")]);
        sender.apply(&[put("a", "2")]);
        receiver.apply(&[put("b", "1")]);
        let source = sender.state.clone().unwrap();
        let state = receiver.state.clone().unwrap();
        verified(&state);
        let checkpoint = state.outgoing_directory();
        source.database().checkpoint(checkpoint.path()).unwrap();
        state.install(checkpoint.path()).unwrap();
        assert_eq!(verified(&state), verified(&source));
        assert_eq!(state.fingerprint(1), None);
    }

    #[test]
    fn window_keeps_a_bounded_number_of_recent_entries() {
        let mut window = Window::default();
        let last = ENTRIES_MAX as u64 + 10;
        window.extend(
            (1..=last)
                .map(|index| EntryDelta { index, revision: index.cast_signed(), delta: Some(1) })
                .collect(),
        );
        assert_eq!(window.at(last), None, "the keys have not been scanned");
        window.offset = Some(101);
        assert_eq!(window.at(11), Some(Fingerprint { revision: 11, digest: 111 }));
        assert_eq!([window.at(10), window.at(last + 1)], [None, None]);
    }
}

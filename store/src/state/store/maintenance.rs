//! Maintenance of the state's files: compaction cleanup, flushes, and sending and installing snapshots.

use std::path::Path;
use std::sync::Arc;

use super::{Known, State};
use crate::directory::DirectoryGuard;
use crate::fail_points::{self, FailPoint};
use crate::log_version::Versions;
use crate::metrics::changes::Cleaning;
use crate::raft::types::{LogId, Membership, StoredMembership};
use crate::state::compact::Pace;
use crate::state::database::{CLEANED, Database, StateError};
use crate::state::directories;

impl State {
    /// Cleans up after compaction. Blocks; returns at once where another thread is at it.
    pub fn clean(&self, pace: &Pace) {
        // Whoever has compacted meanwhile found somebody at it and went away: what is left of theirs would stay until the next time,
        // and with it an alarm that lets nobody write.
        while !self.is_clean()
            && let Some(_alone) = self.cleaning.try_lock()
            && self.clean_alone(pace)
        {}
    }

    /// Whether everything that was compacted has gone from the disk.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        let compacted = self.compacted();
        self.database().number(CLEANED).is_ok_and(|cleaned| cleaned >= compacted)
    }

    /// The same, but waits where another thread is at it: afterwards nothing is left. Blocks.
    pub fn clean_all(&self, pace: &Pace) {
        let alone = self.cleaning.lock();
        let is_done = self.clean_alone(pace);
        drop(alone);
        if is_done {
            self.clean(pace);
        }
    }

    /// Returns whether it came to an end by itself.
    fn clean_alone(&self, pace: &Pace) -> bool {
        let (mut cleaning, compacted, database) = (Cleaning::begin(&self.changes), self.compacted(), self.database());
        let rest = |removed| {
            cleaning.removed(removed);
            // What a snapshot has replaced meanwhile is nobody's any more.
            let goes_on = pace.rest() && Arc::ptr_eq(&database, &self.database());
            cleaning.go_on();
            goes_on
        };
        self.hashes.keep(self, &database, compacted);
        match crate::state::compact::clean(&database, compacted, pace.step, rest) {
            Ok(Some(removed)) => {
                cleaning.removed(removed);
                let took = cleaning.end();
                tracing::info!(compact_revision = compacted, ?took, "finished scheduled compaction");
                true
            }
            Ok(None) => !pace.stop.is_cancelled(),
            Err(error) => {
                tracing::warn!(%error, "cannot clean up after compaction");
                drop(self.unreadable(&error));
                false
            }
        }
    }

    /// Puts a membership in the place of the one that the log says, at the last applied position.
    pub fn replace_membership(&self, membership: Membership) -> Result<(), StateError> {
        let mut memory = self.memory.write();
        memory.membership = StoredMembership::new(memory.applied, membership);
        *self.known.write() = Known::of(&memory, self.identity.member_id);
        crate::state::apply::write_membership(&self.database(), &memory.membership)
    }

    /// Writes everything applied so far to disk; returns up to where.
    pub fn flush(&self) -> Result<(Option<LogId>, StoredMembership), StateError> {
        let applied = self.applied();
        self.database().flush()?;
        Ok(applied)
    }

    /// Bytes of the database that are in memory alone.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.budget.buffered_bytes()
    }

    /// A directory into which a snapshot may be received.
    pub fn incoming(&self) -> Result<DirectoryGuard, StateError> {
        let number = rand::random::<u64>();
        let path = self.root.join(format!("incoming-{number:016x}"));
        std::fs::create_dir(&path)?;
        Ok(DirectoryGuard::new(path))
    }

    /// A path for a checkpoint that is being sent.
    #[must_use]
    pub fn outgoing(&self) -> DirectoryGuard {
        DirectoryGuard::new(self.root.join(format!("outgoing-{:016x}", rand::random::<u64>())))
    }

    /// Looks at the files as whoever gets them as a snapshot does. Where they are damaged the member ends. Blocks for long.
    pub fn examine(&self) {
        let copy = self.outgoing();
        let examined = self.database().checkpoint(copy.path()).and_then(|()| Database::open(copy.path(), &self.budget)?.verify());
        if let Err(error) = examined {
            drop(self.unreadable(&error));
        }
    }

    /// Replaces the state by a received directory, in one step.
    pub fn install(&self, received: &Path) -> Result<(), StateError> {
        let name = format!("state-{:016x}", rand::random::<u64>());
        let path = self.root.join(&name);
        std::fs::rename(received, &path)?;
        let database = Database::open(&path, &self.budget)?;
        let mut memory = database.load()?;
        memory.versions = Versions::new(memory.versions.cluster, self.versions().own)?;
        tracing::info!("applySnapshot: opened snapshot backend");
        fail_points::reach(FailPoint::AfterOpenSnapshot);
        directories::switch(&self.root, &name)?;
        let index = memory.applied.map_or(0, |applied| applied.index);
        let revision = memory.revision;
        let replaced = {
            let mut current = self.memory.write();
            // Held until everything that a read looks at has changed.
            let mut known = self.known.write();
            if known.auth != memory.auth {
                // Nothing says whose password has changed, or who was removed and made anew, in the entries that are left out.
                self.tokens.forget(None);
            }
            *known = Known::of(&memory, self.identity.member_id);
            let replaced = std::mem::replace(&mut *self.database.write(), Arc::new(database));
            *current = memory;
            self.recent.write().clear();
            self.parking.skip_to(revision);
            self.revision.send_replace(revision);
            self.parking.announce();
            replaced
        };
        replaced.replaced();
        self.applied.send_replace(index);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;
    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::kontiki::store::v1::auth_change::Change;
    use kontiki_proto::kontiki::store::v1::proposal::Operation;
    use kontiki_proto::kontiki::store::v1::{AuthChange, AuthToken};

    use crate::mvcc::range::KeyRange;
    use crate::state::tests::Real;
    use crate::watch::parking::Parked;

    #[test]
    fn a_parked_watch_looks_through_what_a_snapshot_brings() {
        let (mut sender, mut receiver) = (Real::new(), Real::new());
        let put = |key: &'static str| Operation::Put(pb::PutRequest { key: key.into(), ..Default::default() });
        sender.apply(&[put("other"), put("watched"), put("other")]);
        receiver.apply(&[put("other")]);
        let state = receiver.state.clone().unwrap();
        let mut parked = Parked::new(state.parking.clone());
        parked.park(7, KeyRange::new(&"watched".into(), &"".into()), (), |_, _| true).unwrap();
        let checkpoint = state.outgoing();
        sender.state.as_ref().unwrap().database().checkpoint(checkpoint.path()).unwrap();
        state.install(checkpoint.path()).unwrap();
        assert!(parked.stirred().now_or_never().is_some());
        assert_eq!(parked.take_woken(), [(7, (), 3)]);
    }

    #[test]
    fn a_token_ends_with_its_password_also_where_a_snapshot_brings_the_new_one() {
        let auth = |change| Operation::Auth(AuthChange { change: Some(change) });
        let login = [
            auth(Change::UserAdd(pb::AuthUserAddRequest { name: "u".into(), ..Default::default() })),
            auth(Change::Token(AuthToken { user: "u".into(), token: "t".into() })),
        ];
        let (mut sender, mut receiver) = (Real::new(), Real::new());
        sender.apply(&login);
        receiver.apply(&login);
        let state = receiver.state.clone().unwrap();
        let counts_after_snapshot = |sender: &Real| {
            let checkpoint = state.outgoing();
            sender.state.as_ref().unwrap().database().checkpoint(checkpoint.path()).unwrap();
            state.install(checkpoint.path()).unwrap();
            state.tokens().read("t", std::time::Instant::now()).is_ok()
        };
        assert!(counts_after_snapshot(&sender), "the users are as they were");
        let change = pb::AuthUserChangePasswordRequest { name: "u".into(), ..Default::default() };
        sender.apply(&[auth(Change::UserChangePassword(change))]);
        assert!(!counts_after_snapshot(&sender));
    }
}

//! The released names of renamed methods in [`crate::state`].

use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::mvccpb::KeyValue;

use crate::directory::DirectoryGuard;
use crate::log_version::LogVersion;
use crate::state::compact::Throttle;
use crate::state::database::{Database, Lease, Memory, StateError};
use crate::state::keys::Version;
use crate::state::lookups::LookupCache;
use crate::state::shared::SharedResponse;
use crate::state::store::State;
use crate::state::view::ScanResult;

#[doc(hidden)]
impl LookupCache {
    pub fn forget(&mut self, key: &Bytes) {
        self.invalidate(key);
    }
}

#[doc(hidden)]
impl StateError {
    #[must_use]
    pub fn is_damage(&self) -> bool {
        self.is_corruption()
    }
}

#[doc(hidden)]
impl Lease {
    #[must_use]
    pub fn is_meant(&self, granted: u64) -> bool {
        self.matches_grant(granted)
    }
}

#[doc(hidden)]
impl Memory {
    #[must_use]
    pub fn alarmed(&self, kind: pb::AlarmType) -> bool {
        self.has_alarm(kind)
    }
}

#[doc(hidden)]
impl Database {
    pub fn number(&self, key: &[u8]) -> Result<i64, StateError> {
        self.read_i64(key)
    }

    #[must_use]
    pub fn description_bytes(&self) -> u64 {
        self.metadata_bytes()
    }

    pub fn replaced(&self) {
        self.mark_replaced();
    }
}

#[doc(hidden)]
impl Throttle {
    pub fn rest(&self) -> bool {
        self.wait()
    }
}

#[doc(hidden)]
impl<'a> Version<'a> {
    #[must_use]
    pub fn of(key: &'a [u8], mod_revision: i64, record: &'a [u8]) -> Option<Self> {
        Self::decode(key, mod_revision, record)
    }
}

#[doc(hidden)]
impl State {
    pub fn keep_to(&self, supported: LogVersion) -> Result<(), StateError> {
        self.limit_log_version(supported)
    }

    pub fn announce(&self) {
        self.notify_subscribers();
    }

    #[must_use]
    pub fn alarmed(&self, kind: pb::AlarmType) -> bool {
        self.has_alarm(kind)
    }

    pub fn clean(&self, throttle: &Throttle) {
        self.compact_physically(throttle);
    }

    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.is_compaction_finished()
    }

    pub fn clean_all(&self, throttle: &Throttle) {
        self.finish_compaction(throttle);
    }

    pub fn incoming(&self) -> Result<DirectoryGuard, StateError> {
        self.create_incoming_directory()
    }

    #[must_use]
    pub fn outgoing(&self) -> DirectoryGuard {
        self.outgoing_directory()
    }

    pub fn examine(&self) {
        self.verify();
    }
}

#[doc(hidden)]
impl ScanResult {
    #[must_use]
    pub fn of_one(found: Option<KeyValue>, limit: Option<usize>) -> Self {
        Self::from_lookup(found, limit)
    }
}

#[doc(hidden)]
impl SharedResponse {
    #[must_use]
    pub fn pieces(&self) -> &[Bytes] {
        self.chunks()
    }
}

//! The released names of renamed methods in [`crate::auth`].

use std::time::Instant;

use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use wire_pb::auth_change::Change;

use crate::auth::permissions::Interval;
use crate::auth::tokens::Tokens;
use crate::auth::{Auth, Caller};
use crate::error::Error;

#[doc(hidden)]
impl Caller {
    #[must_use]
    pub fn by_name(&self) -> Self {
        self.without_revision()
    }
}

#[doc(hidden)]
impl Auth {
    #[must_use]
    pub fn of_message(stored: wire_pb::Auth) -> Self {
        Self::from_message(stored)
    }

    pub fn admin(&self, caller: &Caller) -> Result<(), Error> {
        self.check_admin(caller)
    }

    pub fn is_known(&self, caller: &Caller) -> Result<(), Error> {
        self.check_authenticated(caller)
    }

    pub fn password_of(&self, name: &str) -> Result<&str, Error> {
        self.password_hash(name)
    }

    pub fn change(&mut self, caller: &Caller, change: &Change) -> Result<(), Error> {
        self.apply_change(caller, change)
    }

    pub fn read(&self, caller: &Caller, key: &Bytes, range_end: &Bytes) -> Result<(), Error> {
        self.authorize_read(caller, key, range_end)
    }

    pub fn write(&self, caller: &Caller, key: &Bytes) -> Result<(), Error> {
        self.authorize_write(caller, key)
    }

    pub fn put(&self, caller: &Caller, request: &pb::PutRequest) -> Result<(), Error> {
        self.authorize_put(caller, request)
    }

    pub fn delete(&self, caller: &Caller, request: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.authorize_delete(caller, request)
    }

    pub fn txn(&self, caller: &Caller, request: &pb::TxnRequest) -> Result<(), Error> {
        self.authorize_txn(caller, request)
    }
}

#[doc(hidden)]
impl Interval {
    #[must_use]
    pub fn is_sound(key: &Bytes, range_end: &Bytes) -> bool {
        Self::is_valid(key, range_end)
    }
}

#[doc(hidden)]
impl Tokens {
    pub fn make(
        &self,
        user: &str,
        revision: u64,
        index: u64,
        now_unix: u64,
    ) -> Result<String, Error> {
        self.issue(user, revision, index, now_unix)
    }

    #[must_use]
    pub fn are_remembered(&self) -> bool {
        self.needs_replication()
    }

    pub fn remember(&self, user: &str, token: &str, now: Instant) {
        self.store(user, token, now);
    }

    pub fn forget(&self, user: Option<&str>) {
        self.invalidate(user);
    }

    pub fn read(&self, token: &str, now: Instant) -> Result<Caller, Error> {
        self.verify(token, now)
    }
}

//! Cluster-wide state replicated through the log: members, alarms, users and the API version.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_proto::etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request};
use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;
use wire_pb::auth_change::Change;
use wire_pb::proposal::Operation;

use super::apply::Writer;
use super::database::{ALARMS, ATTRIBUTES, AUTH, CLUSTER_VERSION, REMOVED};
use crate::auth::{Auth, Caller};
use crate::error::Error;
use crate::raft::types::Membership;

impl Writer<'_> {
    /// Checks that the active alarms and the caller's permissions allow an operation.
    pub(super) fn allowed(&self, caller: &Caller, operation: &Operation) -> Result<(), Error> {
        use Operation::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        let about_keys = matches!(
            operation,
            Put(_) | DeleteRange(_) | Txn(_) | Compact(_) | LeaseGrant(_) | LeaseRevoke(_)
        );
        if about_keys && self.memory.alarmed(pb::AlarmType::Corrupt) {
            return Err(Error::Corrupt);
        }
        self.permitted(caller, operation)?;
        let takes_room = match operation {
            Put(_) | LeaseGrant(_) => true,
            Txn(request) => puts(request),
            _ => false,
        };
        if takes_room && self.memory.alarmed(pb::AlarmType::Nospace) {
            Err(Error::NoSpace)
        } else {
            Ok(())
        }
    }

    fn permitted(&self, caller: &Caller, operation: &Operation) -> Result<(), Error> {
        let auth = &self.memory.auth;
        if !auth.enabled || *caller == Caller::Trusted {
            return Ok(());
        }
        match operation {
            Operation::Put(request) => {
                auth.put(caller, request)?;
                self.may_attach(auth, caller, request.lease)
            }
            Operation::DeleteRange(request) => auth.delete(caller, request),
            Operation::Txn(request) => {
                auth.txn(caller, request)?;
                let mut leases = BTreeSet::new();
                attached(request, &mut leases);
                leases.into_iter().try_for_each(|lease| self.may_attach(auth, caller, lease))
            }
            Operation::LeaseRevoke(request) => {
                auth.user(caller)?;
                self.may_attach(auth, caller, request.id)
            }
            // Only requires an authenticated client.
            Operation::LeaseGrant(_) => auth.user(caller).map(drop),
            Operation::Alarm(_)
            | Operation::Compact(_)
            | Operation::ClusterVersion(_)
            | Operation::RaiseLogVersion(_) => auth.admin(caller),
            // Authorized when executed, or proposed only by members themselves.
            Operation::Auth(_)
            | Operation::Attributes(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::FirstRevision(_) => Ok(()),
        }
    }

    /// Using or revoking a lease requires write permission on all keys attached to it.
    fn may_attach(&self, auth: &Auth, caller: &Caller, lease: i64) -> Result<(), Error> {
        let keys = self
            .memory
            .leases
            .get(&lease)
            .filter(|_| auth.admin(caller).is_err())
            .map(|lease| &lease.keys);
        keys.into_iter().flatten().try_for_each(|key| auth.write(caller, key))
    }

    /// Stores a member's published attributes.
    pub(super) fn attributes(&mut self, attributes: wire_pb::Attributes) {
        self.put_meta(&member_key(ATTRIBUTES, attributes.member_id), attributes.encode_to_vec());
        self.memory.attributes.insert(attributes.member_id, attributes);
    }

    /// Records the members that `next` removes, whose IDs can never rejoin, and clears their
    /// alarms.
    pub(super) fn note_removed(&mut self, next: &Membership) {
        let before: Vec<u64> =
            self.memory.membership.membership().nodes().map(|(id, _)| *id).collect();
        let raised = self.memory.alarms.len();
        for id in before {
            if next.get_node(&id).is_none() {
                self.put_meta(&member_key(REMOVED, id), vec![]);
                self.memory.removed.insert(id);
                self.memory.alarms.retain(|(_, member)| *member != id);
            }
        }
        if self.memory.alarms.len() < raised {
            self.put_alarms();
        }
    }

    /// Persists the alarms. They affect how entries are applied, so a restarted member must have
    /// the same set as the others.
    fn put_alarms(&mut self) {
        let alarms = alarms(&self.memory.alarms);
        self.put_meta(ALARMS, pb::AlarmResponse { header: None, alarms }.encode_to_vec());
    }

    /// Raises or clears an alarm and returns the affected alarms.
    pub(super) fn alarm(&mut self, request: pb::AlarmRequest) -> Vec<pb::AlarmMember> {
        let alarm = pb::AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let concerned = match request.action() {
            AlarmAction::Get => return vec![],
            // Ignore an alarm that was proposed before its member was removed but is applied
            // afterwards.
            AlarmAction::Activate if self.memory.removed.contains(&alarm.member_id) => {
                return vec![];
            }
            AlarmAction::Activate => {
                self.memory.alarms.insert((alarm.alarm, alarm.member_id));
                vec![alarm]
            }
            AlarmAction::Deactivate
                if self.memory.alarms.remove(&(alarm.alarm, alarm.member_id)) =>
            {
                vec![alarm]
            }
            AlarmAction::Deactivate => return vec![],
        };
        self.put_alarms();
        concerned
    }

    /// Stores the API version that all members serve.
    pub(super) fn cluster_version(&mut self, version: wire_pb::ClusterVersion) {
        self.put_meta(CLUSTER_VERSION, version.encode_to_vec());
        self.memory.cluster_version = version;
    }

    /// Changes users, roles or permissions.
    pub(super) fn auth(
        &mut self,
        caller: &Caller,
        request: &wire_pb::AuthChange,
    ) -> Result<(), Error> {
        let change = request.change.as_ref().ok_or(Error::InvalidAuthManagement)?;
        let mut next = Auth::clone(&self.memory.auth);
        next.change(caller, change)?;
        match change {
            Change::Token(token) => {
                self.applied.tokens.push((token.user.clone(), token.token.clone()))
            }
            Change::Disable(_) => self.end_tokens(None),
            Change::UserDelete(request) => self.end_tokens(Some(&request.name)),
            Change::UserChangePassword(request) => self.end_tokens(Some(&request.name)),
            _ => {}
        }
        if next != *self.memory.auth {
            self.put_meta(AUTH, next.encode());
            self.recorder.replace_auth(&self.memory.auth, &next);
            self.memory.auth = Arc::new(next);
        }
        Ok(())
    }

    /// Invalidates the tokens of `user`, or of all users if `None`. Includes tokens that were
    /// issued earlier in this batch and are not registered yet.
    fn end_tokens(&mut self, user: Option<&str>) {
        self.applied.tokens.retain(|(name, _)| user.is_some_and(|user| name != user));
        self.applied.tokens_over.push(user.map(str::to_owned));
    }
}

/// Converts alarms to their protobuf form.
#[must_use]
pub fn alarms(raised: &std::collections::BTreeSet<(i32, u64)>) -> Vec<pb::AlarmMember> {
    raised
        .iter()
        .map(|(alarm, member_id)| pb::AlarmMember { member_id: *member_id, alarm: *alarm })
        .collect()
}

/// The leases that a transaction might attach keys to.
fn attached(request: &pb::TxnRequest, leases: &mut BTreeSet<i64>) {
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) => drop(leases.insert(put.lease)),
            Some(Request::RequestTxn(nested)) => attached(nested, leases),
            _ => {}
        }
    }
}

fn puts(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => puts(nested),
        _ => false,
    })
}

fn member_key(prefix: &[u8], member: u64) -> Vec<u8> {
    let mut key = prefix.to_vec();
    key.extend_from_slice(&member.to_be_bytes());
    key
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::state::tests::Real;

    #[test]
    fn password_change_invalidates_token_issued_in_same_batch() {
        let token = |user: &str, token: &str| {
            Change::Token(wire_pb::AuthToken { user: user.into(), token: token.into() })
        };
        let changes = [
            Change::UserAdd(pb::AuthUserAddRequest { name: "u".into(), ..Default::default() }),
            token("u", "before"),
            token("v", "other"),
            Change::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: "u".into(),
                ..Default::default()
            }),
            token("u", "after"),
        ];
        let mut real = Real::new();
        let results = real.apply(
            &changes.map(|change| Operation::Auth(wire_pb::AuthChange { change: Some(change) })),
        );
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        let counts = |token: &str| {
            real.state.as_ref().unwrap().tokens().read(token, std::time::Instant::now()).is_ok()
        };
        assert_eq!(["before", "other", "after"].map(counts), [false, true, true]);
    }
}

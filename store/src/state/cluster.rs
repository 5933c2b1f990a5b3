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
    pub(super) fn check_allowed(
        &self,
        caller: &Caller,
        operation: &Operation,
    ) -> Result<(), Error> {
        use Operation::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        let is_key_operation = matches!(
            operation,
            Put(_) | DeleteRange(_) | Txn(_) | Compact(_) | LeaseGrant(_) | LeaseRevoke(_)
        );
        if is_key_operation && self.memory.has_alarm(pb::AlarmType::Corrupt) {
            return Err(Error::Corrupt);
        }
        self.authorize(caller, operation)?;
        let uses_space = match operation {
            Put(_) | LeaseGrant(_) => true,
            Txn(request) => has_put(request),
            _ => false,
        };
        if uses_space && self.memory.has_alarm(pb::AlarmType::Nospace) {
            Err(Error::NoSpace)
        } else {
            Ok(())
        }
    }

    fn authorize(&self, caller: &Caller, operation: &Operation) -> Result<(), Error> {
        let auth = &self.memory.auth;
        if !auth.enabled || *caller == Caller::Trusted {
            return Ok(());
        }
        match operation {
            Operation::Put(request) => {
                auth.authorize_put(caller, request)?;
                self.may_attach(auth, caller, request.lease)
            }
            Operation::DeleteRange(request) => auth.authorize_delete(caller, request),
            Operation::Txn(request) => {
                auth.authorize_txn(caller, request)?;
                let mut leases = BTreeSet::new();
                collect_leases(request, &mut leases);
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
            | Operation::RaiseLogVersion(_) => auth.check_admin(caller),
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
            .filter(|_| auth.check_admin(caller).is_err())
            .map(|lease| &lease.keys);
        keys.into_iter().flatten().try_for_each(|key| auth.authorize_write(caller, key))
    }

    /// Stores a member's published attributes.
    pub(super) fn set_attributes(&mut self, attributes: wire_pb::Attributes) {
        self.put_meta(&member_key(ATTRIBUTES, attributes.member_id), attributes.encode_to_vec());
        self.memory.attributes.insert(attributes.member_id, attributes);
    }

    /// Records the members that `next` removes, whose IDs can never rejoin, and clears their
    /// alarms.
    pub(super) fn record_removed(&mut self, next: &Membership) {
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
    pub(super) fn update_alarm(&mut self, request: pb::AlarmRequest) -> Vec<pb::AlarmMember> {
        let alarm = pb::AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let affected = match request.action() {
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
        affected
    }

    /// Stores the API version that all members serve.
    pub(super) fn set_cluster_version(&mut self, version: wire_pb::ClusterVersion) {
        self.put_meta(CLUSTER_VERSION, version.encode_to_vec());
        self.memory.cluster_version = version;
    }

    /// Changes users, roles or permissions.
    pub(super) fn change_auth(
        &mut self,
        caller: &Caller,
        request: &wire_pb::AuthChange,
    ) -> Result<(), Error> {
        let change = request.change.as_ref().ok_or(Error::InvalidAuthManagement)?;
        let mut next = Auth::clone(&self.memory.auth);
        next.change(caller, change)?;
        match change {
            Change::Token(token) => {
                self.applied.tokens.push((token.user.clone(), token.token.clone()));
            }
            Change::Disable(_) => self.invalidate_tokens(None),
            Change::UserDelete(request) => self.invalidate_tokens(Some(&request.name)),
            Change::UserChangePassword(request) => self.invalidate_tokens(Some(&request.name)),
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
    fn invalidate_tokens(&mut self, user: Option<&str>) {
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
fn collect_leases(request: &pb::TxnRequest, leases: &mut BTreeSet<i64>) {
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) => drop(leases.insert(put.lease)),
            Some(Request::RequestTxn(nested)) => collect_leases(nested, leases),
            _ => {}
        }
    }
}

fn has_put(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => has_put(nested),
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
    use crate::state::tests::TestState;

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
        let mut store = TestState::new();
        let results = store.apply(
            &changes.map(|change| Operation::Auth(wire_pb::AuthChange { change: Some(change) })),
        );
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        let counts = |token: &str| {
            store.state.as_ref().unwrap().tokens().verify(token, std::time::Instant::now()).is_ok()
        };
        assert_eq!(["before", "other", "after"].map(counts), [false, true, true]);
    }
}

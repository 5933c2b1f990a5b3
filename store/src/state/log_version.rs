//! The log version in the state machine: raised by a log entry and stored with the applied state.

use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;

use super::apply::Writer;
use super::database::{LOG_VERSION, StateError};
use super::store::State;
use crate::log_version::{LogVersion, TooOld, Versions};

impl Writer<'_> {
    /// Switches subsequent entries to a newer log version. The members' published versions are not
    /// rechecked, because the stored attributes can differ between members.
    pub(super) fn raise_log_version(
        &mut self,
        raise: wire_pb::RaiseLogVersion,
    ) -> Result<(), TooOld> {
        let Versions { cluster, own: supported } = self.memory.versions;
        let next = LogVersion::from_wire(raise.version);
        if next > cluster {
            self.memory.versions = Versions::new(next, supported)?;
            self.put_meta(LOG_VERSION, raise.encode_to_vec());
            tracing::info!(
                from = cluster.number(),
                to = next.number(),
                "raised the cluster's log version"
            );
        }
        Ok(())
    }
}

impl State {
    /// The log version as of the last applied entry, and the newest that this member supports.
    #[must_use]
    pub fn versions(&self) -> Versions {
        self.memory().versions
    }

    /// Limits this member to log version `supported`. Fails if the state is already at a newer one.
    pub fn limit_log_version(&self, supported: LogVersion) -> Result<(), StateError> {
        let mut memory = self.memory.write();
        memory.versions = Versions::new(memory.versions.cluster, supported)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;
    use wire_pb::proposal::Operation;

    use super::*;
    use crate::raft::types::{Batch, Entry, LeaderId, LogId, Payload};
    use crate::state::database::META;
    use crate::state::tests::TestState;

    fn raise(version: u32) -> Operation {
        Operation::RaiseLogVersion(wire_pb::RaiseLogVersion { version })
    }

    fn checkpoint(granted: u64, seconds: i64) -> Operation {
        let leases = vec![wire_pb::lease_checkpoint::Remaining { id: 7, seconds, granted }];
        Operation::LeaseCheckpoint(wire_pb::LeaseCheckpoint { leases })
    }

    #[test]
    fn since_log_version_2_stale_checkpoint_does_not_shorten_regranted_lease() {
        let grant = || Operation::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 1000 });
        let cases = [
            (vec![checkpoint(1, 3)], 3),
            (vec![checkpoint(1, 3), raise(2)], 3),
            (vec![raise(2), checkpoint(1, 3)], 1000),
            (vec![raise(2), raise(1), checkpoint(1, 3)], 1000),
            (vec![raise(2), checkpoint(2, 600)], 600),
        ];
        for (operations, left) in cases {
            let mut store = TestState::new();
            store.apply(&[grant()]);
            store.apply(&[
                Operation::LeaseRevoke(wire_pb::LeaseRevoke { id: 7, granted: 0 }),
                grant(),
            ]);
            store.apply(&operations);
            assert_eq!(
                store.state.as_ref().unwrap().leases(),
                [((7, 2), 1000, left)],
                "{operations:?}"
            );
        }
    }

    #[test]
    fn unsupported_entry_is_not_partially_applied() {
        let supported = LogVersion::NEWEST.number();
        let cases = [
            (None, TooOld::Operation(1)),
            (Some(Operation::Auth(wire_pb::AuthChange { change: None })), TooOld::Operation(1)),
            (
                Some(raise(supported + 1)),
                TooOld::Version { cluster: supported + 1, own: supported },
            ),
        ];
        for (unknown, wanted) in cases {
            let put =
                Some(Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() }));
            let proposals = [put, unknown]
                .map(|operation| wire_pb::Proposal { operation, ..Default::default() })
                .into();
            let payload =
                Payload::Normal(Batch(wire_pb::Batch { proposals }.encode_to_vec().into()));
            let entry = Entry {
                log_id: LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index: 1 },
                payload,
            };
            let mut store = TestState::new();
            let applied = store.state.as_ref().unwrap().apply(vec![entry]);
            assert!(
                matches!(applied, Err(StateError::TooOld(why)) if why == wanted),
                "{applied:?}"
            );
            store.state.as_ref().unwrap().flush().unwrap();
            let reopened = store.open();
            assert_eq!(
                (reopened.applied().0, reopened.current_revision()),
                (None, 1),
                "the state stays before the entry, so a newer build can apply it"
            );
        }
    }

    #[test]
    fn newer_log_version_is_rejected_but_not_reported_as_corruption() {
        let store = TestState::new();
        let database = store.state.as_ref().unwrap().database();
        let newer = wire_pb::RaiseLogVersion { version: LogVersion::NEWEST.number() + 1 };
        database
            .db
            .put_cf(&database.family(META).unwrap(), LOG_VERSION, newer.encode_to_vec())
            .unwrap();
        let error = database.load().unwrap_err();
        assert!(
            !error.is_corruption() && error.to_string().contains("too old for its cluster"),
            "{error}"
        );
    }
}

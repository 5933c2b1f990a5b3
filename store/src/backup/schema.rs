//! etcd's storage schema for everything except keys: leases, users, members and the applied index.
//! No I/O.
//!
//! The bucket names match etcd 3.6 (`server/storage/schema` in the etcd repository).

use std::collections::{BTreeMap, BTreeSet};

use kontiki_proto::kontiki::store::v1 as wire_pb;
use kontiki_proto::{authpb, etcdserverpb as pb};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{BackupError, version};
use crate::limits::LEASE_TTL_SECONDS_MAX;
use crate::raft::types::Peer;
use crate::state::database::{Lease, Memory};

/// The bucket with all versions of all keys.
pub const KEYS: &str = "key";
/// The etcd storage version of written snapshots.
pub const STORAGE_VERSION: &str = "3.6.0";

const USERS: &str = "authUsers";
const ROLES: &str = "authRoles";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";

/// A bucket that fits into memory.
pub type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// A lease, as etcd stores it (`leasepb.Lease`).
#[derive(Clone, PartialEq, Eq, Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining: i64,
}

/// A member, as etcd stores it.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct StoredMember {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(default, rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

/// The Raft `ConfState`, as etcd stores it.
#[derive(Serialize)]
struct ConfState {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    voters: BTreeSet<u64>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    learners: BTreeSet<u64>,
    auto_leave: bool,
}

/// Builds all buckets of a state. The key bucket is left empty, because it may not fit in memory.
pub fn buckets(memory: &Memory) -> Result<BTreeMap<&'static str, Pairs>, serde_json::Error> {
    let alarm = |(alarm, member_id): &(i32, u64)| {
        (pb::AlarmMember { member_id: *member_id, alarm: *alarm }.encode_to_vec(), vec![])
    };
    let lease = |(id, lease): (&i64, &Lease)| {
        let stored = StoredLease { id: *id, ttl: lease.ttl, remaining: lease.remaining };
        (id.to_be_bytes().to_vec(), stored.encode_to_vec())
    };
    let removed = |id: &u64| (format!("{id:x}").into_bytes(), b"removed".to_vec());
    let auth = memory.auth.to_message();
    let cluster = match memory.cluster_version.version.as_str() {
        "" => Pairs::new(),
        version => Pairs::from([(b"clusterVersion".to_vec(), version.into())]),
    };
    Ok(BTreeMap::from([
        ("alarm", memory.alarms.iter().map(alarm).collect()),
        ("auth", auth_bucket(&auth)),
        (USERS, auth.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect()),
        (ROLES, auth.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect()),
        ("cluster", cluster),
        (KEYS, Pairs::new()),
        ("lease", memory.leases.iter().map(lease).collect()),
        ("members", members_bucket(memory)?),
        ("members_removed", memory.removed.iter().map(removed).collect()),
        ("meta", meta_bucket(memory)?),
    ]))
}

fn auth_bucket(auth: &wire_pb::Auth) -> Pairs {
    let enabled = (ENABLED.to_vec(), vec![u8::from(auth.enabled)]);
    Pairs::from([enabled, (AUTH_REVISION.to_vec(), auth.revision.to_be_bytes().to_vec())])
}

fn members_bucket(memory: &Memory) -> Result<Pairs, serde_json::Error> {
    let membership = memory.membership.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let member = |(id, peer): (&u64, &Peer)| {
        let attributes = memory.attributes.get(id);
        let stored = StoredMember {
            id: *id,
            peer_urls: peer.urls.clone(),
            is_learner: !voters.contains(id),
            name: attributes.map_or(&peer.name, |attributes| &attributes.name).clone(),
            client_urls: attributes
                .map(|attributes| attributes.client_urls.clone())
                .unwrap_or_default(),
        };
        Ok((format!("{id:x}").into_bytes(), serde_json::to_vec(&stored)?))
    };
    membership.nodes().map(member).collect()
}

fn meta_bucket(memory: &Memory) -> Result<Pairs, serde_json::Error> {
    let membership = memory.membership.membership();
    let voters = membership.voter_ids().collect();
    let learners = membership.non_write_voter_ids().collect();
    let mut meta = Pairs::from([
        (
            b"confState".to_vec(),
            serde_json::to_vec(&ConfState { voters, learners, auto_leave: false })?,
        ),
        (b"storageVersion".to_vec(), STORAGE_VERSION.into()),
    ]);
    if let Some(applied) = &memory.applied {
        meta.insert(CONSISTENT_INDEX.to_vec(), applied.index.to_be_bytes().to_vec());
        meta.insert(b"term".to_vec(), applied.leader_id.term.to_be_bytes().to_vec());
    }
    if memory.compacted > 0 {
        for name in [SCHEDULED_COMPACTION, FINISHED_COMPACTION] {
            meta.insert(name.to_vec(), version::key(memory.compacted, 0, false));
        }
    }
    Ok(meta)
}

/// The parts of a snapshot, other than keys, that the store uses.
#[derive(Debug, Default)]
pub struct SnapshotMetadata {
    /// Users, roles and permissions.
    pub auth: wire_pb::Auth,
    /// Leases, without the keys that are attached to them.
    pub leases: BTreeMap<i64, Lease>,
    /// The members of the source cluster.
    pub members: BTreeMap<u64, Peer>,
    /// Whether the `CORRUPT` alarm is raised.
    pub is_corrupt: bool,
    /// The applied index (`consistent_index`).
    pub index: u64,
    /// The compact revision that clients see.
    pub compacted: i64,
    /// The revision up to which history is physically removed from the file.
    pub finished_compaction: i64,
}

impl SnapshotMetadata {
    /// Parses one bucket entry, ignoring entries that the store does not use.
    pub fn parse_entry(
        &mut self,
        bucket: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<(), BackupError> {
        let number = || {
            value
                .first_chunk()
                .map(|bytes| u64::from_be_bytes(*bytes))
                .ok_or(BackupError::Foreign("invalid number"))
        };
        let revision = || {
            version::decode_key(value)
                .map(|key| key.revision)
                .ok_or(BackupError::Foreign("invalid revision"))
        };
        match (std::str::from_utf8(bucket).unwrap_or_default(), key) {
            ("meta", CONSISTENT_INDEX) if number()? > version::COUNTER_MAX.unsigned_abs() => {
                return Err(BackupError::Foreign("invalid log index"));
            }
            ("meta", CONSISTENT_INDEX) => self.index = number()?,
            ("meta", SCHEDULED_COMPACTION) => self.compacted = self.compacted.max(revision()?),
            ("meta", FINISHED_COMPACTION) => {
                self.finished_compaction = revision()?;
                self.compacted = self.compacted.max(self.finished_compaction);
            }
            ("auth", ENABLED) => self.auth.enabled = value == [1],
            ("auth", AUTH_REVISION) => self.auth.revision = number()?,
            (USERS, _) => self.auth.users.push(
                authpb::User::decode(value)
                    .map_err(|_| BackupError::Foreign("invalid user record"))?,
            ),
            (ROLES, _) => self.auth.roles.push(
                authpb::Role::decode(value)
                    .map_err(|_| BackupError::Foreign("invalid role record"))?,
            ),
            ("lease", _) => {
                let lease = StoredLease::decode(value)
                    .map_err(|_| BackupError::Foreign("invalid lease record"))?;
                if lease.ttl.max(lease.remaining) > LEASE_TTL_SECONDS_MAX {
                    return Err(BackupError::Foreign("a lease's TTL is too large"));
                }
                self.leases.insert(
                    lease.id,
                    Lease { ttl: lease.ttl, remaining: lease.remaining, ..Lease::default() },
                );
            }
            ("alarm", _) => {
                let alarm = pb::AlarmMember::decode(key)
                    .map_err(|_| BackupError::Foreign("invalid alarm record"))?;
                self.is_corrupt |= alarm.alarm() == pb::AlarmType::Corrupt;
            }
            ("members", _) => {
                let member: StoredMember = serde_json::from_slice(value)
                    .map_err(|_| BackupError::Foreign("invalid member record"))?;
                let peer =
                    Peer { name: member.name, urls: member.peer_urls, learner: member.is_learner };
                self.members.insert(member.id, peer);
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use super::*;
    use crate::auth::{Auth, User};
    use crate::raft::types::{LeaderId, LogId, Membership, StoredMembership};

    fn memory() -> Memory {
        let applied = Some(LogId { leader_id: LeaderId { term: 3, node_id: 17 }, index: 9 });
        let peer = |name: &str| Peer {
            name: name.into(),
            urls: vec![format!("http://{name}:2380")],
            learner: false,
        };
        let members = BTreeMap::from([(17, peer("a")), (18, peer("b"))]);
        let role = authpb::Permission { perm_type: 2, key: "k".into(), range_end: "l".into() };
        let auth = Auth {
            enabled: true,
            revision: 7,
            users: BTreeMap::from([(
                "u".into(),
                User { password: "hash".into(), no_password: false, roles: ["r".into()].into() },
            )]),
            roles: BTreeMap::from([("r".into(), vec![role])]),
        };
        Memory {
            compacted: 5,
            applied,
            membership: StoredMembership::new(
                applied,
                Membership::new(vec![[17].into()], members).unwrap(),
            ),
            leases: BTreeMap::from([(-4, Lease { ttl: 60, remaining: 20, ..Lease::default() })]),
            alarms: [(1, 17)].into(),
            auth: Arc::new(auth),
            removed: [255].into(),
            ..Memory::default()
        }
    }

    #[test]
    fn metadata_round_trips_through_buckets() {
        let memory = memory();
        let mut metadata = SnapshotMetadata::default();
        for (bucket, pairs) in buckets(&memory).unwrap() {
            pairs.iter().for_each(|(key, value)| {
                metadata.parse_entry(bucket.as_bytes(), key, value).unwrap();
            });
        }
        assert_eq!((metadata.index, metadata.compacted, metadata.finished_compaction), (9, 5, 5));
        assert_eq!(metadata.members[&18].urls, ["http://b:2380"]);
        assert!(
            metadata.members[&18].learner && !metadata.members[&17].learner && !metadata.is_corrupt
        );
        assert_eq!(
            (&Auth::from_message(metadata.auth), &metadata.leases),
            (&*memory.auth, &memory.leases)
        );
    }

    /// The expected values are in etcd 3.6's format.
    #[test]
    fn members_are_encoded_in_etcd_format() {
        let buckets = buckets(&memory()).unwrap();
        let text = |bucket: &str, key: &str| {
            String::from_utf8(buckets[bucket][key.as_bytes()].clone()).unwrap()
        };
        assert_eq!(text("members", "11"), r#"{"id":17,"peerURLs":["http://a:2380"],"name":"a"}"#);
        assert_eq!(
            text("members", "12"),
            r#"{"id":18,"peerURLs":["http://b:2380"],"isLearner":true,"name":"b"}"#
        );
        assert_eq!(text("members_removed", "ff"), "removed");
        assert_eq!(
            text("meta", "confState"),
            r#"{"voters":[17],"learners":[18],"auto_leave":false}"#
        );
    }

    #[test]
    fn numbers_that_would_overflow_after_a_restore_are_rejected() {
        for (number, is_valid) in [(LEASE_TTL_SECONDS_MAX, true), (i64::MAX, false)] {
            let mut metadata = SnapshotMetadata::default();
            let lease = StoredLease { id: 1, ttl: number, remaining: 0 }.encode_to_vec();
            assert_eq!(metadata.parse_entry(b"lease", b"1", &lease).is_ok(), is_valid);
            assert_eq!(
                metadata.parse_entry(b"meta", CONSISTENT_INDEX, &number.to_be_bytes()).is_ok(),
                is_valid
            );
            assert_eq!(
                metadata
                    .parse_entry(b"meta", SCHEDULED_COMPACTION, &version::key(number, 0, false))
                    .is_ok(),
                is_valid
            );
        }
    }
}

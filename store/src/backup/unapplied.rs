//! Converts entries that are in etcd's WAL but not in its database into log entries of this store.
//!
//! etcd always writes its database slightly later than its WAL, and etcd 3.4 updates the database's
//! applied index only when keys change: after a lease expires, or after a start without a write,
//! the database appears to lag indefinitely. Like etcd at startup, the migration replays the
//! entries after the applied index. Replaying an applied entry is harmless: revoking an already
//! revoked lease has no effect.

use bytes::{Buf, Bytes};
use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;
use wire_pb::auth_change::Change;
use wire_pb::proposal::Operation;

use super::wal;
use crate::raft::types::{Batch, Entry, LeaderId, LogId, Payload};

/// The caller's identity in an etcd log entry (`etcdserverpb.RequestHeader`).
#[derive(Clone, PartialEq, Eq, Message)]
struct Header {
    #[prost(string, tag = "2")]
    user: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// The header's field number in `etcdserverpb.InternalRaftRequest`.
const HEADER: usize = 100;
/// Request fields that do not affect the migrated state: IDs, v2 requests, reads, logins, and
/// member attribute and version updates.
const WITHOUT_EFFECT: [usize; 14] =
    [1, 2, 3, HEADER, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302, 9900];

/// The effect of a WAL entry on this store. `Unknown` means that it cannot be converted.
enum Effect {
    None,
    Apply(Box<Entry>),
    Unknown,
}

/// Converts the entries that have an effect. The error is the index of the first entry that cannot
/// be applied. Uncommitted writes are applied only in a single-member cluster (`is_single_member`);
/// otherwise only etcd can determine their outcome.
///
/// The result always ends at the WAL's last index, so that members migrated together resume at the
/// same index. If a member resumed at a lower index, its peers would mistake its first writes for
/// entries that they already have.
pub fn entries(log: &wal::Log, is_single_member: bool) -> Result<Vec<Entry>, u64> {
    let mut converted: Vec<Entry> = Vec::new();
    for entry in &log.entries {
        match effect(entry) {
            Effect::None => {}
            Effect::Apply(applied) if is_single_member || entry.index <= log.committed => {
                converted.push(*applied);
            }
            Effect::Apply(_) | Effect::Unknown => return Err(entry.index),
        }
    }
    if let Some(last) = log.entries.last().map(|last| log_id(last.index))
        && converted.last().is_none_or(|converted| converted.log_id != last)
    {
        converted.push(Entry { log_id: last, payload: Payload::Blank });
    }
    Ok(converted)
}

fn effect(entry: &wal::Entry) -> Effect {
    if entry.kind != 0 {
        return Effect::Unknown;
    }
    let Some(fields) = fields(entry.data.clone()) else { return Effect::None };
    let Some((field, data)) = fields.iter().find(|(field, _)| !WITHOUT_EFFECT.contains(field))
    else {
        return Effect::None;
    };
    let header = fields
        .iter()
        .find(|(field, _)| *field == HEADER)
        .and_then(|(_, data)| Header::decode(data.clone()).ok());
    let Some(operation) = operation(*field, data.clone()) else { return Effect::Unknown };
    let Header { user, auth_revision } = header.unwrap_or_default();
    let proposal = wire_pb::Proposal {
        operation: Some(operation),
        user: Some(user),
        auth_revision: Some(auth_revision),
        ..Default::default()
    };
    let batch = wire_pb::Batch { proposals: vec![proposal] }.encode_to_vec();
    Effect::Apply(Box::new(Entry {
        log_id: log_id(entry.index),
        payload: Payload::Normal(Batch(batch.into())),
    }))
}

/// Term 0 orders the entry before everything in the new log.
fn log_id(index: u64) -> LogId {
    LogId { leader_id: LeaderId { term: 0, node_id: 0 }, index }
}

/// Splits a request into its fields. `None` for a v2 request, which has varints where v3 requests
/// have messages.
fn fields(mut data: Bytes) -> Option<Vec<(usize, Bytes)>> {
    let mut fields = Vec::new();
    while data.has_remaining() {
        let key = prost::decode_length_delimiter(&mut data).ok()?;
        let length = prost::decode_length_delimiter(&mut data).ok()?;
        match (key >> 3, key & 7) {
            (1, 0) => {}
            (field, 2) if length <= data.len() => fields.push((field, data.split_to(length))),
            _ => return None,
        }
    }
    Some(fields)
}

/// Decodes the operation. etcd's WAL and this store's log use the same request messages.
fn operation(field: usize, data: Bytes) -> Option<Operation> {
    let operation = match field {
        4 => Message::decode(data).map(Operation::Put),
        5 => Message::decode(data).map(Operation::DeleteRange),
        6 => Message::decode(data).map(Operation::Txn),
        7 => Message::decode(data).map(Operation::Compact),
        8 => Message::decode(data).map(Operation::LeaseGrant),
        9 => Message::decode(data).map(Operation::LeaseRevoke),
        10 => Message::decode(data).map(Operation::Alarm),
        11 => Message::decode(data).map(Operation::LeaseCheckpoint),
        1000 => Message::decode(data).map(|enable| auth_operation(Change::Enable(enable))),
        1011 => Message::decode(data).map(|disable| auth_operation(Change::Disable(disable))),
        _ => return None,
    };
    operation.ok()
}

fn auth_operation(change: Change) -> Operation {
    Operation::Auth(wire_pb::AuthChange { change: Some(change) })
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;

    use super::*;

    /// Builds a WAL entry whose request has the given field.
    pub fn request(index: u64, field: usize, message: &[u8]) -> wal::Entry {
        let mut data = vec![1 << 3, 7];
        for number in [field << 3 | 2, message.len()] {
            prost::encode_length_delimiter(number, &mut data).unwrap();
        }
        data.extend_from_slice(message);
        wal::Entry { index, data: data.into(), ..wal::Entry::default() }
    }

    fn replayed_indexes(
        entries: Vec<wal::Entry>,
        committed: u64,
        is_single_member: bool,
    ) -> Result<Vec<u64>, u64> {
        let log = wal::Log { committed, entries, ..wal::Log::default() };
        super::entries(&log, is_single_member)
            .map(|converted| converted.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn supported_entries_are_replayed_if_committed() {
        let put = |index| {
            request(
                index,
                4,
                &pb::PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec(),
            )
        };
        let blank = |index| wal::Entry { index, ..wal::Entry::default() };
        // etcd 3.4 publishes member attributes with v2 requests.
        let mut published = request(7, 2, b"PUT");
        published.data = [&published.data, &b"\x28\x00"[..]].concat().into();
        let lease = request(8, 9, &pb::LeaseRevokeRequest { id: 9 }.encode_to_vec());
        assert_eq!(
            replayed_indexes(vec![put(5), blank(6), published, lease], 8, false),
            Ok(vec![5, 8])
        );
        assert_eq!(
            replayed_indexes(vec![put(5), blank(6), blank(7)], 5, false),
            Ok(vec![5, 7]),
            "all members begin behind the same entry"
        );
        assert_eq!(
            replayed_indexes(vec![put(5), put(6)], 5, false),
            Err(6),
            "others may know better"
        );
        assert_eq!(replayed_indexes(vec![put(5), put(6)], 5, true), Ok(vec![5, 6]));
        let user = request(5, 1100, b"");
        let member = wal::Entry { kind: 1, ..put(5) };
        assert_eq!(
            (replayed_indexes(vec![user], 9, true), replayed_indexes(vec![member], 9, true)),
            (Err(5), Err(5))
        );
    }
}

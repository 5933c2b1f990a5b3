//! etcd's encoding of key versions, which are indexed by revision and sub-revision. No I/O.

use kontiki_proto::mvccpb::KeyValue;
use prost::Message;

/// Suffix of a tombstone's bucket key.
const TOMBSTONE_MARKER: u8 = b't';
/// Limit on a snapshot's revisions and log index, so that the restored store can increment them
/// without overflow.
pub const COUNTER_MAX: i64 = i64::MAX - (1 << 56);

/// Encodes a bucket key: revision, sub-revision and tombstone marker.
#[must_use]
pub fn key(revision: i64, sub_revision: i64, is_tombstone: bool) -> Vec<u8> {
    let mut key = revision.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend_from_slice(&sub_revision.to_be_bytes());
    key.extend(is_tombstone.then_some(TOMBSTONE_MARKER));
    key
}

/// A decoded key of the key bucket.
#[derive(Debug, PartialEq, Eq)]
pub struct RevisionKey {
    pub revision: i64,
    pub sub_revision: i64,
    pub is_tombstone: bool,
}

/// Returns `None` if the bucket key is malformed.
#[must_use]
pub fn decode_key(key: &[u8]) -> Option<RevisionKey> {
    let (revision, rest) = key.split_first_chunk()?;
    let (sub_revision, end) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let revision = i64::from_be_bytes(*revision);
    let sub_revision = i64::from_be_bytes(*sub_revision);
    let is_tombstone = end == [TOMBSTONE_MARKER];
    ((is_tombstone || end.is_empty()) && (0..=COUNTER_MAX).contains(&revision) && sub_revision >= 0)
        .then_some(RevisionKey { revision, sub_revision, is_tombstone })
}

/// Encodes a bucket value. A tombstone stores only its key.
#[must_use]
pub fn value(kv: KeyValue) -> Vec<u8> {
    if kv.version == 0 {
        KeyValue { key: kv.key, ..Default::default() }.encode_to_vec()
    } else {
        kv.encode_to_vec()
    }
}

/// Decodes a bucket entry into its sub-revision and key-value pair.
#[must_use]
pub fn read(key: &[u8], value: &[u8]) -> Option<(i64, KeyValue)> {
    let RevisionKey { revision, sub_revision, is_tombstone } = decode_key(key)?;
    let kv = KeyValue::decode(value)
        .ok()
        .filter(|kv| is_tombstone == (kv.version == 0) || kv.key.is_empty())?;
    Some((sub_revision, KeyValue { mod_revision: revision, ..kv }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn key_versions_round_trip() {
        let written = KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            value: "v".into(),
            lease: 9,
        };
        let removed = KeyValue { key: "k".into(), mod_revision: 4, ..Default::default() };
        for kv in [written, removed] {
            let name = key(kv.mod_revision, 1, kv.version == 0);
            assert_eq!(read(&name, &value(kv.clone())).unwrap(), (1, kv));
        }
        assert_eq!(key(258, 1, true), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x01t");
    }

    #[test]
    fn malformed_versions_are_rejected() {
        let valid_key = key(2, 0, false);
        for name in [
            &valid_key[..16],
            b"",
            &[&valid_key[..], b"x"].concat(),
            &key(-1, 0, false),
            &[b'_'; 8],
        ] {
            assert_eq!(decode_key(name), None, "{name:?}");
        }
        let tombstone = value(KeyValue { key: "k".into(), ..Default::default() });
        assert_eq!(read(&valid_key, &tombstone), None, "version 0 is valid only in a tombstone");
        assert_eq!(read(&valid_key, b"\xff"), None);
    }
}

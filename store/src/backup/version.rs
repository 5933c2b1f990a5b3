//! etcd's encoding of key versions, which are indexed by revision and sub-revision. No I/O.

use kontiki_proto::mvccpb::KeyValue;
use prost::Message;

/// Suffix of a tombstone's bucket key.
const REMOVED: u8 = b't';
/// Limit on a snapshot's revisions and log index, so that the restored store can increment them
/// without overflow.
pub const COUNTER_MAX: i64 = i64::MAX - (1 << 56);

/// Encodes a bucket key: revision, sub-revision and tombstone marker.
#[must_use]
pub fn key(revision: i64, place: i64, is_removal: bool) -> Vec<u8> {
    let mut key = revision.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend_from_slice(&place.to_be_bytes());
    key.extend(is_removal.then_some(REMOVED));
    key
}

/// Decodes a bucket key into revision, sub-revision and tombstone flag; `None` if it is malformed.
#[must_use]
pub fn place(key: &[u8]) -> Option<(i64, i64, bool)> {
    let (revision, rest) = key.split_first_chunk()?;
    let (place, end) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let revision = i64::from_be_bytes(*revision);
    let place = i64::from_be_bytes(*place);
    let is_removal = end == [REMOVED];
    ((is_removal || end.is_empty()) && (0..=COUNTER_MAX).contains(&revision) && place >= 0)
        .then_some((revision, place, is_removal))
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
    let (revision, place, is_removal) = place(key)?;
    let kv = KeyValue::decode(value)
        .ok()
        .filter(|kv| is_removal == (kv.version == 0) || kv.key.is_empty())?;
    Some((place, KeyValue { mod_revision: revision, ..kv }))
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
        let sound = key(2, 0, false);
        for name in
            [&sound[..16], b"", &[&sound[..], b"x"].concat(), &key(-1, 0, false), &[b'_'; 8]]
        {
            assert_eq!(place(name), None, "{name:?}");
        }
        let removal = value(KeyValue { key: "k".into(), ..Default::default() });
        assert_eq!(read(&sound, &removal), None, "version 0 is valid only in a tombstone");
        assert_eq!(read(&sound, b"\xff"), None);
    }
}

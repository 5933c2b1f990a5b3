//! etcd's encoding of key versions, which are indexed by revision and sub-revision. No I/O.

use kontiki_proto::mvccpb::KeyValue;
use prost::Message;

/// Ends the name of a version that removes its key.
const REMOVED: u8 = b't';

/// The name of a version: revision, place in it, and whether it removes its key.
#[must_use]
pub fn key(revision: i64, place: i64, is_removal: bool) -> Vec<u8> {
    let mut key = revision.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend_from_slice(&place.to_be_bytes());
    key.extend(is_removal.then_some(REMOVED));
    key
}

/// What a name says, if it is one.
#[must_use]
pub fn place(key: &[u8]) -> Option<(i64, i64, bool)> {
    let (revision, rest) = key.split_first_chunk()?;
    let (place, end) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let (revision, place) = (i64::from_be_bytes(*revision), i64::from_be_bytes(*place));
    let is_removal = end == [REMOVED];
    ((is_removal || end.is_empty()) && revision >= 0 && place >= 0).then_some((revision, place, is_removal))
}

/// What is stored of a version; of one that removes its key, only the key.
#[must_use]
pub fn value(kv: KeyValue) -> Vec<u8> {
    if kv.version == 0 { KeyValue { key: kv.key, ..Default::default() }.encode_to_vec() } else { kv.encode_to_vec() }
}

/// A version, from its name and what is stored of it.
#[must_use]
pub fn read(key: &[u8], value: &[u8]) -> Option<(i64, KeyValue)> {
    let (revision, place, is_removal) = place(key)?;
    let kv = KeyValue::decode(value).ok().filter(|kv| is_removal == (kv.version == 0) || kv.key.is_empty())?;
    Some((place, KeyValue { mod_revision: revision, ..kv }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn versions_are_read_as_they_were_written() {
        let written = KeyValue { key: "k".into(), create_revision: 2, mod_revision: 3, version: 2, value: "v".into(), lease: 9 };
        let removed = KeyValue { key: "k".into(), mod_revision: 4, ..Default::default() };
        for kv in [written, removed] {
            let name = key(kv.mod_revision, 1, kv.version == 0);
            assert_eq!(read(&name, &value(kv.clone())).unwrap(), (1, kv));
        }
        assert_eq!(key(258, 1, true), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x01t");
    }

    #[test]
    fn what_is_no_version_is_refused() {
        let sound = key(2, 0, false);
        for name in [&sound[..16], b"", &[&sound[..], b"x"].concat(), &key(-1, 0, false), &[b'_'; 8]] {
            assert_eq!(place(name), None, "{name:?}");
        }
        let removal = value(KeyValue { key: "k".into(), ..Default::default() });
        assert_eq!(read(&sound, &removal), None, "it has no version and removes nothing");
        assert_eq!(read(&sound, b"\xff"), None);
    }
}

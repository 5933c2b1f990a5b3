//! The layout of keys, revisions and versions in RocksDB.
//!
//! In `keys`, the RocksDB key is the escaped key followed by the inverted revision, so that an
//! ascending scan finds the newest version of a key first. In `revisions`, it is only the revision
//! and the sub-revision.

use std::borrow::Cow;

use bytes::Bytes;
use kontiki_proto::mvccpb::KeyValue;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    escaped_unterminated as escaped_open, is_tombstone as is_removal, key_prefix as of_version,
    stored_bytes as weight, sub_revision as place,
};

/// Terminator of an escaped key; sorts before any longer key with the same prefix.
const TERMINATOR: [u8; 2] = [0, 1];
/// Escape sequence for a zero byte in a key.
const ESCAPED_ZERO: [u8; 2] = [0, 0xff];
/// First byte of a tombstone record.
const TOMBSTONE: u8 = 2;
/// First byte of a record with sub-revision 0. Later sub-revisions use higher values (see
/// [`sub_revision`]).
const LIVE: u8 = 1;
/// Length of the record header that precedes the value.
const HEADER_BYTES: usize = 25;

/// The escaped key: prefix of all its versions.
#[must_use]
pub fn escaped(key: &[u8]) -> Vec<u8> {
    let mut escaped = escaped_unterminated(key);
    escaped.extend_from_slice(&TERMINATOR);
    escaped
}

/// The escaped key without its terminator: the lower bound of all keys greater than or equal to
/// `key`.
#[must_use]
pub fn escaped_unterminated(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len() + 12);
    // Copy in runs between zero bytes. Nearly all keys are text and need only one copy.
    let mut parts = key.split(|byte| *byte == 0);
    escaped.extend_from_slice(parts.next().unwrap_or_default());
    for part in parts {
        escaped.extend_from_slice(&ESCAPED_ZERO);
        escaped.extend_from_slice(part);
    }
    escaped
}

/// The RocksDB key of a version. Seeking to it finds the newest version at or before `revision`.
#[must_use]
pub fn version(key: &[u8], revision: i64) -> Vec<u8> {
    let mut version = escaped(key);
    version.extend_from_slice(&(!revision.cast_unsigned()).to_be_bytes());
    version
}

/// Splits a stored key into the escaped key (with its terminator) and the revision.
#[must_use]
pub fn split(stored: &[u8]) -> Option<(&[u8], i64)> {
    let (key, revision) = stored.split_last_chunk::<8>()?;
    Some((key, (!u64::from_be_bytes(*revision)).cast_signed()))
}

/// The escaped key of a stored version: the prefix that Bloom filters index.
#[must_use]
pub fn key_prefix(stored: &[u8]) -> &[u8] {
    stored.split_last_chunk::<8>().map_or(stored, |(key, _)| key)
}

/// Whether `stored` is the RocksDB key of a version rather than a range bound.
#[must_use]
pub fn is_version(stored: &[u8]) -> bool {
    key_prefix(stored).ends_with(&TERMINATOR)
}

/// Recovers the original key from an escaped one.
#[must_use]
pub fn unescaped(escaped: &[u8]) -> Cow<'_, [u8]> {
    let inner = escaped.strip_suffix(&TERMINATOR).unwrap_or(escaped);
    if !inner.contains(&0) {
        return Cow::Borrowed(inner);
    }
    let mut key = Vec::with_capacity(inner.len());
    let mut bytes = inner.iter();
    while let Some(byte) = bytes.next() {
        key.push(*byte);
        if *byte == 0 {
            bytes.next();
        }
    }
    Cow::Owned(key)
}

/// Encodes a version into `record`, replacing its contents; `version` 0 is a tombstone.
/// `sub_revision` is the sub-revision.
pub fn write_record(kv: &KeyValue, sub_revision: u32, record: &mut Vec<u8>) {
    record.clear();
    record.reserve(HEADER_BYTES + kv.value.len());
    record.push(match sub_revision {
        _ if kv.version == 0 => TOMBSTONE,
        0 => LIVE,
        _ => u8::try_from(sub_revision.saturating_add(u32::from(TOMBSTONE))).unwrap_or(u8::MAX),
    });
    record.extend_from_slice(&kv.create_revision.to_be_bytes());
    record.extend_from_slice(&kv.version.to_be_bytes());
    record.extend_from_slice(&kv.lease.to_be_bytes());
    record.extend_from_slice(&kv.value);
}

/// The number of bytes that a key version adds to the keyspace size.
#[must_use]
pub fn stored_bytes(key: &[u8], record: &[u8]) -> i64 {
    // The key is stored in two column families, each time with a revision.
    i64::try_from(2 * key.len() + 2 * 12 + record.len()).unwrap_or(i64::MAX)
}

/// Returns a record's sub-revision, which is not stored anywhere else once its row in `revisions`
/// is compacted. Saturates at 253. Returns 0 for tombstones, which compaction deletes first.
#[must_use]
pub fn sub_revision(record: &[u8]) -> u8 {
    record.first().map_or(0, |first| first.saturating_sub(TOMBSTONE))
}

/// Whether a record is a tombstone.
#[must_use]
pub fn is_tombstone(record: &[u8]) -> bool {
    record.first() == Some(&TOMBSTONE)
}

/// A version of a key as it is stored.
#[derive(Clone, Copy, Debug)]
pub struct Version<'a> {
    /// The unescaped key.
    pub key: &'a [u8],
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of this version.
    pub mod_revision: i64,
    /// Number of writes since the key's creation; 0 is a tombstone.
    pub version: i64,
    /// The value; empty for a tombstone.
    pub value: &'a [u8],
    /// ID of the attached lease, or 0.
    pub lease: i64,
}

impl<'a> Version<'a> {
    /// Decodes a record. Returns `None` if it is too short.
    #[must_use]
    pub fn decode(key: &'a [u8], mod_revision: i64, record: &'a [u8]) -> Option<Self> {
        let (header, value) = record.split_first_chunk::<HEADER_BYTES>()?;
        let read_i64 =
            |offset: usize| Some(i64::from_be_bytes(*header[offset..].first_chunk::<8>()?));
        Some(Self {
            key,
            create_revision: read_i64(1)?,
            mod_revision,
            version: read_i64(9)?,
            value,
            lease: read_i64(17)?,
        })
    }
}

impl<'a> From<&'a KeyValue> for Version<'a> {
    fn from(kv: &'a KeyValue) -> Self {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        let [create_revision, mod_revision, version, lease] =
            [*create_revision, *mod_revision, *version, *lease];
        Self { key, create_revision, mod_revision, version, value, lease }
    }
}

/// Decodes a record into a `KeyValue`, copying the value with `copy`.
#[must_use]
pub fn key_value(
    key: Bytes,
    mod_revision: i64,
    record: &[u8],
    copy: impl FnOnce(&[u8]) -> Bytes,
) -> Option<KeyValue> {
    let Version { create_revision, version, value, lease, .. } =
        Version::decode(&[], mod_revision, record)?;
    Some(KeyValue { key, create_revision, mod_revision, version, value: copy(value), lease })
}

/// Key in `revisions`: the main revision and the sub-revision.
#[must_use]
pub fn revision(main: i64, sub: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[8..].copy_from_slice(&sub.to_be_bytes());
    key
}

/// The revision of a key in `revisions`.
#[must_use]
pub fn to_revision(stored: &[u8]) -> Option<i64> {
    stored.first_chunk::<8>().map(|main| i64::from_be_bytes(*main))
}

/// Key in `leases` of a lease itself, and prefix of the keys attached to it.
#[must_use]
pub fn lease(id: i64) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

/// Key in `leases` of a key attached to a lease.
#[must_use]
pub fn lease_key(id: i64, key: &[u8]) -> Vec<u8> {
    let mut stored = lease(id);
    stored.extend_from_slice(key);
    stored
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn escaping_keeps_order_and_content(
            left in proptest::collection::vec(0_u8..4, 0..6),
            right in proptest::collection::vec(0_u8..4, 0..6),
        ) {
            prop_assert_eq!(escaped(&left).cmp(&escaped(&right)), left.cmp(&right));
            prop_assert_eq!(unescaped(&escaped(&left)).into_owned(), left);
        }

        #[test]
        fn record_stores_sub_revision_up_to_253(sub_revision in 0_u32..600) {
            let mut record = vec![];
            write_record(&KeyValue { version: 1, ..Default::default() }, sub_revision, &mut record);
            prop_assert!(!is_tombstone(&record));
            prop_assert_eq!(u32::from(super::sub_revision(&record)), sub_revision.min(253));
        }

        #[test]
        fn newer_versions_sort_before_older_versions(older in 1_i64..100, newer in 100_i64..200) {
            prop_assert!(version(b"key", newer) < version(b"key", older));
            let stored = version(b"key", older);
            let escaped = escaped(b"key");
            prop_assert_eq!(split(&stored).unwrap(), (escaped.as_slice(), older));
        }
    }
}

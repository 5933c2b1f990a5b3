//! Summarizes a snapshot file with the statistics of `etcdutl snapshot status`.

use std::collections::HashSet;
use std::fs::File;

use super::checksum::Crc32c;
use super::{BackupError, bolt, schema, version};

/// Summary of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// CRC-32C of the buckets' names, keys and values.
    pub hash: u32,
    /// The highest revision in the key bucket.
    pub revision: i64,
    /// Number of live keys at `revision`.
    pub total_keys: u64,
    /// Database size in bytes, excluding the trailing checksum.
    pub total_size: u64,
    /// The recorded storage version; empty before etcd 3.6.
    pub version: String,
}

/// Scans the whole file. Holds all live keys, without values, in memory.
pub fn summarize(file: File) -> Result<SnapshotStatus, BackupError> {
    let reader = bolt::Reader::open(file)?;
    let mut status = SnapshotStatus {
        hash: 0,
        revision: 0,
        total_keys: 0,
        total_size: reader.bytes(),
        version: String::new(),
    };
    let mut hash = Crc32c::default();
    let mut live = HashSet::new();
    for bucket in reader.buckets()? {
        hash.update(&bucket.name);
        reader.for_each_pair(&bucket, |key, value| {
            hash.update(key);
            hash.update(value);
            if bucket.name == schema::KEYS.as_bytes() {
                let (_, kv) = version::read(key, value)
                    .ok_or(BackupError::Foreign("invalid key-value record"))?;
                status.revision = kv.mod_revision;
                if kv.version == 0 {
                    live.remove(&kv.key)
                } else {
                    live.insert(kv.key)
                };
            } else if (bucket.name.as_slice(), key) == (b"meta", b"storageVersion") {
                status.version = String::from_utf8_lossy(value).into_owned();
            }
            Ok::<_, BackupError>(())
        })?;
    }
    Ok(SnapshotStatus { hash: hash.finish(), total_keys: live.len() as u64, ..status })
}

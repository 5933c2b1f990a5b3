//! Imports a snapshot file, written by etcd or by this store, into the state of a new cluster.

use std::collections::BTreeMap;
use std::fs::File;

use bytes::Bytes;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use kontiki_proto::mvccpb::KeyValue;
use prost::Message;
use rocksdb::{ReadOptions, WriteBatch};

use super::schema::{self, SnapshotMetadata};
use super::{BackupError, bolt, version};
use crate::auth::Auth;
use crate::state::compact;
use crate::state::database::{
    APPLIED, AUTH, COMPACTED, Database, KEYS, LEASES, Lease, META, REVISION, REVISIONS, Size,
    StateError,
};
use crate::state::keys;

/// Size at which a write batch is flushed.
const BATCH_BYTES: usize = 1 << 20;

/// Imports a snapshot into an empty database. Not atomic: a crash leaves the database unusable.
pub fn read(file: File, database: &Database) -> Result<SnapshotMetadata, BackupError> {
    let reader = bolt::Reader::open(file)?;
    let (keys, others) = reader
        .buckets()?
        .into_iter()
        .partition::<Vec<_>, _>(|bucket| bucket.name == schema::KEYS.as_bytes());
    let Some(keys) = keys.first() else { return Err(BackupError::Foreign("it has no key bucket")) };
    let mut described = SnapshotMetadata::default();
    for bucket in &others {
        reader.each(bucket, |key, value| {
            described.learn(&bucket.name, key, value).map_err(BackupError::Foreign)
        })?;
    }
    let last = versions(&reader, keys, database, described.cleaned)?;
    write_described(database, &described, last)?;
    attach(database, &described.leases)?;
    // Finish a compaction that etcd had scheduled but not completed.
    compact::delete_obsolete(database, described.compacted, compact::BATCH_SIZE, |_| true)?;
    database.flush()?;
    Ok(described)
}

/// Writes all versions of all keys; returns the last revision.
fn versions(
    reader: &bolt::Reader,
    bucket: &bolt::Bucket,
    database: &Database,
    cleaned: i64,
) -> Result<i64, BackupError> {
    let stored = database.family(KEYS)?;
    let revisions = database.family(REVISIONS)?;
    let mut batch = WriteBatch::default();
    let mut growth = Size::default();
    let mut last = 0;
    let mut record = Vec::new();
    reader.each(bucket, |key, value| {
        let (place, kv) =
            version::read(key, value).ok_or(BackupError::Foreign("invalid key-value record"))?;
        last = kv.mod_revision;
        // etcdutl's `--bump-revision` leaves a revision that changed no key.
        if kv.key.is_empty() {
            return Ok(());
        }
        let place = u32::try_from(place)
            .map_err(|_| BackupError::Foreign("a revision has too many changes"))?;
        keys::write_record(&kv, place, &mut record);
        growth.bytes += keys::stored_bytes(&kv.key, &record);
        batch.put_cf(&stored, keys::version(&kv.key, kv.mod_revision), &record);
        // Watches cannot start in compacted history, so it needs no revision index.
        if kv.mod_revision >= cleaned {
            batch.put_cf(&revisions, keys::revision(kv.mod_revision, place), &kv.key);
        }
        if batch.size_in_bytes() >= BATCH_BYTES {
            database.write_counted(std::mem::take(&mut batch), std::mem::take(&mut growth))?;
        }
        Ok::<_, BackupError>(())
    })?;
    database.write_counted(batch, growth)?;
    Ok(last)
}

fn write_described(
    database: &Database,
    described: &SnapshotMetadata,
    last: i64,
) -> Result<(), StateError> {
    let meta = database.family(META)?;
    let mut batch = WriteBatch::default();
    batch.put_cf(&meta, REVISION, last.max(described.compacted).to_be_bytes());
    batch.put_cf(&meta, COMPACTED, described.compacted.to_be_bytes());
    batch.put_cf(&meta, AUTH, Auth::of_message(described.auth.clone()).encode());
    // The applied index must be non-zero, so that a member that joins later cannot treat the log
    // alone as the complete state.
    let applied = wire_pb::LogId { index: described.index.max(1), ..Default::default() };
    batch.put_cf(&meta, APPLIED, applied.encode_to_vec());
    let leases = database.family(LEASES)?;
    for (id, lease) in &described.leases {
        batch.put_cf(&leases, keys::lease(*id), lease.record());
    }
    database.write(batch)
}

/// Attaches each key to the lease in its newest version, which is etcd's only record of the
/// attachment. Also counts the live keys.
fn attach(database: &Database, leases: &BTreeMap<i64, Lease>) -> Result<(), StateError> {
    let family = database.family(LEASES)?;
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    let mut stored = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    stored.seek_to_first();
    let mut last = Vec::new();
    let mut batch = WriteBatch::default();
    let mut keys_there = 0;
    while let Some((version, record)) = stored.item() {
        let (key, revision) = keys::split(version).ok_or(StateError::Damaged("key"))?;
        // The newest version of a key comes first.
        if key != last.as_slice() {
            last.clear();
            last.extend_from_slice(key);
            let kv: KeyValue = keys::key_value(Bytes::new(), revision, record, |_| Bytes::new())
                .ok_or(StateError::Damaged("version"))?;
            keys_there += i64::from(kv.version > 0);
            if leases.contains_key(&kv.lease) {
                batch.put_cf(&family, keys::lease_key(kv.lease, &keys::unescaped(key)), []);
            }
            if batch.size_in_bytes() >= BATCH_BYTES {
                database.write(std::mem::take(&mut batch))?;
            }
        }
        stored.next();
    }
    stored.status()?;
    database.write_counted(batch, Size { bytes: 0, keys: keys_there })
}

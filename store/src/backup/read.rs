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
    let (keys, other_buckets) = reader
        .buckets()?
        .into_iter()
        .partition::<Vec<_>, _>(|bucket| bucket.name == schema::KEYS.as_bytes());
    let Some(keys) = keys.first() else { return Err(BackupError::Foreign("it has no key bucket")) };
    let mut metadata = SnapshotMetadata::default();
    for bucket in &other_buckets {
        reader
            .for_each_pair(bucket, |key, value| metadata.parse_entry(&bucket.name, key, value))?;
    }
    let last_revision = import_versions(&reader, keys, database, metadata.finished_compaction)?;
    write_metadata(database, &metadata, last_revision)?;
    attach_leases(database, &metadata.leases)?;
    // Finish a compaction that etcd had scheduled but not completed.
    compact::delete_obsolete(database, metadata.compacted, compact::BATCH_SIZE, |_| true)?;
    database.flush()?;
    Ok(metadata)
}

/// Writes all versions of all keys; returns the last revision.
fn import_versions(
    reader: &bolt::Reader,
    bucket: &bolt::Bucket,
    database: &Database,
    finished_compaction: i64,
) -> Result<i64, BackupError> {
    let keys_family = database.family(KEYS)?;
    let revisions = database.family(REVISIONS)?;
    let mut batch = WriteBatch::default();
    let mut growth = Size::default();
    let mut last_revision = 0;
    let mut record = Vec::new();
    reader.for_each_pair(bucket, |key, value| {
        let (sub_revision, kv) =
            version::read(key, value).ok_or(BackupError::Foreign("invalid key-value record"))?;
        last_revision = kv.mod_revision;
        // etcdutl's `--bump-revision` leaves a revision that changed no key.
        if kv.key.is_empty() {
            return Ok(());
        }
        let sub_revision = u32::try_from(sub_revision)
            .map_err(|_| BackupError::Foreign("a revision has too many changes"))?;
        keys::write_record(&kv, sub_revision, &mut record);
        growth.bytes += keys::stored_bytes(&kv.key, &record);
        batch.put_cf(&keys_family, keys::version(&kv.key, kv.mod_revision), &record);
        // Watches cannot start in compacted history, so it needs no revision index.
        if kv.mod_revision >= finished_compaction {
            batch.put_cf(&revisions, keys::revision(kv.mod_revision, sub_revision), &kv.key);
        }
        if batch.size_in_bytes() >= BATCH_BYTES {
            database.write_counted(std::mem::take(&mut batch), std::mem::take(&mut growth))?;
        }
        Ok::<_, BackupError>(())
    })?;
    database.write_counted(batch, growth)?;
    Ok(last_revision)
}

fn write_metadata(
    database: &Database,
    metadata: &SnapshotMetadata,
    last_revision: i64,
) -> Result<(), StateError> {
    let meta = database.family(META)?;
    let mut batch = WriteBatch::default();
    batch.put_cf(&meta, REVISION, last_revision.max(metadata.compacted).to_be_bytes());
    batch.put_cf(&meta, COMPACTED, metadata.compacted.to_be_bytes());
    batch.put_cf(&meta, AUTH, Auth::from_message(metadata.auth.clone()).encode());
    // The applied index must be non-zero, so that a member that joins later cannot treat the log
    // alone as the complete state.
    let applied = wire_pb::LogId { index: metadata.index.max(1), ..Default::default() };
    batch.put_cf(&meta, APPLIED, applied.encode_to_vec());
    let leases = database.family(LEASES)?;
    for (id, lease) in &metadata.leases {
        batch.put_cf(&leases, keys::lease(*id), lease.record());
    }
    database.write(batch)
}

/// Attaches each key to the lease in its newest version, which is etcd's only record of the
/// attachment. Also counts the live keys.
fn attach_leases(database: &Database, leases: &BTreeMap<i64, Lease>) -> Result<(), StateError> {
    let family = database.family(LEASES)?;
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    let mut iterator = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    iterator.seek_to_first();
    let mut previous_key = Vec::new();
    let mut batch = WriteBatch::default();
    let mut live_keys = 0;
    while let Some((version, record)) = iterator.item() {
        let (key, revision) = keys::split(version).ok_or(StateError::Damaged("key"))?;
        // The newest version of a key comes first.
        if key != previous_key.as_slice() {
            previous_key.clear();
            previous_key.extend_from_slice(key);
            let kv: KeyValue = keys::key_value(Bytes::new(), revision, record, |_| Bytes::new())
                .ok_or(StateError::Damaged("version"))?;
            live_keys += i64::from(kv.version > 0);
            if leases.contains_key(&kv.lease) {
                batch.put_cf(&family, keys::lease_key(kv.lease, &keys::unescaped(key)), []);
            }
            if batch.size_in_bytes() >= BATCH_BYTES {
                database.write(std::mem::take(&mut batch))?;
            }
        }
        iterator.next();
    }
    iterator.status()?;
    database.write_counted(batch, Size { bytes: 0, keys: live_keys })
}

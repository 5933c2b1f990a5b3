//! Writes a snapshot file while the state is being modified.
//!
//! A RocksDB checkpoint provides a consistent view. The checkpoint orders versions by key and
//! etcd's format orders them by revision, so they are sorted in a temporary file. All temporary
//! files are kept in one directory, which is removed at the end.

use std::fs::File;
use std::io::{self, BufWriter};
use std::path::Path;

use bytes::Bytes;
use kontiki_proto::mvccpb::KeyValue;
use rocksdb::ReadOptions;

use super::order::{self, Change};
use super::schema::{self, KEYS as KEYS_BUCKET};
use super::sort::{Sorted, Sorter};
use super::{BackupError, ROCKSDB_BYTES, bolt, version};
use crate::state::compact;
use crate::state::database::{Database, KEYS, StateError};
use crate::state::keys;
use crate::state::rocks::Budget;
use crate::state::store::State;

/// Writes a member's applied state to an unlinked file, and returns the file and its length. Polls
/// `keep_going` for cancellation. Blocks.
pub fn write(state: &State, keep_going: &dyn Fn() -> bool) -> Result<(File, u64), BackupError> {
    let directory = state.outgoing_directory();
    std::fs::create_dir(directory.path())?;
    let checkpoint = directory.path().join("state");
    state.database().checkpoint(&checkpoint)?;
    let database = Database::open(&checkpoint, &Budget::new(ROCKSDB_BYTES))?;
    let written = write_database(&database, directory.path(), keep_going);
    drop(database);
    directory.remove();
    written
}

/// Exports a database that the caller uses exclusively. Temporary files are created in `directory`.
pub fn write_database(
    database: &Database,
    directory: &Path,
    keep_going: &dyn Fn() -> bool,
) -> Result<(File, u64), BackupError> {
    let memory = database.load()?;
    // Compacted history must not be exported, and a member removes it only gradually.
    compact::delete_obsolete(database, memory.compacted, compact::BATCH_SIZE, |_| keep_going())?;
    let mut writer = bolt::Writer::new(BufWriter::new(create(&directory.join("db"))?))?;
    for (name, pairs) in schema::buckets(&memory).map_err(io::Error::from)? {
        writer.bucket(name.as_bytes(), |put| match name {
            KEYS_BUCKET => {
                let sorted =
                    sort_changes(database, create(&directory.join("sorted"))?, keep_going)?;
                order::for_each_change(
                    database,
                    sorted,
                    memory.compacted,
                    &mut |sub_revision, change| {
                        check_cancelled(keep_going)?;
                        let kv = key_value(change).ok_or(StateError::Damaged("version"))?;
                        Ok(put(
                            &version::key(kv.mod_revision, sub_revision, kv.version == 0),
                            &version::value(kv),
                        )?)
                    },
                )
            }
            _ => Ok(pairs.iter().try_for_each(|(key, value)| put(key, value))?),
        })?;
    }
    let (file, bytes) = writer.finish()?;
    Ok((file.into_inner().map_err(io::IntoInnerError::into_error)?, bytes))
}

fn create(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create_new(true).open(path)
}

fn check_cancelled(keep_going: &dyn Fn() -> bool) -> Result<(), BackupError> {
    if keep_going() { Ok(()) } else { Err(BackupError::Unwanted) }
}

fn sort_changes(
    database: &Database,
    file: File,
    keep_going: &dyn Fn() -> bool,
) -> Result<Sorted, BackupError> {
    let mut sorter = Sorter::new(file);
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    let mut iterator = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    iterator.seek_to_first();
    let mut record = Vec::new();
    while let Some((key, value)) = iterator.item() {
        let (key, revision) = keys::split(key).ok_or(StateError::Damaged("key"))?;
        Change::encode(key, value, value, &mut record);
        sorter.add(revision, &record)?;
        check_cancelled(keep_going)?;
        iterator.next();
    }
    iterator.status().map_err(StateError::from)?;
    Ok(sorter.finish()?)
}

fn key_value(change: &Change) -> Option<KeyValue> {
    let (key, record) = change.key_and_payload()?;
    keys::key_value(
        Bytes::copy_from_slice(&keys::unescaped(key)),
        change.revision,
        record,
        Bytes::copy_from_slice,
    )
}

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
/// `is_wanted` for cancellation. Blocks.
pub fn write(state: &State, is_wanted: &dyn Fn() -> bool) -> Result<(File, u64), BackupError> {
    let directory = state.outgoing_directory();
    std::fs::create_dir(directory.path())?;
    let checkpoint = directory.path().join("state");
    state.database().checkpoint(&checkpoint)?;
    let database = Database::open(&checkpoint, &Budget::new(ROCKSDB_BYTES))?;
    let written = write_database(&database, directory.path(), is_wanted);
    drop(database);
    directory.remove();
    written
}

/// Exports a database that the caller uses exclusively. Temporary files are created in `folder`.
pub fn write_database(
    database: &Database,
    folder: &Path,
    is_wanted: &dyn Fn() -> bool,
) -> Result<(File, u64), BackupError> {
    let memory = database.load()?;
    // Compacted history must not be exported, and a member removes it only gradually.
    compact::delete_obsolete(database, memory.compacted, compact::BATCH_SIZE, |_| is_wanted())?;
    let mut writer = bolt::Writer::new(BufWriter::new(create(&folder.join("db"))?))?;
    for (name, pairs) in schema::buckets(&memory).map_err(io::Error::from)? {
        writer.bucket(name.as_bytes(), |put| match name {
            KEYS_BUCKET => {
                let sorted = sort(database, create(&folder.join("sorted"))?, is_wanted)?;
                order::each(database, sorted, memory.compacted, &mut |place, change| {
                    check(is_wanted)?;
                    let kv = key_value(change).ok_or(StateError::Damaged("version"))?;
                    Ok(put(
                        &version::key(kv.mod_revision, place, kv.version == 0),
                        &version::value(kv),
                    )?)
                })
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

fn check(is_wanted: &dyn Fn() -> bool) -> Result<(), BackupError> {
    if is_wanted() { Ok(()) } else { Err(BackupError::Unwanted) }
}

fn sort(
    database: &Database,
    file: File,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Sorted, BackupError> {
    let mut sorter = Sorter::new(file);
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    let mut stored = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    stored.seek_to_first();
    let mut record = Vec::new();
    while let Some((key, value)) = stored.item() {
        let (key, revision) = keys::split(key).ok_or(StateError::Damaged("key"))?;
        Change::write(key, value, value, &mut record);
        sorter.add(revision, &record)?;
        check(is_wanted)?;
        stored.next();
    }
    stored.status().map_err(StateError::from)?;
    Ok(sorter.finish()?)
}

fn key_value(change: &Change) -> Option<KeyValue> {
    let (key, record) = change.parts()?;
    keys::key_value(
        Bytes::copy_from_slice(&keys::unescaped(key)),
        change.revision,
        record,
        Bytes::copy_from_slice,
    )
}

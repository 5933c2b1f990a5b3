//! Backup and restore: saves the whole state as one file in etcd 3.6's snapshot format, and creates
//! a cluster from such a file.
//!
//! The output is what etcd would send: a bbolt database with etcd's buckets, followed by its
//! SHA-256. `etcdutl snapshot restore` therefore accepts it, and [`restore`] accepts etcd's
//! snapshots. `bolt` implements the page format, `version` and `schema` the records that etcd
//! stores in it; `write` and `read` export and import a state. (Members send each other RocksDB
//! checkpoints instead: see `raft::snapshot`.)

mod bolt;
mod checksum;
mod hash;
mod migration;
mod order;
mod read;
mod save;
mod schema;
mod send;
mod sort;
mod status;
mod unapplied;
mod version;
mod wal;
mod wal_mirror;
mod write;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use tonic::Status;

use crate::raft::types::Entry;
use crate::service::identity::{self, Identity};
use crate::service::{Options, StartError};
use crate::state::database::{Database, StateError};
use crate::state::directories;
use crate::state::rocks::Budget;

pub(crate) use self::hash::HashCache;
pub use self::migration::migrate_from_etcd;
pub(crate) use self::read::read;
pub use self::save::Client;
pub use self::send::send;
pub use self::status::SnapshotStatus;
pub(crate) use self::wal_mirror::WalMirror;
pub(crate) use self::write::write;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{SnapshotStatus as Contents, migrate_from_etcd as take_over};

/// The database size is a multiple of this, so etcd's tools detect a trailing checksum from the
/// file length.
const SECTOR_BYTES: u64 = 512;
/// Length of the SHA-256 checksum in bytes.
const CHECKSUM_BYTES: u64 = 32;
/// RocksDB memory budget for exporting or importing a snapshot.
const ROCKSDB_BYTES: usize = 16 << 20;

/// Why a snapshot cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file cannot be read or written.
    #[error("cannot read or write the snapshot")]
    Io(#[from] io::Error),
    /// The bbolt database cannot be parsed.
    #[error("the snapshot cannot be read")]
    Pages(#[from] bolt::Error),
    /// The contents are not valid etcd data.
    #[error("not an etcd snapshot: {0}")]
    Foreign(&'static str),
    /// The file has no checksum.
    #[error(
        "the snapshot has no checksum: it is truncated, or was copied from a data directory (use \
         --skip-hash-check for that)"
    )]
    Unsealed,
    /// The checksum at the end does not match.
    #[error("expected sha256 {expected}, got {found}: the snapshot is damaged")]
    Checksum {
        /// The checksum stored in the file.
        expected: String,
        /// The checksum computed from the contents.
        found: String,
    },
    /// The requester cancelled or disconnected.
    #[error("the snapshot request was cancelled")]
    Unwanted,
    /// The member cannot be reached.
    #[error("cannot reach the member")]
    Connect(#[from] tonic::transport::Error),
    /// The member rejected the request or aborted the stream.
    #[error("the member failed to send a snapshot")]
    Refused(#[from] Box<Status>),
    /// The state cannot be read or written.
    #[error("the state is unusable")]
    State(#[from] StateError),
    /// The new cluster's configuration is inconsistent.
    #[error("cannot restore")]
    Start(#[from] StartError),
    /// etcd is still running on the data directory to be migrated.
    #[error("etcd is running on this data directory: stop it first")]
    Running,
    /// etcd's database lags behind its WAL, and the difference cannot be replayed.
    #[error(
        "etcd's log ends at entry {last} but its database at {applied}: start etcd again and shut \
         it down cleanly, or restore a snapshot"
    )]
    Behind {
        /// Index of the last entry applied to the database.
        applied: u64,
        /// The WAL index that the database has not reached.
        last: u64,
    },
    /// etcd's WAL exists but its database does not.
    #[error(
        "etcd's log is in {0:?} but its database (member/snap/db) is missing: start etcd again \
         and shut it down cleanly, restore a snapshot, or remove that log to start without its \
         data"
    )]
    NoDatabase(PathBuf),
    /// The members of the etcd cluster hold inconsistent data.
    #[error(
        "etcd has raised the CORRUPT alarm: its members differ; restore a snapshot of a healthy \
         member"
    )]
    Corrupt,
    /// The target data directory is not empty.
    #[error("data-dir {0:?} not empty or could not be read")]
    NotEmpty(PathBuf),
}

/// Opens a snapshot and verifies its checksum, unless `skip_hash_check` is set.
fn open(file: &Path, skip_hash_check: bool) -> Result<File, BackupError> {
    let mut file = File::open(file)?;
    if !skip_hash_check {
        check_hash(&mut file)?;
    }
    Ok(file)
}

fn check_hash(file: &mut File) -> Result<(), BackupError> {
    let length = file.metadata()?.len();
    let content_bytes = length
        .checked_sub(CHECKSUM_BYTES)
        .filter(|content_bytes| content_bytes % SECTOR_BYTES == 0)
        .ok_or(BackupError::Unsealed)?;
    let mut hasher = Sha256::new();
    io::copy(&mut file.take(content_bytes), &mut hasher)?;
    let mut expected = [0; CHECKSUM_BYTES as usize];
    file.read_exact(&mut expected)?;
    file.rewind()?;
    let actual: [u8; CHECKSUM_BYTES as usize] = hasher.finalize().into();
    let to_hex = |bytes: [u8; CHECKSUM_BYTES as usize]| {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    if actual == expected {
        Ok(())
    } else {
        Err(BackupError::Checksum { expected: to_hex(expected), found: to_hex(actual) })
    }
}

/// Summarizes a snapshot. A database copied from a data directory has no checksum and needs
/// `skip_hash_check`.
pub fn status(file: &Path, skip_hash_check: bool) -> Result<SnapshotStatus, BackupError> {
    status::summarize(open(file, skip_hash_check)?)
}

/// Options for [`restore`].
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Accepts a database copied from a data directory, which has no checksum.
    pub skip_hash_check: bool,
    /// Amount added to the snapshot's last revision; a non-zero value also compacts the earlier
    /// history. If `None`, numbering resumes above every revision that a client can have seen, even
    /// from an earlier restore of the same file.
    pub bump_revision: Option<u32>,
}

/// Creates the data directory of one member of a new cluster from a snapshot.
pub fn restore(
    file: &Path,
    restore_options: RestoreOptions,
    options: &Options,
) -> Result<Identity, BackupError> {
    let target = &options.data_dir;
    if target.exists() && std::fs::read_dir(target)?.next().is_some() {
        return Err(BackupError::NotEmpty(target.clone()));
    }
    let identity = identity::for_new_cluster(options)?;
    create_data_dir(
        open(file, restore_options.skip_hash_check)?,
        target,
        restore_options.bump_revision.map(i64::from),
        |_| Ok((identity, vec![])),
    )
}

/// Creates a data directory's state from a snapshot. `plan` derives the member's identity, and the
/// entries to replay, from the snapshot's metadata.
fn create_data_dir(
    file: File,
    target: &Path,
    bump: Option<i64>,
    plan: impl FnOnce(&schema::SnapshotMetadata) -> Result<(Identity, Vec<Entry>), BackupError>,
) -> Result<Identity, BackupError> {
    let state_dir = target.join("state");
    // An earlier attempt may have been interrupted.
    remove_if_exists(&state_dir)?;
    crate::directory::create_durably(&state_dir)?;
    let imported = import_state(file, &state_dir, bump, plan);
    if imported.is_err() {
        remove_if_exists(&state_dir)?;
    }
    let identity = imported?;
    identity::write(target, &identity)?;
    Ok(identity)
}

fn remove_if_exists(directory: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn import_state(
    file: File,
    state_dir: &Path,
    bump: Option<i64>,
    plan: impl FnOnce(&schema::SnapshotMetadata) -> Result<(Identity, Vec<Entry>), BackupError>,
) -> Result<Identity, BackupError> {
    let database =
        Database::open(&state_dir.join(directories::STAGING), &Budget::new(ROCKSDB_BYTES))?;
    let (identity, missing) = plan(&read(file, &database)?)?;
    crate::state::restore::prepare(&database, &identity, bump)?;
    crate::state::restore::catch_up(&database, missing)?;
    drop(database);
    directories::promote_staging(state_dir)?;
    Ok(identity)
}

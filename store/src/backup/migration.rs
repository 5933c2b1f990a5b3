//! Migrates an etcd data directory in place, so that an operator only has to replace the binary.
//!
//! Invariant: no write that etcd acknowledged is lost. WAL entries that etcd has not applied to its
//! database are replayed if this store supports them and they are known to be committed, which is
//! the case after a clean shutdown of etcd. etcd's own files are left unchanged.

use std::fs::{File, TryLockError};

use super::{BackupError, create_data_dir, schema::SnapshotMetadata, unapplied, wal};
use crate::raft::types::Entry;
use crate::service::Options;
use crate::service::identity::Identity;

/// The subdirectory of the data directory that holds etcd's files.
pub(super) const ETCD_MEMBER_DIR: &str = "member";

/// Creates a member's state from etcd's files in the data directory. Returns `false` if there is no
/// etcd data. Blocks.
pub fn migrate_from_etcd(options: &Options) -> Result<bool, BackupError> {
    let member_dir = options.data_dir.join(ETCD_MEMBER_DIR);
    let path = member_dir.join("snap/db");
    let wal_dir = options.log_dir.clone().unwrap_or_else(|| member_dir.join("wal"));
    // An inaccessible database, or a WAL without a database, must be an error. Otherwise the member
    // would start empty and never migrate.
    if !path.try_exists()? {
        return if wal::is_etcd_wal(&wal_dir)? {
            Err(BackupError::NoDatabase(wal_dir))
        } else {
            Ok(false)
        };
    }
    let database = File::open(&path)?;
    match database.try_lock() {
        Err(TryLockError::WouldBlock) => return Err(BackupError::Running),
        locked => locked.map_err(std::io::Error::from)?,
    }
    let identity = create_data_dir(database, &options.data_dir, Some(0), |metadata| {
        let log = wal::read_after(&wal_dir, metadata.index)?
            .ok_or(BackupError::Foreign("its database has no WAL"))?;
        plan_migration(metadata, &log)
    })?;
    tracing::info!(
        cluster_id = format!("{:x}", identity.cluster_id),
        member_id = format!("{:x}", identity.member_id),
        path = %member_dir.display(),
        "migrated etcd's data; etcd's files are no longer needed",
    );
    Ok(true)
}

/// Returns the member's identity and the WAL entries that are missing from the database.
fn plan_migration(
    metadata: &SnapshotMetadata,
    log: &wal::Log,
) -> Result<(Identity, Vec<Entry>), BackupError> {
    if metadata.is_corrupt {
        return Err(BackupError::Corrupt);
    }
    if !metadata.members.contains_key(&log.member_id) {
        return Err(BackupError::Foreign("its database and its WAL belong to different members"));
    }
    let behind = |last| BackupError::Behind { applied: metadata.index, last };
    // Reject a received snapshot that has not replaced the database yet, and a WAL with missing
    // entries.
    if log.snapshot > metadata.index {
        return Err(behind(log.snapshot));
    }
    let mut last_index = metadata.index;
    for entry in &log.entries {
        if entry.index > last_index.saturating_add(1) {
            return Err(behind(entry.index));
        }
        last_index = entry.index;
    }
    if log.committed > last_index {
        return Err(behind(log.committed));
    }
    let missing = unapplied::entries(log, metadata.members.len() == 1).map_err(behind)?;
    Ok((
        Identity {
            cluster_id: log.cluster_id,
            member_id: log.member_id,
            members: metadata.members.clone(),
        },
        missing,
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::mvccpb::KeyValue;
    use prost::Message;

    use super::super::{ROCKSDB_BYTES, WalMirror, bolt, import_state, version};
    use super::*;
    use crate::service::identity;
    use crate::state::database::Database;
    use crate::state::directories;
    use crate::state::rocks::Budget;
    use crate::state::store::Identity;

    /// Field numbers in `InternalRaftRequest`.
    const USER_ADD: usize = 1100;
    const LEASE_REVOKE: usize = 9;

    #[test]
    fn incomplete_or_inconsistent_etcd_data_is_rejected() {
        let log = |snapshot, next| {
            let entries = vec![wal::Entry { index: next, ..wal::Entry::default() }];
            wal::Log { member_id: 1, cluster_id: 2, snapshot, committed: 0, entries }
        };
        let metadata = |is_corrupt, member| SnapshotMetadata {
            index: 8,
            is_corrupt,
            members: [(member, Default::default())].into(),
            ..SnapshotMetadata::default()
        };
        assert_eq!(plan_migration(&metadata(false, 1), &log(8, 9)).unwrap().0.member_id, 1);
        assert!(matches!(
            plan_migration(&metadata(false, 1), &log(9, 9)),
            Err(BackupError::Behind { applied: 8, last: 9 })
        ));
        assert!(matches!(
            plan_migration(&metadata(false, 1), &log(0, 10)),
            Err(BackupError::Behind { applied: 8, last: 10 })
        ));
        assert!(matches!(
            plan_migration(&metadata(true, 1), &log(8, 9)),
            Err(BackupError::Corrupt)
        ));
        assert!(matches!(
            plan_migration(&metadata(false, 3), &log(8, 9)),
            Err(BackupError::Foreign(_))
        ));
    }

    /// Writes an etcd data directory with one key, applied up to entry 8. The WAL has two more
    /// entries: a put to that key, and a request of type `field`.
    fn write_etcd_data(directory: &Path, field: usize) {
        for name in ["snap", "wal"] {
            std::fs::create_dir_all(directory.join(ETCD_MEMBER_DIR).join(name)).unwrap();
        }
        let kv = KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            value: "v".into(),
            lease: 0,
        };
        let member =
            br#"{"id":17,"peerURLs":["http://a:2380"],"name":"a","clientURLs":["http://a:2379"]}"#;
        let mut writer = bolt::Writer::new(
            File::create(directory.join(ETCD_MEMBER_DIR).join("snap/db")).unwrap(),
        )
        .unwrap();
        for (bucket, key, value) in [
            ("key", version::key(2, 0, false), version::value(kv)),
            ("members", b"11".to_vec(), member.to_vec()),
            ("meta", b"consistent_index".to_vec(), 8_u64.to_be_bytes().to_vec()),
        ] {
            writer.bucket(bucket.as_bytes(), |put| put(&key, &value)).unwrap();
        }
        writer.finish().unwrap();
        let put = pb::PutRequest { key: "k".into(), value: "w".into(), ..Default::default() }
            .encode_to_vec();
        let entries =
            [unapplied::tests::request(9, 4, &put), unapplied::tests::request(10, field, b"")];
        let segment = wal::tests::member_segment(17, 18, &entries, 8);
        std::fs::write(
            directory.join(ETCD_MEMBER_DIR).join("wal/0000000000000000-0000000000000000.wal"),
            segment,
        )
        .unwrap();
    }

    #[test]
    fn migration_preserves_keys_and_member_identity() {
        let directory = tempfile::tempdir().unwrap();
        let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let options = Options::new("a", directory.path().to_owned(), any_port, any_port);
        assert!(!migrate_from_etcd(&options).unwrap(), "there is no etcd data to migrate");
        write_etcd_data(directory.path(), USER_ADD);
        assert!(matches!(
            migrate_from_etcd(&options),
            Err(BackupError::Behind { applied: 8, last: 10 })
        ));
        assert_eq!(
            identity::read(directory.path()).unwrap(),
            None,
            "no identity is written, so the next start retries the migration"
        );
        write_etcd_data(directory.path(), LEASE_REVOKE);
        assert!(migrate_from_etcd(&options).unwrap());
        let identity = identity::read(directory.path()).unwrap().unwrap();
        assert_eq!((identity.member_id, identity.cluster_id), (17, 18));
        let database =
            Database::open(&directory.path().join("state/state-0"), &Budget::new(ROCKSDB_BYTES))
                .unwrap();
        let memory = database.load().unwrap();
        assert_eq!(
            (memory.revision, database.keys(), memory.applied.unwrap().index),
            (3, 1, 10),
            "the log has more than the database"
        );
        assert_eq!(memory.membership.membership().get_node(&17).unwrap().urls, ["http://a:2380"]);
    }

    #[test]
    fn wal_with_gap_or_missing_tail_is_rejected() {
        let metadata = SnapshotMetadata {
            index: 8,
            members: [(1, Default::default())].into(),
            ..SnapshotMetadata::default()
        };
        let log = |indexes: &[u64], committed| {
            let entries = indexes
                .iter()
                .map(|index| wal::Entry { index: *index, ..wal::Entry::default() })
                .collect();
            wal::Log { member_id: 1, cluster_id: 2, snapshot: 0, committed, entries }
        };
        assert!(plan_migration(&metadata, &log(&[9, 10, 11], 11)).is_ok());
        assert!(plan_migration(&metadata, &log(&[], 8)).is_ok());
        assert!(matches!(
            plan_migration(&metadata, &log(&[9, 11], 11)),
            Err(BackupError::Behind { applied: 8, last: 11 })
        ));
        assert!(matches!(
            plan_migration(&metadata, &log(&[9, 10], 11)),
            Err(BackupError::Behind { applied: 8, last: 11 })
        ));
    }

    #[test]
    fn inaccessible_etcd_data_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        // A symlink loop fails even for root.
        std::os::unix::fs::symlink(ETCD_MEMBER_DIR, directory.path().join(ETCD_MEMBER_DIR))
            .unwrap();
        let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let options = Options::new("a", directory.path().to_owned(), any_port, any_port);
        assert!(matches!(migrate_from_etcd(&options), Err(BackupError::Io(_))));
    }

    #[test]
    fn interrupted_import_leaves_no_usable_state() {
        let directory = tempfile::tempdir().unwrap();
        write_etcd_data(directory.path(), LEASE_REVOKE);
        let file = File::open(directory.path().join(ETCD_MEMBER_DIR).join("snap/db")).unwrap();
        let state = directory.path().join("state");
        std::fs::create_dir(&state).unwrap();
        // Skips the cleanup in `create_data_dir`, as a crash would.
        assert!(matches!(
            import_state(file, &state, None, |_| Err(BackupError::Unwanted)),
            Err(BackupError::Unwanted)
        ));
        assert!(directories::current(&state).unwrap_err().is_corruption());
    }

    #[test]
    fn wal_without_database_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let mut options = Options::new("a", directory.path().to_owned(), any_port, any_port);
        WalMirror::open(directory.path(), Identity { cluster_id: 18, member_id: 17 }, true, 1)
            .unwrap()
            .unwrap();
        assert!(
            !migrate_from_etcd(&options).unwrap(),
            "a previous member's WAL mirror has the same path, but is not etcd data"
        );
        write_etcd_data(directory.path(), LEASE_REVOKE);
        std::fs::remove_dir_all(directory.path().join("member/snap")).unwrap();
        assert!(
            migrate_from_etcd(&options)
                .unwrap_err()
                .to_string()
                .contains("(member/snap/db) is missing")
        );
        let elsewhere = directory.path().join("elsewhere");
        std::fs::rename(directory.path().join("member/wal"), &elsewhere).unwrap();
        options.log_dir = Some(elsewhere);
        assert!(
            migrate_from_etcd(&options)
                .unwrap_err()
                .to_string()
                .contains("(member/snap/db) is missing")
        );
    }
}

//! Migrates an etcd data directory in place, so that an operator only has to replace the binary.
//!
//! Invariant: no write that etcd acknowledged is lost. WAL entries beyond its database are applied if this store supports them
//! and they are known to be committed, which is the case after a clean shutdown of etcd. etcd's own files are left unchanged.

use std::fs::{File, TryLockError};

use super::{BackupError, fill, schema::SnapshotMetadata, unapplied, wal};
use crate::raft::types::Entry;
use crate::service::Options;
use crate::service::identity::Begin;

/// Where etcd keeps its files.
pub(super) const LEFT: &str = "member";

/// Makes a member's data from what an etcd left in its data directory; whether there was anything. Blocks.
pub fn take_over(options: &Options) -> Result<bool, BackupError> {
    let left = options.data_dir.join(LEFT);
    let path = left.join("snap/db");
    let log = options.log_dir.clone().unwrap_or_else(|| left.join("wal"));
    // What may not be looked at is not nothing, nor is a log alone: the member would begin empty, and stay so.
    if !path.try_exists()? {
        return if wal::is_of_etcd(&log)? { Err(BackupError::NoDatabase(log)) } else { Ok(false) };
    }
    let database = File::open(&path)?;
    match database.try_lock() {
        Err(TryLockError::WouldBlock) => return Err(BackupError::Running),
        locked => locked.map_err(std::io::Error::from)?,
    }
    let begin = fill(database, &options.data_dir, Some(0), |described| {
        let log = wal::behind(&log, described.index)?.ok_or(BackupError::Foreign("its database has no WAL"))?;
        begin(described, &log)
    })?;
    tracing::info!(
        cluster_id = format!("{:x}", begin.cluster_id), member_id = format!("{:x}", begin.member_id), path = %left.display(),
        "migrated etcd's data; etcd's files are no longer needed"
    );
    Ok(true)
}

/// Whose data it is, and what its database lacks.
fn begin(described: &SnapshotMetadata, log: &wal::Log) -> Result<(Begin, Vec<Entry>), BackupError> {
    if described.is_corrupt {
        return Err(BackupError::Corrupt);
    }
    if !described.members.contains_key(&log.member_id) {
        return Err(BackupError::Foreign("its database and its WAL belong to different members"));
    }
    let behind = |last| BackupError::Behind { applied: described.index, last };
    // A snapshot that came from another member and has not taken the database's place, or a log that lacks entries.
    if log.snapshot > described.index {
        return Err(behind(log.snapshot));
    }
    let mut reached = described.index;
    for entry in &log.entries {
        if entry.index > reached.saturating_add(1) {
            return Err(behind(entry.index));
        }
        reached = entry.index;
    }
    if log.committed > reached {
        return Err(behind(log.committed));
    }
    let missing = unapplied::entries(log, described.members.len() == 1).map_err(behind)?;
    Ok((Begin { cluster_id: log.cluster_id, member_id: log.member_id, members: described.members.clone() }, missing))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::mvccpb::KeyValue;
    use prost::Message;

    use super::super::{ROCKSDB_BYTES, WalMirror, bolt, fill_state, version};
    use super::*;
    use crate::service::identity;
    use crate::state::database::Database;
    use crate::state::directories;
    use crate::state::rocks::Budget;
    use crate::state::store::Identity;

    /// Fields of requests.
    const USER_ADDED: usize = 1100;
    const LEASE_ENDED: usize = 9;

    #[test]
    fn only_what_is_whole_is_taken_over() {
        let log = |snapshot, next| {
            let entries = vec![wal::Entry { index: next, ..wal::Entry::default() }];
            wal::Log { member_id: 1, cluster_id: 2, snapshot, committed: 0, entries }
        };
        let described = |is_corrupt, member| SnapshotMetadata {
            index: 8,
            is_corrupt,
            members: [(member, Default::default())].into(),
            ..SnapshotMetadata::default()
        };
        assert_eq!(begin(&described(false, 1), &log(8, 9)).unwrap().0.member_id, 1);
        assert!(matches!(begin(&described(false, 1), &log(9, 9)), Err(BackupError::Behind { applied: 8, last: 9 })));
        assert!(matches!(begin(&described(false, 1), &log(0, 10)), Err(BackupError::Behind { applied: 8, last: 10 })));
        assert!(matches!(begin(&described(true, 1), &log(8, 9)), Err(BackupError::Corrupt)));
        assert!(matches!(begin(&described(false, 3), &log(8, 9)), Err(BackupError::Foreign(_))));
    }

    /// What etcd leaves, with one key, of a member whose database has all up to entry 8. Its log has two more: one that changes the
    /// key, and one that changes something else.
    fn left(folder: &Path, field: usize) {
        for name in ["snap", "wal"] {
            std::fs::create_dir_all(folder.join(LEFT).join(name)).unwrap();
        }
        let kv = KeyValue { key: "k".into(), create_revision: 2, mod_revision: 2, version: 1, value: "v".into(), lease: 0 };
        let member = br#"{"id":17,"peerURLs":["http://a:2380"],"name":"a","clientURLs":["http://a:2379"]}"#;
        let mut writer = bolt::Writer::new(File::create(folder.join(LEFT).join("snap/db")).unwrap()).unwrap();
        for (bucket, key, value) in [
            ("key", version::key(2, 0, false), version::value(kv)),
            ("members", b"11".to_vec(), member.to_vec()),
            ("meta", b"consistent_index".to_vec(), 8_u64.to_be_bytes().to_vec()),
        ] {
            writer.bucket(bucket.as_bytes(), |put| put(&key, &value)).unwrap();
        }
        writer.finish().unwrap();
        let put = pb::PutRequest { key: "k".into(), value: "w".into(), ..Default::default() }.encode_to_vec();
        let entries = [unapplied::tests::request(9, 4, &put), unapplied::tests::request(10, field, b"")];
        let segment = wal::tests::of_member(17, 18, &entries, 8);
        std::fs::write(folder.join(LEFT).join("wal/0000000000000000-0000000000000000.wal"), segment).unwrap();
    }

    #[test]
    fn a_member_goes_on_with_keys_and_identity() {
        let folder = tempfile::tempdir().unwrap();
        let nowhere = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let options = Options::new("a", folder.path().to_owned(), nowhere, nowhere);
        assert!(!take_over(&options).unwrap(), "there is nothing");
        left(folder.path(), USER_ADDED);
        assert!(matches!(take_over(&options), Err(BackupError::Behind { applied: 8, last: 10 })));
        assert_eq!(identity::read(folder.path()).unwrap(), None, "it is asked again at the next start");
        left(folder.path(), LEASE_ENDED);
        assert!(take_over(&options).unwrap());
        let begin = identity::read(folder.path()).unwrap().unwrap();
        assert_eq!((begin.member_id, begin.cluster_id), (17, 18));
        let database = Database::open(&folder.path().join("state/state-0"), &Budget::new(ROCKSDB_BYTES)).unwrap();
        let memory = database.load().unwrap();
        assert_eq!(
            (memory.revision, database.keys(), memory.applied.unwrap().index),
            (3, 1, 10),
            "the log has more than the database"
        );
        assert_eq!(memory.membership.membership().get_node(&17).unwrap().urls, ["http://a:2380"]);
    }

    #[test]
    fn a_log_that_lacks_entries_in_its_middle_or_at_its_end_is_refused() {
        let described = SnapshotMetadata { index: 8, members: [(1, Default::default())].into(), ..SnapshotMetadata::default() };
        let log = |indexes: &[u64], committed| {
            let entries = indexes.iter().map(|index| wal::Entry { index: *index, ..wal::Entry::default() }).collect();
            wal::Log { member_id: 1, cluster_id: 2, snapshot: 0, committed, entries }
        };
        assert!(begin(&described, &log(&[9, 10, 11], 11)).is_ok());
        assert!(begin(&described, &log(&[], 8)).is_ok());
        assert!(matches!(begin(&described, &log(&[9, 11], 11)), Err(BackupError::Behind { applied: 8, last: 11 })));
        assert!(matches!(begin(&described, &log(&[9, 10], 11)), Err(BackupError::Behind { applied: 8, last: 11 })));
    }

    #[test]
    fn data_that_cannot_be_looked_at_is_not_taken_for_none() {
        let folder = tempfile::tempdir().unwrap();
        // A link to itself stops root too.
        std::os::unix::fs::symlink(LEFT, folder.path().join(LEFT)).unwrap();
        let nowhere = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let options = Options::new("a", folder.path().to_owned(), nowhere, nowhere);
        assert!(matches!(take_over(&options), Err(BackupError::Io(_))));
    }

    #[test]
    fn no_member_starts_with_a_state_whose_filling_broke_off() {
        let folder = tempfile::tempdir().unwrap();
        left(folder.path(), LEASE_ENDED);
        let (file, state) = (File::open(folder.path().join(LEFT).join("snap/db")).unwrap(), folder.path().join("state"));
        std::fs::create_dir(&state).unwrap();
        // Nobody tidies up, as after a crash.
        assert!(matches!(fill_state(file, &state, None, |_| Err(BackupError::Unwanted)), Err(BackupError::Unwanted)));
        assert!(directories::current(&state).unwrap_err().is_damage());
    }

    #[test]
    fn a_log_without_its_database_is_not_taken_for_no_data() {
        let folder = tempfile::tempdir().unwrap();
        let nowhere = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let mut options = Options::new("a", folder.path().to_owned(), nowhere, nowhere);
        WalMirror::open(folder.path(), Identity { cluster_id: 18, member_id: 17 }, true, 1).unwrap().unwrap();
        assert!(!take_over(&options).unwrap(), "an earlier member's transcript lies at the same place, and is nobody's data");
        left(folder.path(), LEASE_ENDED);
        std::fs::remove_dir_all(folder.path().join("member/snap")).unwrap();
        assert!(take_over(&options).unwrap_err().to_string().contains("(member/snap/db) is missing"));
        let elsewhere = folder.path().join("elsewhere");
        std::fs::rename(folder.path().join("member/wal"), &elsewhere).unwrap();
        options.log_dir = Some(elsewhere);
        assert!(take_over(&options).unwrap_err().to_string().contains("(member/snap/db) is missing"));
    }
}

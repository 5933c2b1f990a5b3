//! Runs openraft's storage test suite against the log and the state machine, and tests the log on a
//! damaged disk.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::StorageError;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::raft::machine::StateMachine;
use crate::raft::types::{Batch, LeaderId};
use crate::service::waiters::Waiters;
use crate::state::rocks::Budget;
use crate::state::store::{Identity, State};

struct Builder;

impl StoreBuilder<Config, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<Config>> {
        let directory = tempfile::tempdir().unwrap();
        let budget = Arc::new(Budget::new(8 << 20));
        let metrics = Arc::new(Metrics::default());
        let log_directory = directory.path().join("log");
        std::fs::create_dir(&log_directory).unwrap();
        let log = LogStore::open(&log_directory, metrics.clone()).unwrap();
        let identity = Identity { cluster_id: 1, member_id: 1 };
        let state = Arc::new(
            State::open(&directory.path().join("state"), identity, budget, Default::default())
                .unwrap(),
        );
        let (waiters, _queue) = Waiters::new(1);
        Ok((
            directory,
            log,
            StateMachine::new(state, Arc::new(waiters), metrics, Default::default()),
        ))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}

pub(super) fn entry(index: u64) -> Entry {
    let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
    Entry { log_id, payload: openraft::EntryPayload::Normal(Batch(vec![b'x'; 100].into())) }
}

pub(super) fn open(path: &Path) -> Result<LogStore, OpenError> {
    LogStore::open(path, Arc::new(Metrics::default()))
}

/// Writes and syncs ten entries one by one, then copies the files to `path`, simulating a power
/// failure. Returns the copied segment.
async fn ten_entries(path: &Path) -> PathBuf {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    for index in 0..10 {
        log.blocking_append([entry(index)]).await.unwrap();
    }
    copy(directory.path(), path);
    path.join("00000000000000000001.log")
}

pub(super) fn copy(from: &Path, to: &Path) {
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Raft runs on one thread, and a lagging follower causes a continuous series of reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reading_uncached_entries_yields_to_other_tasks() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.blocking_append((0..10).map(entry)).await.unwrap();
    drop(log);
    let mut log = reopen(directory.path());
    let replication = tokio::spawn(async move {
        let other = tokio::spawn(async {});
        for _ in 0..1000 {
            assert_eq!(log.limited_get_log_entries(0, 10).await.unwrap().len(), 10);
        }
        other.is_finished()
    });
    assert!(replication.await.unwrap());
}

#[tokio::test]
async fn append_size_is_limited() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    let bytes = APPEND_BYTES_MAX / 4;
    let large = |index| Entry {
        payload: openraft::EntryPayload::Normal(Batch(vec![b'x'; bytes].into())),
        ..entry(index)
    };
    log.blocking_append((0..10).map(large)).await.unwrap();
    log.blocking_append((10..60).map(entry)).await.unwrap();
    let mut sent = Vec::new();
    for start in [0, 4, 8, 60] {
        sent.push(log.limited_get_log_entries(start, 60).await.unwrap().len());
    }
    assert_eq!(
        sent,
        [4, 4, 52, 0],
        "the last two large entries and all small entries fit in one append"
    );
    let single = Entry {
        payload: openraft::EntryPayload::Normal(Batch(vec![b'x'; 5 << 20].into())),
        ..entry(60)
    };
    log.blocking_append([single, entry(61)]).await.unwrap();
    assert_eq!(
        log.limited_get_log_entries(60, 62).await.unwrap().len(),
        1,
        "an oversized entry is sent alone"
    );
}

#[tokio::test]
async fn entries_and_vote_survive_restart() {
    let directory = tempfile::tempdir().unwrap();
    ten_entries(directory.path()).await;
    let mut log = open(directory.path()).unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(entry(9).log_id));
    assert_eq!(log.try_get_log_entries(3..5).await.unwrap(), vec![entry(3), entry(4)]);
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(1, 1)));
}

#[tokio::test]
async fn replication_read_from_purged_index_returns_nothing() {
    let directory = tempfile::tempdir().unwrap();
    ten_entries(directory.path()).await;
    let mut log = open(directory.path()).unwrap();
    log.purge(entry(4).log_id).await.unwrap();
    assert_eq!(log.limited_get_log_entries(3, 8).await.unwrap(), vec![]);
    assert_eq!(log.limited_get_log_entries(5, 7).await.unwrap(), vec![entry(5), entry(6)]);
}

#[test]
fn record_with_wrong_checksum_is_rejected() {
    let key = codec::entry_key(7);
    let mut record = codec::entry(&entry(7));
    assert_eq!(codec::to_entry(&key, &record).unwrap(), entry(7));
    assert!(
        codec::to_entry(&codec::entry_key(8), &record).is_err(),
        "a record stored under the wrong key is rejected"
    );
    let last = record.len() - 1;
    record[last] ^= 1;
    let error = codec::to_entry(&key, &record).unwrap_err();
    assert_eq!(error.to_string(), "record e7 of the log is damaged: its checksum does not match");
}

#[test]
fn record_with_unknown_version_is_rejected() {
    let mut record = codec::entry(&entry(7));
    record[0] += 1;
    let error = codec::to_entry(&codec::entry_key(7), &record).unwrap_err();
    assert_eq!(error.to_string(), "record e7 of the log is damaged: its version is unknown");
}

/// The offset of the last non-zero byte.
fn end(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torn_last_write_is_truncated() {
    let directory = tempfile::tempdir().unwrap();
    let file = ten_entries(directory.path()).await;
    let mut bytes = std::fs::read(&file).unwrap();
    let end = end(&bytes);
    bytes[end - 20..].fill(0);
    std::fs::write(&file, bytes).unwrap();
    let mut log = open(directory.path()).unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(entry(8).log_id));
    // Remnants of the torn write must not corrupt the next write.
    log.blocking_append([entry(9)]).await.unwrap();
    drop(log);
    let mut log = reopen(directory.path());
    assert_eq!(log.try_get_log_entries(8..20).await.unwrap(), vec![entry(8), entry(9)]);
}

/// Opens the log, retrying while the writer of a just-dropped instance still holds the lock.
fn reopen(path: &Path) -> LogStore {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
    loop {
        match open(path) {
            Err(OpenError::InUse(_)) if std::time::Instant::now() < deadline => {
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
            opened => return opened.unwrap(),
        }
    }
}

#[tokio::test]
async fn log_cannot_be_opened_twice() {
    let directory = tempfile::tempdir().unwrap();
    let _log = open(directory.path()).unwrap();
    assert!(matches!(open(directory.path()), Err(OpenError::InUse(_))));
}

fn open_error(directory: &Path, expected: &str) {
    let Err(error) = open(directory) else { panic!("the damage went unnoticed") };
    assert!(
        error.to_string().contains("the log is damaged") && error.to_string().contains(expected),
        "{error}"
    );
}

#[tokio::test]
async fn open_fails_if_a_segment_is_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    let file = ten_entries(directory.path()).await;
    let bytes = std::fs::read(&file).unwrap();
    for (at, expected) in
        [(end(&bytes) / 2, "more was written after it"), (end(&bytes) - 30, "does not match")]
    {
        let mut bytes = bytes.clone();
        bytes[at] ^= 1;
        std::fs::write(&file, bytes).unwrap();
        open_error(directory.path(), expected);
    }
}

#[tokio::test]
async fn legacy_log_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("CURRENT"), "MANIFEST-000005").unwrap();
    assert!(matches!(open(directory.path()), Err(OpenError::Older(_))));
}

fn large(index: u64) -> Entry {
    let payload = openraft::EntryPayload::Normal(Batch(vec![index as u8; 3 << 20].into()));
    Entry { payload, ..entry(index) }
}

fn segments(path: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let mut segments: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).collect();
    segments.sort();
    segments
}

/// Writes a vote, ten large entries across several segments, and a committed position.
async fn many_segments(path: &Path) {
    let mut log = open(path).unwrap();
    log.save_vote(&Vote::new_committed(4, 1)).await.unwrap();
    for index in 0..10 {
        log.blocking_append([large(index)]).await.unwrap();
        log.save_committed(Some(large(index).log_id)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_deletes_segments_but_keeps_vote_and_later_entries() {
    let directory = tempfile::tempdir().unwrap();
    many_segments(directory.path()).await;
    let mut log = reopen(directory.path());
    assert_eq!(
        log.read_committed().await.unwrap(),
        Some(large(9).log_id),
        "the committed position is saved at shutdown at the latest"
    );
    let before = segments(directory.path()).len();
    assert_eq!(before, 5);
    log.purge(large(6).log_id).await.unwrap();
    // A no-op truncation, used to wait for the preceding writes.
    log.truncate_after(Some(large(9).log_id)).await.unwrap();
    assert_eq!(segments(directory.path()).len(), 2);
    assert_eq!(
        log.try_get_log_entries(0..20).await.unwrap(),
        (7..10).map(large).collect::<Vec<_>>()
    );
    drop(log);
    let mut log = reopen(directory.path());
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(large(6).log_id), Some(large(9).log_id))
    );
    assert_eq!(
        log.read_vote().await.unwrap(),
        Some(Vote::new_committed(4, 1)),
        "the vote survives the deletion of its original segment"
    );
    log.truncate_after(Some(large(7).log_id)).await.unwrap();
    log.blocking_append([entry(8)]).await.unwrap();
    drop(log);
    assert_eq!(
        reopen(directory.path()).try_get_log_entries(7..20).await.unwrap(),
        vec![large(7), entry(8)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_fails_if_a_segment_is_truncated_or_missing() {
    let directory = tempfile::tempdir().unwrap();
    many_segments(directory.path()).await;
    drop(reopen(directory.path()));
    let [_, second, third, ..] = &segments(directory.path())[..] else { panic!("few segments") };
    let intact = std::fs::read(second).unwrap();
    let mut truncated = intact.clone();
    truncated[4 << 20..].fill(0);
    std::fs::write(second, &truncated).unwrap();
    let expect_error = |expected: &str| {
        let copied = tempfile::tempdir().unwrap();
        copy(directory.path(), copied.path());
        open_error(copied.path(), expected);
    };
    expect_error("more was written after it");
    // Erase everything after the segment's first frame.
    truncated[1 << 20..].fill(0);
    let first_index = truncated.windows(4).rposition(|mark| mark == b"Klog").unwrap() - 12;
    truncated[first_index..].fill(0);
    std::fs::write(second, &truncated).unwrap();
    expect_error("writes at the end of the previous segment are missing");
    std::fs::write(second, &intact).unwrap();
    std::fs::remove_file(third).unwrap();
    expect_error("the file is missing");
}

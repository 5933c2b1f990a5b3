//! Tests of the log on a stalled disk: what reads return during the stall, and what survives a
//! crash.
#![allow(clippy::unwrap_used)]

use std::ops::Range;
use std::time::Duration;

use futures::FutureExt;
use openraft::storage::RaftLogStorageExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::device::{Record, StoredState};
use super::tests::{copy, entry, open};
use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Health {
    Stalled,
    Working,
    Broken,
}

/// Real segment files whose writes are initially stalled.
struct Disk {
    files: SegmentFiles,
    health: watch::Sender<Health>,
    /// The number of records in each write.
    writes: Mutex<Vec<usize>>,
    /// A callback to run during the next read.
    meanwhile: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

#[async_trait::async_trait]
impl Device for Disk {
    async fn write(&self, records: Vec<Record>) -> Result<(), IoError> {
        let health =
            *self.health.subscribe().wait_for(|health| *health != Health::Stalled).await.unwrap();
        if health == Health::Broken {
            return Err(IoError::other("the disk is broken"));
        }
        self.writes.lock().push(records.len());
        self.files.write(records).await
    }

    fn read(&self, start: u64, end: u64) -> Result<Vec<(u64, Vec<u8>)>, IoError> {
        self.meanwhile.lock().take().into_iter().for_each(|happen| happen());
        self.files.read(start, end)
    }

    fn held(&self) -> Result<StoredState, IoError> {
        self.files.held()
    }
}

/// A log on a stalled disk. Entries 0 to 4 are on disk but not cached.
async fn stalled(directory: &Path) -> (LogStore, Arc<Disk>) {
    let files = SegmentFiles::open(directory, Arc::default()).unwrap();
    files
        .write((0..5).map(|index| Record::Entry(index, codec::entry(&entry(index)))).collect())
        .await
        .unwrap();
    let health = watch::Sender::new(Health::Stalled);
    let disk =
        Arc::new(Disk { files, health, writes: Mutex::default(), meanwhile: Mutex::default() });
    (LogStore::with_device(disk.clone(), Arc::default()).unwrap(), disk)
}

/// Waits until all other tasks are idle: the paused clock advances only then.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Queues entries; the task ends once they are on the disk.
async fn append(log: &LogStore, indexes: Range<u64>) -> JoinHandle<Result<(), String>> {
    let mut log = log.clone();
    let written = tokio::spawn(async move {
        log.blocking_append(indexes.map(entry)).await.map_err(|error| error.to_string())
    });
    settle().await;
    written
}

async fn indexes(log: &mut LogStore) -> Vec<u64> {
    log.try_get_log_entries(0..100).await.unwrap().iter().map(|entry| entry.log_id.index).collect()
}

/// The first index and the entries that the log would have after a power failure at this point.
async fn after_a_crash(directory: &Path) -> (u64, Vec<u64>) {
    let copied = tempfile::tempdir().unwrap();
    copy(directory, copied.path());
    let mut log = open(copied.path()).unwrap();
    (log.first_index(), indexes(&mut log).await)
}

#[tokio::test(start_paused = true)]
async fn purge_does_not_block_and_is_durable_before_later_appends() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, disk) = stalled(directory.path()).await;
    append(&log, 5..7).await;
    log.purge(entry(20).log_id).now_or_never().unwrap().unwrap();
    append(&log, 21..22).await;
    let last = append(&log, 22..23).await;
    assert_eq!(indexes(&mut log).await, [21, 22]);
    assert_eq!(log.limited_get_log_entries(3, 23).await.unwrap(), vec![]);
    assert_eq!(after_a_crash(directory.path()).await, (0, vec![0, 1, 2, 3, 4]));
    assert!(!last.is_finished());
    disk.health.send_replace(Health::Working);
    last.await.unwrap().unwrap();
    assert_eq!(after_a_crash(directory.path()).await, (21, vec![21, 22]));
    assert_eq!(*disk.writes.lock(), [2, 3], "all queued commands share one write");
}

#[tokio::test(start_paused = true)]
async fn purge_during_disk_read_causes_no_gap_or_lost_tail() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, disk) = stalled(directory.path()).await;
    append(&log, 5..9).await;
    let mut other = log.clone();
    *disk.meanwhile.lock() =
        Some(Box::new(move || other.purge(entry(6).log_id).now_or_never().unwrap().unwrap()));
    assert_eq!(indexes(&mut log).await, [7, 8]);
}

#[tokio::test(start_paused = true)]
async fn failed_purge_fails_queued_appends() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, disk) = stalled(directory.path()).await;
    log.purge(entry(2).log_id).now_or_never().unwrap().unwrap();
    settle().await;
    let behind = append(&log, 5..6).await;
    disk.health.send_replace(Health::Broken);
    let error = behind.await.unwrap().unwrap_err();
    assert!(error.contains("the disk is broken"), "{error}");
    assert!(append(&log, 6..7).await.await.unwrap().is_err());
}

//! The log writer (group commit): takes all queued commands, writes them with one fsync and reports
//! completion.

use std::collections::VecDeque;
use std::io::Error as IoError;
use std::sync::Arc;

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::codec;
use super::device::{Device, Record};
use super::files::OpenError;
use crate::fail_points::{self, FailPoint};
use crate::limits::{LOG_CACHE_BYTES_MAX, LOG_COMMANDS_MAX, LOG_WAITING_BYTES_MAX};
use crate::metrics::Metrics;
use crate::raft::types::{Config, Entry, LogId, Vote, payload_bytes};

/// The completion to signal once a write is durable.
pub enum Completion {
    /// An openraft callback.
    Flushed(IOFlushed<Config>),
    /// A channel to a waiting caller.
    Signal(oneshot::Sender<Result<(), IoError>>),
}

impl Completion {
    fn report(self, result: Result<(), IoError>) {
        match self {
            Self::Flushed(callback) => callback.io_completed(result),
            // The receiver may have been dropped.
            Self::Signal(sender) => drop(sender.send(result)),
        }
    }
}

/// One write, in the order of the log.
pub enum Command {
    /// Appends entries. Includes the log's truncation count at the time they were queued.
    Append(Vec<Entry>, u64, Completion),
    /// Saves an encoded vote.
    Vote(Vec<u8>, Completion),
    /// Removes all entries from an index on.
    Truncate(u64, Completion),
    /// Removes all entries up to an index and saves the purged log ID. Completion is not reported.
    Purge(u64, Vec<u8>),
}

impl Command {
    /// The command's memory use while it is queued, in bytes.
    fn memory_bytes(&self) -> usize {
        let entries = if let Self::Append(entries, ..) = self {
            entries.iter().map(memory_bytes).sum::<usize>()
        } else {
            0
        };
        entries + std::mem::size_of::<Self>()
    }
}

/// A command and the queue capacity that it holds until it is written.
type QueuedCommand = (Command, OwnedSemaphorePermit);

/// A handle to the log writer, which stops when the last handle is dropped.
pub struct Writer {
    commands: mpsc::Sender<QueuedCommand>,
    /// Bytes that may still be queued.
    capacity: Arc<Semaphore>,
}

impl Writer {
    /// Spawns the writer.
    pub fn start(
        device: Arc<dyn Device>,
        memory: Arc<Mutex<MemoryState>>,
        metrics: Arc<Metrics>,
    ) -> Result<Self, IoError> {
        let (commands, receiver) = mpsc::channel(LOG_COMMANDS_MAX);
        crate::blocking::spawn_thread("kontiki-log", run(device, memory, metrics, receiver))?;
        Ok(Self { commands, capacity: Arc::new(Semaphore::new(LOG_WAITING_BYTES_MAX)) })
    }

    /// Queues a write.
    pub async fn send(&self, command: Command) -> Result<(), IoError> {
        let bytes = u32::try_from(command.memory_bytes().min(LOG_WAITING_BYTES_MAX))
            .map_err(IoError::other)?;
        let permit =
            self.capacity.clone().acquire_many_owned(bytes).await.map_err(IoError::other)?;
        self.commands
            .send((command, permit))
            .await
            .map_err(|_| IoError::other("the log writer has stopped"))
    }
}

async fn run(
    device: Arc<dyn Device>,
    memory: Arc<Mutex<MemoryState>>,
    metrics: Arc<Metrics>,
    mut commands: mpsc::Receiver<QueuedCommand>,
) {
    while let Some((first, mut permit)) = commands.recv().await {
        let mut group = Group::default();
        group.add(first);
        while group.bytes < crate::limits::LOG_GROUP_BYTES_MAX
            && let Ok((next, next_permit)) = commands.try_recv()
        {
            group.add(next);
            permit.merge(next_permit);
        }
        group.records.extend(memory.lock().committed_record(group.last));
        metrics.wal_bytes.inc_by(group.bytes as u64);
        let result = device.write(std::mem::take(&mut group.records)).await;
        fail_points::evaluate(FailPoint::AfterSave);
        if let Err(error) = &result {
            tracing::error!(%error, "cannot write the log; this member stops");
            // Fail the queued commands too. If the failed write was a purge, no caller would
            // otherwise see the error.
            commands.close();
            while let Some((next, _)) = commands.recv().await {
                group.add(next);
            }
        } else if let Some(LastAppended { index, truncations }) = group.last {
            memory.lock().mark_written(index, truncations);
        }
        for completion in group.completions {
            completion.report(
                result.as_ref().copied().map_err(|error| IoError::other(error.to_string())),
            );
        }
        if result.is_err() {
            return;
        }
    }
    // On shutdown, save the latest committed position for the next start.
    let record = memory.lock().committed_record(None);
    if let Some(record) = record
        && let Err(error) = device.write(vec![record]).await
    {
        tracing::warn!(%error, "cannot save the committed position");
    }
}

/// The last entry of a write, and the log's truncation count when the entry was queued.
#[derive(Clone, Copy)]
struct LastAppended {
    index: u64,
    truncations: u64,
}

/// Commands that share a write.
#[derive(Default)]
struct Group {
    records: Vec<Record>,
    completions: Vec<Completion>,
    bytes: usize,
    last: Option<LastAppended>,
}

impl Group {
    fn add(&mut self, command: Command) {
        match command {
            Command::Append(entries, truncations, completion) => {
                for entry in entries {
                    let record = codec::entry(&entry);
                    self.bytes += record.len();
                    self.records.push(Record::Entry(entry.log_id.index, record));
                    self.last = Some(LastAppended { index: entry.log_id.index, truncations });
                }
                self.completions.push(completion);
            }
            Command::Vote(record, completion) => {
                self.records.push(Record::Vote(record));
                self.completions.push(completion);
            }
            Command::Truncate(from, completion) => {
                self.records.push(Record::Truncated(from));
                self.completions.push(completion);
            }
            Command::Purge(upto, record) => self.records.push(Record::Purged(upto, record)),
        }
    }
}

/// The in-memory log state and a cache of the newest entries.
pub struct MemoryState {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// Whether `committed` is newer than the position on disk.
    committed_unsaved: bool,
    pub(super) purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    /// A contiguous suffix of the log, which includes every entry that is not on disk yet.
    tail: VecDeque<Entry>,
    bytes: usize,
    /// The first index that may not be on disk yet.
    unwritten: u64,
    /// Number of truncations so far, used to ignore completions of writes that were queued before
    /// the latest truncation.
    truncations: u64,
}

impl MemoryState {
    /// Reads the state from disk.
    pub fn load(device: &dyn Device) -> Result<Self, OpenError> {
        let stored = device.held()?;
        let position = |key: &[u8], record: Option<Vec<u8>>| {
            record.map(|record| codec::to_log_id(key, &record)).transpose()
        };
        let purged = position(codec::PURGED_KEY, stored.purged)?;
        let last = stored
            .last
            .map(|(index, record)| codec::to_entry(&codec::entry_key(index), &record))
            .transpose()?;
        let last = last.map(|entry| entry.log_id).or(purged);
        Ok(Self {
            vote: stored.vote.map(|record| codec::to_vote(&record)).transpose()?,
            committed: position(codec::COMMITTED_KEY, stored.committed)?,
            committed_unsaved: false,
            purged,
            last,
            tail: VecDeque::new(),
            bytes: 0,
            unwritten: last.map_or(0, |last| last.index + 1),
            truncations: 0,
        })
    }

    /// Appends entries and returns the current truncation count.
    pub fn append(&mut self, entries: &[Entry]) -> u64 {
        let Some(first) = entries.first() else {
            return self.truncations;
        };
        self.truncate_tail(first.log_id.index);
        for entry in entries {
            self.bytes += memory_bytes(entry);
            self.tail.push_back(entry.clone());
            self.last = Some(entry.log_id);
        }
        self.evict();
        self.truncations
    }

    /// Updates the committed position, which a later write saves.
    pub fn commit(&mut self, committed: LogId) {
        self.committed_unsaved |= self.committed != Some(committed);
        self.committed = Some(committed);
    }

    /// Returns a record for the committed position if it is unsaved, to include in a write that
    /// ends with entry `last`. Returns `None` if the committed entry would not be on disk after
    /// that write.
    fn committed_record(&mut self, last: Option<LastAppended>) -> Option<Record> {
        let committed = self.committed.filter(|_| self.committed_unsaved)?;
        let durable_end = last.map_or(self.unwritten, |last| self.unwritten.max(last.index + 1));
        if committed.index >= durable_end {
            return None;
        }
        self.committed_unsaved = false;
        Some(Record::Committed(codec::log_id(codec::COMMITTED_KEY, &committed)))
    }

    /// Marks the entries up to `last` as durable, unless the log was truncated after they were
    /// queued.
    pub fn mark_written(&mut self, last: u64, truncations: u64) {
        if truncations == self.truncations {
            self.unwritten = self.unwritten.max(last + 1);
        }
        self.evict();
    }

    /// Drops everything from an index on.
    pub fn truncate(&mut self, from: u64, last: Option<LogId>) {
        if self.last.is_none_or(|end| end.index < from) {
            return;
        }
        self.truncate_tail(from);
        self.last = last.or(self.purged);
    }

    /// Drops everything up to a position.
    pub fn purge(&mut self, upto: LogId) {
        while self.tail.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            self.pop();
        }
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
    }

    /// Returns the cached entries in `start..end`. If `start` is before the cache, the error is the
    /// first cached index.
    pub fn read(&self, start: u64, end: u64) -> Result<Vec<Entry>, u64> {
        let first = self.first();
        if start >= end || start >= self.next() {
            return Ok(vec![]);
        }
        let Some(skip) = start.checked_sub(first) else {
            return Err(first);
        };
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        let count = usize::try_from(end - start).unwrap_or(usize::MAX);
        Ok(self.tail.iter().skip(skip).take(count).cloned().collect())
    }

    /// The first cached index.
    pub fn first(&self) -> u64 {
        self.tail.front().map_or(self.next(), |entry| entry.log_id.index)
    }

    fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    fn truncate_tail(&mut self, from: u64) {
        while self.tail.back().is_some_and(|entry| entry.log_id.index >= from) {
            if let Some(entry) = self.tail.pop_back() {
                self.bytes -= memory_bytes(&entry);
            }
        }
        if from < self.unwritten || self.last.is_some_and(|last| last.index >= from) {
            self.truncations += 1;
        }
        self.unwritten = self.unwritten.min(from);
    }

    fn evict(&mut self) {
        while self.bytes > LOG_CACHE_BYTES_MAX
            && self.tail.front().is_some_and(|entry| entry.log_id.index < self.unwritten)
        {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(entry) = self.tail.pop_front() {
            self.bytes -= memory_bytes(&entry);
        }
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    payload_bytes(entry) + std::mem::size_of::<Entry>()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};

    use super::*;
    use crate::raft::log::device::StoredState;
    use crate::raft::types::{LeaderId, Payload};

    /// An empty disk whose first write takes a minute. Later writes complete immediately.
    #[derive(Default)]
    struct SlowAtFirst {
        started: AtomicBool,
        written: Mutex<Vec<Record>>,
    }

    #[async_trait::async_trait]
    impl Device for SlowAtFirst {
        async fn write(&self, records: Vec<Record>) -> Result<(), IoError> {
            if !self.started.swap(true, Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_secs(60)).await;
            }
            self.written.lock().extend(records);
            Ok(())
        }

        fn read(&self, _start: u64, _end: u64) -> Result<Vec<(u64, Vec<u8>)>, IoError> {
            Ok(vec![])
        }

        fn held(&self) -> Result<StoredState, IoError> {
            Ok(StoredState::default())
        }
    }

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            log_id: LogId { leader_id: LeaderId { term, node_id: 1 }, index },
            payload: Payload::Blank,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_queued_behind_a_slow_write_complete_in_order() {
        let device = Arc::new(SlowAtFirst::default());
        let memory = Arc::new(Mutex::new(MemoryState::load(&*device).unwrap()));
        let writer = Writer::start(device.clone(), memory, Arc::default()).unwrap();
        // `FuturesUnordered` yields futures in the order in which they were woken.
        let mut reports = FuturesUnordered::new();
        for index in 0..4_u64 {
            let (sender, receiver) = oneshot::channel();
            writer
                .send(Command::Append(vec![entry(1, index)], 0, Completion::Signal(sender)))
                .await
                .unwrap();
            reports.push(async move { receiver.await.unwrap().map(|()| index).unwrap() });
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(reports.next().now_or_never(), None, "the first write is not durable yet");
        assert_eq!(reports.collect::<Vec<_>>().await, [0, 1, 2, 3]);
        let expected: Vec<_> =
            (0..4).map(|index| Record::Entry(index, codec::entry(&entry(1, index)))).collect();
        assert_eq!(*device.written.lock(), expected);
    }

    #[test]
    fn write_queued_before_truncation_does_not_mark_new_entries_durable() {
        let mut memory = MemoryState::load(&SlowAtFirst::default()).unwrap();
        let before = memory.append(&[entry(1, 0), entry(1, 1), entry(1, 2)]);
        memory.truncate(1, Some(entry(1, 0).log_id));
        let after = memory.append(&[entry(2, 1)]);
        memory.commit(entry(2, 1).log_id);
        memory.mark_written(2, before);
        assert_eq!(
            memory.committed_record(None),
            None,
            "the disk still holds the truncated entry at the committed index"
        );
        memory.mark_written(1, after);
        assert!(memory.committed_record(None).is_some());
    }
}

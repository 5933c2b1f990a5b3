//! The simulated disk under a member's log: it has latency, and a power failure loses unsynced
//! writes.

use std::collections::BTreeMap;
use std::io::Error as IoError;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use kontiki_store::raft::log::device::{Device, Record, StoredState};
use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::StdRng;

/// Number of trailing log entries that a member has probably not flushed to its state yet.
const UNFLUSHED_ENTRIES: usize = 12;

/// Disk latency.
#[derive(Clone, Copy, Debug)]
pub struct DiskLatency {
    /// A sync takes up to this long.
    pub sync_ms: u64,
}

/// One member's disk.
pub struct Disk {
    latency: DiskLatency,
    inner: Mutex<Inner>,
    /// If set, syncs report success without making data durable.
    pub ignores_sync: AtomicBool,
    /// If set, all writes fail.
    pub broken: AtomicBool,
    /// Current minimum duration of a sync.
    pub stall_ms: Mutex<u64>,
    /// Number of syncs started.
    pub syncs: AtomicU64,
}

struct Inner {
    random: StdRng,
    /// The contents visible to reads.
    visible: Image,
    /// The contents that survive a power cut.
    durable: Image,
    /// Writes that are not yet durable.
    unsynced: Vec<Vec<Record>>,
}

#[derive(Clone, Default)]
struct Image {
    entries: BTreeMap<u64, Vec<u8>>,
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<Vec<u8>>,
}

impl Image {
    fn apply(&mut self, records: &[Record]) {
        for record in records.iter().cloned() {
            match record {
                Record::Entry(index, entry) => drop(self.entries.insert(index, entry)),
                Record::Vote(vote) => self.vote = Some(vote),
                Record::Committed(position) => self.committed = Some(position),
                Record::Truncated(from) => drop(self.entries.split_off(&from)),
                Record::Purged(last_index, position) => {
                    self.entries = self.entries.split_off(&(last_index + 1));
                    self.purged = Some(position);
                }
            }
        }
    }
}

impl Disk {
    /// Creates an empty disk.
    pub fn new(latency: DiskLatency, random: StdRng) -> Self {
        let inner = Inner {
            random,
            visible: Image::default(),
            durable: Image::default(),
            unsynced: vec![],
        };
        let ignores_sync = AtomicBool::new(false);
        let broken = AtomicBool::new(false);
        Self {
            latency,
            inner: Mutex::new(inner),
            ignores_sync,
            broken,
            stall_ms: Mutex::new(0),
            syncs: AtomicU64::new(0),
        }
    }

    /// Simulates a power cut. A random prefix of the unsynced writes survives.
    pub fn power_cut(&self) {
        let inner = &mut *self.inner.lock();
        let surviving = inner.random.random_range(0..=inner.unsynced.len());
        for records in inner.unsynced.drain(..).take(surviving) {
            inner.durable.apply(&records);
        }
        inner.visible = inner.durable.clone();
    }

    /// The index of the last durable entry.
    pub fn last_synced(&self) -> u64 {
        self.inner.lock().durable.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Flips one durable bit, selected by `selector`. It is usually in one of the newest entries,
    /// which are replayed at startup.
    pub fn flip(&self, selector: u64) {
        let Image { entries, vote, committed, purged } = &mut self.inner.lock().durable;
        let count = if selector.is_multiple_of(4) { usize::MAX } else { UNFLUSHED_ENTRIES };
        let records =
            entries.values_mut().rev().take(count).chain(vote).chain(committed).chain(purged);
        let mut records: Vec<&mut Vec<u8>> = records.collect();
        let bits = records.iter().map(|record| record.len() * 8).sum::<usize>();
        let Some(mut bit) =
            usize::try_from(selector).ok().and_then(|selector| selector.checked_rem(bits))
        else {
            return;
        };
        for record in &mut records {
            match bit.checked_sub(record.len() * 8) {
                Some(rest) => bit = rest,
                None => return record[bit / 8] ^= 1 << (bit % 8),
            }
        }
    }

    fn sync_time(&self) -> Duration {
        let sampled_ms = self.inner.lock().random.random_range(0..=self.latency.sync_ms);
        Duration::from_millis(sampled_ms.max(*self.stall_ms.lock()))
    }
}

#[async_trait]
impl Device for Disk {
    async fn write(&self, records: Vec<Record>) -> Result<(), IoError> {
        if self.broken.load(Ordering::SeqCst) {
            return Err(IoError::other("input/output error"));
        }
        let write_count = {
            let inner = &mut *self.inner.lock();
            inner.visible.apply(&records);
            inner.unsynced.push(records);
            inner.unsynced.len()
        };
        self.syncs.fetch_add(1, Ordering::SeqCst);
        let time = self.sync_time();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        if !self.ignores_sync.load(Ordering::SeqCst) {
            let inner = &mut *self.inner.lock();
            for records in inner.unsynced.drain(..write_count) {
                inner.durable.apply(&records);
            }
        }
        Ok(())
    }

    fn read(&self, start: u64, end: u64) -> Result<Vec<(u64, Vec<u8>)>, IoError> {
        if start >= end {
            return Ok(vec![]);
        }
        Ok(self
            .inner
            .lock()
            .visible
            .entries
            .range(start..end)
            .map(|(index, entry)| (*index, entry.clone()))
            .collect())
    }

    fn held(&self) -> Result<StoredState, IoError> {
        let Image { entries, vote, committed, purged } = self.inner.lock().visible.clone();
        Ok(StoredState { vote, committed, purged, last: entries.into_iter().next_back() })
    }
}

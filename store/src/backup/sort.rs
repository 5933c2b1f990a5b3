//! External merge sort by revision, for more records than fit in memory: writes sorted runs to a
//! file, then merges them.
//!
//! The sort is stable: records with the same revision keep their input order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Size of a run sorted in memory. 8 GiB, etcd's recommended maximum, yields about a thousand runs.
const RUN_BYTES: usize = 8 << 20;
/// Read buffer size per run during the merge.
const READ_BYTES: usize = 16 << 10;

/// Collects records and spills them to a file in sorted runs.
pub struct Sorter {
    file: Arc<File>,
    run_bytes: usize,
    /// The end offset of each run in the file.
    ends: Vec<u64>,
    records: Vec<u8>,
    /// Each buffered record's revision and offset in `records`.
    index: Vec<(i64, usize)>,
}

impl Sorter {
    /// Creates a sorter that spills to `file`, which must be empty.
    #[must_use]
    pub fn new(file: File) -> Self {
        Self {
            file: Arc::new(file),
            run_bytes: RUN_BYTES,
            ends: vec![],
            records: vec![],
            index: vec![],
        }
    }

    /// Adds a record, first spilling the current run if it is full.
    pub fn add(&mut self, revision: i64, record: &[u8]) -> io::Result<()> {
        if self.records.len() + record.len() > self.run_bytes && !self.index.is_empty() {
            let run = self.take_sorted_run();
            (&*self.file).write_all(&run)?;
            self.ends.push(self.ends.last().unwrap_or(&0) + run.len() as u64);
        }
        self.index.push((revision, self.records.len()));
        let length = u32::try_from(record.len())
            .map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
        self.records.extend_from_slice(&revision.to_le_bytes());
        self.records.extend_from_slice(&length.to_le_bytes());
        self.records.extend_from_slice(record);
        Ok(())
    }

    /// Drains the buffered records into a sorted run.
    fn take_sorted_run(&mut self) -> Vec<u8> {
        let records = std::mem::take(&mut self.records);
        let mut index = std::mem::take(&mut self.index);
        let mut ends: Vec<usize> = index.iter().skip(1).map(|(_, start)| *start).collect();
        ends.push(records.len());
        let mut spans: Vec<_> = index.drain(..).zip(ends).collect();
        spans.sort_by_key(|((revision, _), _)| *revision);
        let mut run = Vec::with_capacity(records.len());
        spans.iter().for_each(|((_, start), end)| run.extend_from_slice(&records[*start..*end]));
        run
    }

    /// Starts merging the runs.
    pub fn finish(mut self) -> io::Result<Sorted> {
        let last = self.take_sorted_run();
        let starts = [0].into_iter().chain(self.ends.iter().copied());
        let run = |(start, end): (u64, &u64)| -> Box<dyn BufRead> {
            let part = RunReader { file: self.file.clone(), offset: start, end: *end };
            Box::new(BufReader::with_capacity(READ_BYTES, part))
        };
        let mut runs: Vec<_> = starts.zip(&self.ends).map(run).collect();
        runs.push(Box::new(Cursor::new(last)));
        let mut sorted = Sorted { runs, next: BinaryHeap::new() };
        (0..sorted.runs.len()).try_for_each(|run| sorted.advance(run))?;
        Ok(sorted)
    }
}

/// A run in the file.
struct RunReader {
    file: Arc<File>,
    offset: u64,
    end: u64,
}

impl Read for RunReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max_bytes =
            usize::try_from(self.end - self.offset).unwrap_or(usize::MAX).min(buffer.len());
        let read = self.file.read_at(&mut buffer[..max_bytes], self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// Yields records in revision order.
pub struct Sorted {
    runs: Vec<Box<dyn BufRead>>,
    /// Min-heap of each run's next revision, with the run's index.
    next: BinaryHeap<Reverse<(i64, usize)>>,
}

impl Sorted {
    /// Pushes a run's next revision onto the heap.
    fn advance(&mut self, run: usize) -> io::Result<()> {
        if self.runs[run].fill_buf()?.is_empty() {
            return Ok(());
        }
        let mut revision = [0; 8];
        self.runs[run].read_exact(&mut revision)?;
        self.next.push(Reverse((i64::from_le_bytes(revision), run)));
        Ok(())
    }

    /// The next record, with its revision.
    pub fn pop(&mut self) -> io::Result<Option<(i64, Vec<u8>)>> {
        let Some(Reverse((revision, run))) = self.next.pop() else { return Ok(None) };
        let mut length = [0; 4];
        self.runs[run].read_exact(&mut length)?;
        let mut record = vec![0; u32::from_le_bytes(length) as usize];
        self.runs[run].read_exact(&mut record)?;
        self.advance(run)?;
        Ok(Some((revision, record)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn sort_by_revision_is_stable(
            records in proptest::collection::vec((0_i64..20, proptest::collection::vec(any::<u8>(), 0..9)), 0..100),
            run_bytes in 1_usize..500,
        ) {
            let mut sorter = Sorter { run_bytes, ..Sorter::new(tempfile::tempfile().unwrap()) };
            records.iter().try_for_each(|(revision, record)| sorter.add(*revision, record)).unwrap();
            let mut sorted = sorter.finish().unwrap();
            let mut expected = records;
            expected.sort_by_key(|(revision, _)| *revision);
            let actual: Vec<_> = std::iter::from_fn(|| sorted.pop().unwrap()).collect();
            prop_assert_eq!(actual, expected);
        }
    }
}

//! Preallocates the next segment while the current segment is being written.
//!
//! A write to unwritten blocks updates file system metadata, so its sync waits for a journal
//! commit, which includes other writers' data. A segment is therefore filled with zeros before use,
//! so that each sync covers only the log write. If the segment is needed before it is filled, the
//! writer does not wait, because space that is only reserved also reads as zeros.

use std::fs::{File, OpenOptions};
use std::io::{Error as IoError, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use crate::limits::LOG_SEGMENT_BYTES;

/// File name of the segment that is being prepared.
pub const UNFINISHED: &str = "unfinished";
/// Bytes of zeros per write and sync. Kept small, because the log's own syncs share the disk queue.
const PIECE_BYTES: usize = 256 * 1024;

/// A preallocated segment file that has no first frame yet.
pub struct Blank {
    /// The file, still under the name [`UNFINISHED`].
    pub file: File,
    /// The allocated size in bytes.
    pub capacity: usize,
}

impl Blank {
    /// Creates the file and allocates its space, so that a full disk is detected here and not in
    /// the middle of a write.
    pub fn reserve(folder: &Path, capacity: usize) -> Result<Self, IoError> {
        let path = folder.join(UNFINISHED);
        let file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .mode(0o600)
            .open(path)?;
        let length = i64::try_from(capacity).map_err(IoError::other)?;
        match fallocate(&file, FallocateFlags::empty(), 0, length) {
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => file.set_len(capacity as u64)?,
            other => other?,
        }
        Ok(Self { file, capacity })
    }

    /// Fills the file with zeros, stopping early if `is_over` is set.
    pub fn fill(mut self, is_over: &AtomicBool) -> Result<Self, IoError> {
        let zeros = vec![0; PIECE_BYTES.min(self.capacity)];
        let mut left = self.capacity;
        while left > 0 && !is_over.load(Ordering::Relaxed) {
            let chunk = zeros.len().min(left);
            self.file.write_all(&zeros[..chunk])?;
            self.file.sync_data()?;
            left -= chunk;
        }
        Ok(self)
    }
}

/// A segment that a background thread is filling.
struct Making {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Result<Blank, IoError>>,
}

impl Making {
    /// Stops the thread after its current chunk and waits for it.
    fn stop(self) -> Option<Blank> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().ok()?.ok()
    }
}

/// Prepares the next segment on a background thread.
pub struct Spare {
    directory: PathBuf,
    making: Option<Making>,
}

impl Spare {
    /// Creates an idle preallocator for the log directory `folder`.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        Self { directory: folder.to_owned(), making: None }
    }

    /// Starts preparing the next segment, unless preparation has already started.
    pub fn prepare(&mut self) {
        if self.making.is_none() {
            let directory = self.directory.clone();
            self.begin(move |is_over| Blank::reserve(&directory, LOG_SEGMENT_BYTES)?.fill(is_over));
        }
    }

    /// Runs `make` on a new thread. If spawning fails, the next segment is created on demand.
    fn begin(&mut self, make: impl FnOnce(&AtomicBool) -> Result<Blank, IoError> + Send + 'static) {
        let is_over = Arc::<AtomicBool>::default();
        let shared = is_over.clone();
        let thread = std::thread::Builder::new()
            .name("kontiki-segment".to_owned())
            .spawn(move || make(&shared));
        self.making = thread.ok().map(|thread| Making { is_over, thread });
    }

    /// Returns a file of at least `bytes`. Uses the prepared file if it is large enough, even if it
    /// is only partly zero-filled; otherwise creates a new file.
    pub fn take(&mut self, bytes: usize) -> Result<Blank, IoError> {
        match self.making.take().and_then(Making::stop) {
            Some(blank) if blank.capacity >= bytes => Ok(blank),
            _ => Blank::reserve(&self.directory, bytes.max(LOG_SEGMENT_BYTES)),
        }
    }
}

impl Drop for Spare {
    /// Stops the thread, because the next user of the directory creates a file with the same name.
    fn drop(&mut self) {
        drop(self.making.take().and_then(Making::stop));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::{Duration, Instant};

    use nix::unistd::{Whence, lseek};

    use super::*;

    /// Whether the last byte has been written. File systems report space that is only reserved as a
    /// hole.
    fn is_written(blank: &Blank) -> bool {
        let last = i64::try_from(blank.capacity).unwrap() - 1;
        lseek(&blank.file, last, Whence::SeekData) == Ok(last)
    }

    #[test]
    fn next_segment_is_zero_filled_before_use() {
        let directory = tempfile::tempdir().unwrap();
        let mut spare = Spare::new(directory.path());
        spare.prepare();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !spare.making.as_ref().unwrap().thread.is_finished() && Instant::now() < deadline {
            std::thread::yield_now();
        }
        let blank = spare.take(100).unwrap();
        assert!(is_written(&blank));
        assert_eq!(blank.capacity, LOG_SEGMENT_BYTES);
        spare.prepare();
        let blank = spare.take(LOG_SEGMENT_BYTES + 1).unwrap();
        assert_eq!(
            blank.capacity,
            LOG_SEGMENT_BYTES + 1,
            "a write larger than the prepared segment gets a new segment"
        );
    }

    #[test]
    fn segment_needed_early_is_used_without_waiting_for_fill() {
        let directory = tempfile::tempdir().unwrap();
        let mut spare = Spare::new(directory.path());
        let path = directory.path().to_owned();
        let capacity = LOG_SEGMENT_BYTES + 1;
        spare.begin(move |is_over| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !is_over.load(Ordering::Relaxed) {
                if Instant::now() > deadline {
                    return Err(IoError::other("nobody needed it"));
                }
                std::thread::yield_now();
            }
            Blank::reserve(&path, capacity)?.fill(is_over)
        });
        let blank = spare.take(100).unwrap();
        assert_eq!(blank.capacity, capacity, "the segment that was being prepared is used");
        assert!(!is_written(&blank));
        assert_eq!(blank.file.metadata().unwrap().len(), capacity as u64);
    }
}

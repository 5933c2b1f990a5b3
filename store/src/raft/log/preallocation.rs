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
const CHUNK_BYTES: usize = 256 * 1024;

/// A preallocated segment file that has no first frame yet.
pub struct Preallocated {
    /// The file, still under the name [`UNFINISHED`].
    pub file: File,
    /// The allocated size in bytes.
    pub capacity: usize,
}

impl Preallocated {
    /// Creates the file and allocates its space, so that a full disk is detected here and not in
    /// the middle of a write.
    pub fn reserve(directory: &Path, capacity: usize) -> Result<Self, IoError> {
        let path = directory.join(UNFINISHED);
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

    /// Fills the file with zeros, stopping early if `is_cancelled` is set.
    pub fn fill(mut self, is_cancelled: &AtomicBool) -> Result<Self, IoError> {
        let zeros = vec![0; CHUNK_BYTES.min(self.capacity)];
        let mut remaining_bytes = self.capacity;
        while remaining_bytes > 0 && !is_cancelled.load(Ordering::Relaxed) {
            let chunk_bytes = zeros.len().min(remaining_bytes);
            self.file.write_all(&zeros[..chunk_bytes])?;
            self.file.sync_data()?;
            remaining_bytes -= chunk_bytes;
        }
        Ok(self)
    }
}

/// A segment that a background thread is filling.
struct FillTask {
    is_cancelled: Arc<AtomicBool>,
    thread: JoinHandle<Result<Preallocated, IoError>>,
}

impl FillTask {
    /// Stops the thread after its current chunk and waits for it.
    fn stop(self) -> Option<Preallocated> {
        self.is_cancelled.store(true, Ordering::Relaxed);
        self.thread.join().ok()?.ok()
    }
}

/// Prepares the next segment on a background thread.
pub struct Preallocator {
    directory: PathBuf,
    fill_task: Option<FillTask>,
}

impl Preallocator {
    /// Creates an idle preallocator for the log's directory.
    #[must_use]
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), fill_task: None }
    }

    /// Starts preparing the next segment, unless preparation has already started.
    pub fn prepare(&mut self) {
        if self.fill_task.is_none() {
            let directory = self.directory.clone();
            self.spawn(move |is_cancelled| {
                Preallocated::reserve(&directory, LOG_SEGMENT_BYTES)?.fill(is_cancelled)
            });
        }
    }

    /// Runs `make` on a new thread. If spawning fails, the next segment is created on demand.
    fn spawn(
        &mut self,
        make: impl FnOnce(&AtomicBool) -> Result<Preallocated, IoError> + Send + 'static,
    ) {
        let is_cancelled = Arc::<AtomicBool>::default();
        let shared = is_cancelled.clone();
        let thread = std::thread::Builder::new()
            .name("kontiki-segment".to_owned())
            .spawn(move || make(&shared));
        self.fill_task = thread.ok().map(|thread| FillTask { is_cancelled, thread });
    }

    /// Returns a file of at least `bytes`. Uses the prepared file if it is large enough, even if it
    /// is only partly zero-filled; otherwise creates a new file.
    pub fn take(&mut self, bytes: usize) -> Result<Preallocated, IoError> {
        match self.fill_task.take().and_then(FillTask::stop) {
            Some(preallocated) if preallocated.capacity >= bytes => Ok(preallocated),
            _ => Preallocated::reserve(&self.directory, bytes.max(LOG_SEGMENT_BYTES)),
        }
    }
}

impl Drop for Preallocator {
    /// Stops the thread, because the next user of the directory creates a file with the same name.
    fn drop(&mut self) {
        drop(self.fill_task.take().and_then(FillTask::stop));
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
    fn is_written(preallocated: &Preallocated) -> bool {
        let last = i64::try_from(preallocated.capacity).unwrap() - 1;
        lseek(&preallocated.file, last, Whence::SeekData) == Ok(last)
    }

    #[test]
    fn next_segment_is_zero_filled_before_use() {
        let directory = tempfile::tempdir().unwrap();
        let mut preallocator = Preallocator::new(directory.path());
        preallocator.prepare();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !preallocator.fill_task.as_ref().unwrap().thread.is_finished()
            && Instant::now() < deadline
        {
            std::thread::yield_now();
        }
        let preallocated = preallocator.take(100).unwrap();
        assert!(is_written(&preallocated));
        assert_eq!(preallocated.capacity, LOG_SEGMENT_BYTES);
        preallocator.prepare();
        let preallocated = preallocator.take(LOG_SEGMENT_BYTES + 1).unwrap();
        assert_eq!(
            preallocated.capacity,
            LOG_SEGMENT_BYTES + 1,
            "a write larger than the prepared segment gets a new segment"
        );
    }

    #[test]
    fn segment_needed_early_is_used_without_waiting_for_fill() {
        let directory = tempfile::tempdir().unwrap();
        let mut preallocator = Preallocator::new(directory.path());
        let path = directory.path().to_owned();
        let capacity = LOG_SEGMENT_BYTES + 1;
        preallocator.spawn(move |is_cancelled| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !is_cancelled.load(Ordering::Relaxed) {
                if Instant::now() > deadline {
                    return Err(IoError::other("nobody needed it"));
                }
                std::thread::yield_now();
            }
            Preallocated::reserve(&path, capacity)?.fill(is_cancelled)
        });
        let preallocated = preallocator.take(100).unwrap();
        assert_eq!(preallocated.capacity, capacity, "the segment that was being prepared is used");
        assert!(!is_written(&preallocated));
        assert_eq!(preallocated.file.metadata().unwrap().len(), capacity as u64);
    }
}

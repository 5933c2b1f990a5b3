//! A per-cluster lock that serializes `kontiki up` and `kontiki down`, which write and remove the
//! same files.

use std::{
    fs::{self, File, OpenOptions},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use kontiki_host::files::create_directory;
use nix::fcntl::{Flock, FlockArg};

use crate::paths::Paths;

/// Timeout for acquiring the lock. The holder may be waiting for a supervisor and its nodes to
/// stop.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Guard that releases the lock on drop.
pub struct Lock {
    path: PathBuf,
    _file: Flock<File>,
}

/// Acquires the cluster's lock; times out after a minute.
pub fn acquire(paths: &Paths) -> Result<Lock> {
    acquire_with_timeout(paths, LOCK_TIMEOUT)
}

/// Acquires the lock under which a rootless cluster's namespaces are created.
pub(crate) fn acquire_for_namespaces(paths: &Paths) -> Result<Lock> {
    lock_file(paths.lock().with_extension("namespaces_lock"), LOCK_TIMEOUT)
}

/// Acquires the cluster's lock if it is free.
pub(crate) fn try_acquire(paths: &Paths) -> Option<Lock> {
    acquire_with_timeout(paths, Duration::ZERO).ok()
}

fn acquire_with_timeout(paths: &Paths, timeout: Duration) -> Result<Lock> {
    lock_file(paths.lock(), timeout)
}

fn lock_file(path: PathBuf, timeout: Duration) -> Result<Lock> {
    let directory = path.parent().context("the lock file has no parent directory")?;
    let deadline = Instant::now() + timeout;
    loop {
        create_directory(directory)?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path);
        // Retry if a concurrent `down` of another cluster has just removed the empty state
        // directory.
        if file.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
            && Instant::now() < deadline
        {
            continue;
        }
        let file = file.with_context(|| format!("open {}", path.display()))?;
        // The previous holder unlinks the lock file, so check that the path still refers to the
        // file that was locked.
        if let Ok(file) = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            && is_same_file(&file, &path)
        {
            return Ok(Lock { path, _file: file });
        }
        if Instant::now() > deadline {
            bail!(
                "timed out waiting for another `kontiki up` or `kontiki down` of this cluster, \
                 which holds {}",
                path.display()
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_same_file(file: &File, path: &Path) -> bool {
    let file_id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    file.metadata().map(file_id).ok().is_some_and(|open_id| {
        fs::metadata(path).map(file_id).is_ok_and(|path_id| path_id == open_id)
    })
}

impl Drop for Lock {
    fn drop(&mut self) {
        // A leftover lock file is harmless.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn lock_is_exclusive_and_removes_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::in_state_root(directory.path(), "c").unwrap();
        let inside = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..10 {
                        let _lock = acquire(&paths).unwrap();
                        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                        std::thread::yield_now();
                        inside.fetch_sub(1, Ordering::SeqCst);
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        let _lock = acquire(&paths).unwrap();
        assert!(acquire_with_timeout(&paths, Duration::ZERO).is_err());
    }
}

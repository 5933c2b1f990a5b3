//! A PID file that its process keeps locked, so that a stale file never names a process that has
//! reused the PID.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Seek, Write},
    path::Path,
};

use anyhow::{Context, Result};
use nix::fcntl::{Flock, FlockArg};

/// The PID of the file's process, if it is running.
pub fn owner_pid(path: &Path) -> Result<Option<i32>> {
    let Ok(mut file) = File::open(path) else {
        return Ok(None);
    };
    let mut text = String::new();
    file.read_to_string(&mut text).with_context(|| format!("read {}", path.display()))?;
    // Test with a shared lock. An exclusive lock would make a concurrent check conclude that the
    // process is running and return a stale, possibly reused PID.
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(_) => Ok(None),
        Err(_) => Ok(text.trim().parse().ok()),
    }
}

/// Makes this process the file's owner for as long as the lock lives. `None` if another process
/// owns it.
pub fn acquire(path: &Path) -> Result<Option<Flock<File>>> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    let Ok(mut lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
        return Ok(None);
    };
    let written = lock
        .set_len(0)
        .and_then(|()| lock.rewind())
        .and_then(|()| write!(lock, "{}", std::process::id()));
    written.with_context(|| format!("write {}", path.display()))?;
    Ok(Some(lock))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn shared_lock_holder_is_not_reported_as_owner() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pid");
        let lock = acquire(&path).unwrap();
        assert_eq!(owner_pid(&path).unwrap(), i32::try_from(std::process::id()).ok());
        drop(lock);
        let _shared =
            Flock::lock(File::open(&path).unwrap(), FlockArg::LockSharedNonblock).unwrap();
        assert_eq!(owner_pid(&path).unwrap(), None);
    }
}

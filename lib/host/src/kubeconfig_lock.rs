//! The lock file that kubectl also creates while it modifies a kubeconfig.

use std::{
    fs::{self, OpenOptions},
    io::ErrorKind,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

/// How long to wait for the file's lock. kubectl holds it for a few milliseconds.
pub const KUBECONFIG_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to take the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Held until it is dropped.
pub struct Lock(PathBuf);

impl Lock {
    /// Blocks while another program holds the lock.
    pub fn acquire(kubeconfig: &Path, timeout: Duration) -> Result<Self> {
        let mut path = kubeconfig.as_os_str().to_owned();
        path.push(".lock");
        let path = PathBuf::from(path);
        let deadline = Instant::now() + timeout;
        loop {
            match OpenOptions::new().write(true).create_new(true).mode(0o000).open(&path) {
                Ok(_) => return Ok(Self(path)),
                Err(error)
                    if error.kind() == ErrorKind::AlreadyExists && Instant::now() < deadline =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    bail!(
                        "{} exists: remove it unless kubectl is modifying the kubeconfig",
                        path.display()
                    )
                }
                Err(error) => {
                    return Err(error).with_context(|| format!("create {}", path.display()));
                }
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // If this fails, the next command reports the stale lock and how to remove it.
        let _ = fs::remove_file(&self.0);
    }
}

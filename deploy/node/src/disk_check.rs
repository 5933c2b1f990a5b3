//! Checks that a node's data disk accepts synced writes.
//!
//! [`Monitor`] turns the outcomes of the writes into a verdict, without IO. Invariants: a disk that
//! is full, or that stalls for ten seconds at a time, has not failed, and a hung disk blocks one
//! thread of the check.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use nix::libc::{EDQUOT, EMFILE, ENFILE, ENOMEM, ENOSPC, O_NOFOLLOW};
use tokio::sync::{oneshot, watch};

/// The file in the data directory that the check overwrites.
pub const FILE: &str = "disk-check";
/// A whole block, so that the write needs no read.
const BLOCK: [u8; 4096] = [0; 4096];
/// The delay between two writes to a working disk.
const INTERVAL: Duration = Duration::from_secs(5);
/// The delay between two writes after an error, and the unit in which a pending write is timed.
pub const TICK: Duration = Duration::from_secs(1);
/// The ticks after which a pending write counts as hung. A clock would also count the time for
/// which the process or the machine was suspended.
const HUNG_TICKS: u32 = 20;
/// Consecutive errors after which the disk has failed.
const ERRORS_MIN: u32 = 5;
/// Consecutive successes after which a failed disk has recovered.
const SUCCESSES_MIN: u32 = 3;

/// What is known about a write after it has ended, or after a tick.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write succeeded, or the disk is merely full.
    Responded,
    Failed(String),
    Pending,
    /// The process lacks memory, threads or file descriptors.
    Inconclusive,
}

impl Outcome {
    fn from_result(result: io::Result<()>) -> Self {
        let Err(error) = result else { return Self::Responded };
        match error.raw_os_error() {
            Some(ENOSPC | EDQUOT) => Self::Responded,
            Some(EMFILE | ENFILE | ENOMEM) => Self::Inconclusive,
            _ => Self::Failed(error.to_string()),
        }
    }
}

#[derive(Default)]
struct Monitor {
    pending_ticks: u32,
    errors: u32,
    successes: u32,
    /// Completes the phrase "a synced write".
    failure: Option<String>,
}

impl Monitor {
    fn record(&mut self, outcome: Outcome) {
        let pending_ticks = std::mem::take(&mut self.pending_ticks);
        match outcome {
            Outcome::Responded => {
                self.errors = 0;
                self.successes = self.successes.saturating_add(1);
                if self.successes >= SUCCESSES_MIN {
                    self.failure = None;
                }
            }
            Outcome::Failed(error) => {
                self.successes = 0;
                self.errors = self.errors.saturating_add(1);
                if self.errors >= ERRORS_MIN {
                    self.failure = Some(format!("fails: {error}"));
                }
            }
            Outcome::Pending => {
                self.pending_ticks = pending_ticks.saturating_add(1);
                if self.pending_ticks >= HUNG_TICKS {
                    self.successes = 0;
                    self.failure = Some(format!("hangs for over {:?}", TICK * HUNG_TICKS));
                }
            }
            Outcome::Inconclusive => {}
        }
    }

    fn next_delay(&self) -> Duration {
        if self.failure.is_none() && self.errors == 0 { INTERVAL } else { TICK }
    }
}

/// Keeps `failure` set to the reason for which the disk of `directory` has failed. Never returns.
pub async fn run(directory: PathBuf, failure: watch::Sender<Option<String>>) {
    let mut monitor = Monitor::default();
    loop {
        let mut write = std::pin::pin!(write(&directory));
        let mut is_pending = true;
        while is_pending {
            let outcome = tokio::time::timeout(TICK, &mut write).await.unwrap_or(Outcome::Pending);
            is_pending = outcome == Outcome::Pending;
            monitor.record(outcome);
            let describe = |cause| format!("a synced write to {} {cause}", directory.display());
            publish(&failure, monitor.failure.as_ref().map(describe));
        }
        tokio::time::sleep(monitor.next_delay()).await;
    }
}

fn publish(failure: &watch::Sender<Option<String>>, current: Option<String>) {
    if *failure.borrow() == current {
        return;
    }
    match &current {
        Some(cause) => tracing::error!("the data disk has failed: {cause}"),
        None => tracing::info!("the data disk accepts writes again"),
    }
    failure.send_replace(current);
}

/// Makes one synced write, which may never end. It has its own thread, so that a busy blocking pool
/// is not taken for a hung disk.
pub async fn write(directory: &Path) -> Outcome {
    let path = directory.join(FILE);
    let (sender, receiver) = oneshot::channel();
    let work = move || drop(sender.send(write_block(&path)));
    // If the thread cannot start, the sender is dropped.
    drop(std::thread::Builder::new().name("disk-check".to_owned()).spawn(work));
    receiver.await.map_or(Outcome::Inconclusive, Outcome::from_result)
}

/// Overwrites the file in place, which needs no free space on most file systems. It is opened each
/// time, because an open file would keep the disk from being remounted or unmounted.
fn write_block(path: &Path) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600).custom_flags(O_NOFOLLOW);
    let file = options.open(path)?;
    file.write_all_at(&BLOCK, 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use nix::libc::{EIO, EROFS};

    use super::*;

    fn error(code: i32) -> Outcome {
        Outcome::from_result(Err(io::Error::from_raw_os_error(code)))
    }

    /// Records an outcome repeatedly, and returns whether the disk has failed.
    fn repeat(monitor: &mut Monitor, outcome: &Outcome, count: u32) -> bool {
        (0..count).for_each(|_| monitor.record(outcome.clone()));
        monitor.failure.is_some()
    }

    #[test]
    fn repeated_stalls_of_ten_seconds_are_no_failure() {
        let mut monitor = Monitor::default();
        for _ in 0..100 {
            assert!(!repeat(&mut monitor, &Outcome::Pending, 10));
            assert!(!repeat(&mut monitor, &Outcome::Responded, 1));
        }
    }

    #[test]
    fn hung_disk_has_failed_until_several_writes_succeed_in_a_row() {
        let mut monitor = Monitor::default();
        assert!(!repeat(&mut monitor, &Outcome::Responded, SUCCESSES_MIN));
        assert!(!repeat(&mut monitor, &Outcome::Pending, HUNG_TICKS - 1));
        assert!(repeat(&mut monitor, &Outcome::Pending, 1));
        for interruption in [error(EIO), Outcome::Pending] {
            assert!(repeat(&mut monitor, &Outcome::Responded, SUCCESSES_MIN - 1));
            assert!(repeat(&mut monitor, &interruption, HUNG_TICKS));
        }
        assert!(!repeat(&mut monitor, &Outcome::Responded, SUCCESSES_MIN));
    }

    #[test]
    fn only_lasting_errors_of_the_disk_are_a_failure() {
        for (code, has_failed) in
            [(EIO, true), (EROFS, true), (ENOSPC, false), (EDQUOT, false), (EMFILE, false)]
        {
            let mut monitor = Monitor::default();
            assert!(!repeat(&mut monitor, &error(code), ERRORS_MIN - 1));
            assert!(!repeat(&mut monitor, &Outcome::Responded, 1));
            assert!(!repeat(&mut monitor, &error(code), ERRORS_MIN - 1));
            assert_eq!(repeat(&mut monitor, &error(code), 1), has_failed, "error {code}");
        }
    }

    #[tokio::test]
    async fn write_fails_without_the_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(write(directory.path()).await, Outcome::Responded);
        assert!(matches!(write(&directory.path().join("missing")).await, Outcome::Failed(_)));
    }
}

//! `kontiki up --foreground`: stays with a running cluster, and stops it in order on a signal. It
//! can be a container's PID 1.

use std::{os::fd::AsFd, time::Duration};

use anyhow::{Context, Result, bail};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, poll},
    sys::{
        signal::{SigSet, Signal},
        signalfd::{SfdFlags, SignalFd},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
};

use crate::{
    down::{self, DataPolicy},
    lock,
    paths::Paths,
    process_set::ProcessSet,
    supervisor,
};

/// Interval in milliseconds at which orphans are reaped and the supervisor is checked.
const POLL_INTERVAL_MS: u16 = 500;

/// Receives the signals that stop the cluster.
pub struct Foreground(SignalFd);

impl Foreground {
    /// Call it before the cluster starts and before any thread does. A signal during the start then
    /// takes effect after it.
    pub fn new() -> Result<Self> {
        let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
        signals.thread_block().context("block signals")?;
        Ok(Self(
            SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
                .context("open a signalfd")?,
        ))
    }

    /// Returns once the cluster has stopped, by a signal or by `kontiki down`. Fails if its
    /// supervisor has exited otherwise.
    pub fn run(&self, paths: &Paths, stop_timeout: Duration) -> Result<()> {
        let stop = || down::run(paths.name(), DataPolicy::Keep { stop_timeout }).map(drop);
        loop {
            match poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], POLL_INTERVAL_MS) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error).context("wait for signals"),
            }
            if self.0.read_signal().context("read a signal")?.is_some() {
                return stop();
            }
            while waitpid(None, Some(WaitPidFlag::WNOHANG))
                .is_ok_and(|status| status != WaitStatus::StillAlive)
            {}
            if supervisor::running_pid(paths)?.is_some() {
                continue;
            }
            // `down` and an upgrade hold the lock while there is no supervisor.
            let Some(lock) = lock::try_acquire(paths) else { continue };
            if supervisor::running_pid(paths)?.is_some() {
                continue;
            }
            if ProcessSet::cluster(paths).processes()?.is_empty() {
                return Ok(());
            }
            drop(lock);
            stop()?;
            bail!(
                "the supervisor has exited, so the cluster was stopped; see {}",
                paths.supervisor_log().display()
            );
        }
    }
}

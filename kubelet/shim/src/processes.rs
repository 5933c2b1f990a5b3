//! Sends signals and reaps processes using raw signal numbers. nix does not support real-time
//! signals: if a process is killed by such a signal, its `waitpid` reaps the process but returns an
//! error.

use nix::{errno::Errno, libc, unistd::Pid};

/// The exit status of a child process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessExit {
    pub pid: Pid,
    /// Exit code; 0 after a signal.
    pub code: i32,
    /// The terminating signal, or 0.
    pub signal: i32,
}

/// Reaps one exited child or orphan without blocking; `None` if there is none.
#[allow(unsafe_code)]
pub fn reap() -> Option<ProcessExit> {
    loop {
        let mut status = 0;
        // SAFETY: waitpid writes one integer to `status`, which outlives the call.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
        if pid <= 0 {
            return None;
        }
        let pid = Pid::from_raw(pid);
        if libc::WIFEXITED(status) {
            return Some(ProcessExit { pid, code: libc::WEXITSTATUS(status), signal: 0 });
        }
        if libc::WIFSIGNALED(status) {
            return Some(ProcessExit { pid, code: 0, signal: libc::WTERMSIG(status) });
        }
    }
}

/// Sends a signal by its number.
#[allow(unsafe_code)]
pub fn signal(pid: Pid, signal: i32) -> Result<(), Errno> {
    // SAFETY: kill takes two integers and touches no memory of this process.
    Errno::result(unsafe { libc::kill(pid.as_raw(), signal) }).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::zombie_processes)]
    use std::{
        process::Command,
        time::{Duration, Instant},
    };

    use super::*;

    /// Uses one signal that nix supports and one that it does not. No other test of this crate may
    /// have child processes: they would be reaped here.
    #[test]
    fn real_time_signals_are_sent_and_reported() {
        for number in [15, 37] {
            let child = Command::new("sleep").arg("600").spawn().unwrap();
            let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
            signal(pid, number).unwrap();
            let deadline = Instant::now() + Duration::from_secs(30);
            let exit = loop {
                assert!(Instant::now() < deadline, "no exit was reported after signal {number}");
                match reap() {
                    Some(exit) => break exit,
                    None => std::thread::sleep(Duration::from_millis(1)),
                }
            };
            assert_eq!(exit, ProcessExit { pid, code: 0, signal: number });
        }
        assert_eq!(signal(Pid::this(), 99), Err(Errno::EINVAL));
    }
}

//! Detects a node process that keeps failing, and passes its error to `kontiki up`.
//!
//! The parent of the process (the supervisor or the node's init) counts consecutive failures and
//! writes a report into the node's directory. `kontiki up` clears the reports when it starts and
//! stops waiting when one appears.

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    os::unix::process::ExitStatusExt,
    path::Path,
    process::ExitStatus,
    time::Duration,
};

use anyhow::{Result, bail};
use kontiki_backoff::Exponential;
use kontiki_host::files::{PUBLIC_FILE_MODE, remove_if_exists, write_atomically};
use nix::libc::{SIGKILL, SIGTERM};

use crate::{
    paths::Paths,
    spec::{ClusterSpec, Node},
};

/// Initial and maximum restart delay. The maximum also bounds how long `up` takes to detect a crash
/// loop.
const RESTART_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(100), Duration::from_secs(3));
/// If a process ran for at least this long, its restart delay and failure count are reset.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Consecutive failures that make a crash loop.
const CRASH_LOOP_THRESHOLD: u32 = 3;
/// How much of the end of a log is searched for the error.
const TAIL_BYTES: u64 = 16 * 1024;
/// Log lines that are quoted when the process printed no error message.
const TAIL_LINES: usize = 5;
/// Prefix of the `kontiki` binary's fatal error message.
const ERROR_PREFIX: &str = "kontiki: ";

/// The restart history of one process.
#[derive(Debug, Default)]
pub(super) struct RestartTracker {
    restarts: u32,
    failures: u32,
}

impl RestartTracker {
    /// Records an exit and returns the delay before the restart.
    pub(super) fn record_exit(&mut self, uptime: Duration, failed: bool) -> Duration {
        if uptime >= STABLE_AFTER {
            *self = Self::default();
        }
        let delay = RESTART_BACKOFF.delay(self.restarts);
        self.restarts = self.restarts.saturating_add(1);
        self.failures = if failed { self.failures.saturating_add(1) } else { 0 };
        delay
    }

    pub(super) fn is_crash_loop(&self) -> bool {
        self.failures >= CRASH_LOOP_THRESHOLD
    }
}

/// Whether a process failed by itself, rather than being stopped or killed by `kontiki node` or a
/// user.
pub(super) fn is_failure(status: ExitStatus) -> bool {
    let signal = status.signal().or_else(|| status.code().map(|code| code - 128));
    !status.success() && !matches!(signal, Some(SIGKILL | SIGTERM))
}

/// Reports that `process` of a node keeps failing with `error`.
pub(super) fn report(paths: &Paths, node: &str, process: &str, error: &str) -> Result<()> {
    write_atomically(
        &paths.crash_loop_report(node),
        format!("{process} of node {node} keeps exiting: {error}").as_bytes(),
        PUBLIC_FILE_MODE,
    )
}

/// Removes all crash loop reports, because their causes may have been fixed.
pub(super) fn clear(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    spec.nodes().iter().try_for_each(|node| remove_if_exists(&paths.crash_loop_report(&node.name)))
}

/// Returns the first crash loop report of any of `nodes` as an error.
pub(super) fn check(paths: &Paths, nodes: &[Node]) -> Result<()> {
    match nodes.iter().find_map(|node| fs::read_to_string(paths.crash_loop_report(&node.name)).ok())
    {
        Some(report) => bail!(report),
        None => Ok(()),
    }
}

/// The current size of a log: the offset from which [`read_logged_error`] reads the next run's
/// output.
pub(super) fn log_size(log: &Path) -> u64 {
    fs::metadata(log).map_or(0, |metadata| metadata.len())
}

/// The fatal error that a process logged after offset `offset`. Falls back to its exit status and
/// last log lines.
pub(super) fn read_logged_error(log: &Path, offset: u64, status: ExitStatus) -> String {
    let mut tail = Vec::new();
    let start = offset.max(log_size(log).saturating_sub(TAIL_BYTES));
    // Ignore an unreadable log: the exit status is still reported.
    let _ = File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(start)).and_then(|_| file.read_to_end(&mut tail))
    });
    extract_error(&String::from_utf8_lossy(&tail), status)
}

fn extract_error(output: &str, status: ExitStatus) -> String {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    match lines.iter().rposition(|line| line.starts_with(ERROR_PREFIX)) {
        Some(index) => lines[index..].join("\n").split_off(ERROR_PREFIX.len()),
        None => [&[status.to_string().as_str()], &lines[lines.len().saturating_sub(TAIL_LINES)..]]
            .concat()
            .join("\n  "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_UPTIME: Duration = Duration::ZERO;

    fn exit(code: i32) -> ExitStatus {
        ExitStatus::from_raw(code << 8)
    }

    #[test]
    fn restart_delay_doubles_and_resets_after_a_stable_run() {
        let mut backoff = RestartTracker::default();
        let delays: Vec<Duration> =
            (0..100).map(|_| backoff.record_exit(NO_UPTIME, true)).collect();
        assert_eq!(
            [delays[0], delays[1], delays[99]],
            [RESTART_BACKOFF.initial, RESTART_BACKOFF.initial * 2, RESTART_BACKOFF.max]
        );
        assert!(backoff.is_crash_loop());
        assert_eq!(backoff.record_exit(STABLE_AFTER, true), RESTART_BACKOFF.initial);
        assert!(!backoff.is_crash_loop());
    }

    #[test]
    fn repeated_kills_are_not_a_crash_loop() {
        let mut backoff = RestartTracker::default();
        for status in [
            ExitStatus::from_raw(SIGKILL),
            exit(128 + SIGKILL),
            ExitStatus::from_raw(SIGTERM),
            exit(0),
        ] {
            for _ in 0..CRASH_LOOP_THRESHOLD {
                backoff.record_exit(NO_UPTIME, is_failure(status));
            }
            assert!(!backoff.is_crash_loop(), "{status}");
        }
        assert!(
            [exit(1), exit(101), ExitStatus::from_raw(nix::libc::SIGSEGV)]
                .into_iter()
                .all(is_failure)
        );
    }

    #[test]
    fn reported_error_is_fatal_message_or_falls_back_to_log_tail() {
        assert_eq!(
            extract_error("INFO started\nkontiki: read /x: gone\n  twice\n", exit(1)),
            "read /x: gone\n  twice"
        );
        assert_eq!(
            extract_error("error: unexpected argument\n\n", exit(2)),
            "exit status: 2\n  error: unexpected argument"
        );
        assert_eq!(extract_error("", exit(1)), "exit status: 1");
    }
}

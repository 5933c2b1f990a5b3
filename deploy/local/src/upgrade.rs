//! Rolling upgrade of a running cluster from another build to this binary, keeping its data.
//!
//! The supervisor is replaced first, then one node at a time, servers before agents. Each node
//! shuts down gracefully and restarts, as for an operating system update. Invariant: a node is
//! stopped only when all others are ready again.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

use anyhow::Result;
use nix::sys::signal::Signal;

use crate::{
    faults, lock,
    paths::Paths,
    shutdown::StopReason,
    spec::{ClusterSpec, Node},
    supervisor,
};

/// Timeout for a killed supervisor to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Kills a supervisor of another build. Uses SIGKILL, because a graceful shutdown would also stop
/// the nodes.
pub(super) fn kill_outdated_supervisor(paths: &Paths) -> Result<()> {
    let Some(pid) = supervisor::running_pid(paths)? else { return Ok(()) };
    if !runs_current_executable(pid) {
        faults::send_signal(pid, Signal::SIGKILL)?;
    } else if Path::new(&format!("/proc/{pid}/exe")).exists() {
        return Ok(());
    }
    // The supervisor is exiting. It can still hold its lock after `/proc/PID/exe` has disappeared,
    // so wait until the lock is released.
    supervisor::wait_for_exit(paths, EXIT_TIMEOUT);
    Ok(())
}

/// Restarts the nodes that run another build and returns their number. `wait` returns once the
/// whole cluster is ready.
pub(super) fn restart_outdated_nodes(
    paths: &Paths,
    spec: &ClusterSpec,
    stop_timeout: Duration,
    mut wait: impl FnMut(&Node) -> Result<()>,
) -> Result<usize> {
    let mut replaced = 0;
    for node in spec.nodes() {
        // Another `up` may be upgrading concurrently.
        let _lock = lock::acquire(paths)?;
        if faults::init_pid(paths, &node).is_some_and(|init| !runs_current_executable(init)) {
            faults::stop(paths, &node, StopReason::Restart, stop_timeout)?;
            faults::start(paths, &node)?;
            wait(&node)?;
            replaced += 1;
        }
    }
    Ok(replaced)
}

/// Whether a process's executable has the same contents as the current executable, regardless of
/// its path. `true` if the process has exited.
fn runs_current_executable(pid: i32) -> bool {
    has_same_contents(Path::new(&format!("/proc/{pid}/exe")), Path::new("/proc/self/exe"))
        .unwrap_or(true)
}

/// Whether two files have the same contents.
fn has_same_contents(left_file: &Path, right_file: &Path) -> io::Result<bool> {
    let left_file = File::open(left_file)?;
    let right_file = File::open(right_file)?;
    let left_metadata = left_file.metadata()?;
    let right_metadata = right_file.metadata()?;
    if (left_metadata.dev(), left_metadata.ino()) == (right_metadata.dev(), right_metadata.ino()) {
        return Ok(true);
    }
    if left_metadata.len() != right_metadata.len() {
        return Ok(false);
    }
    let mut left_file = BufReader::new(left_file);
    let mut right_file = BufReader::new(right_file);
    loop {
        let left = left_file.fill_buf()?;
        let right = right_file.fill_buf()?;
        let common_length = left.len().min(right.len());
        if left[..common_length] != right[..common_length] {
            return Ok(false);
        }
        if common_length == 0 {
            return Ok(left.len() == right.len());
        }
        left_file.consume(common_length);
        right_file.consume(common_length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executables_are_compared_by_contents() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, last: u8| {
            let path = directory.path().join(name);
            std::fs::write(&path, [vec![7; 100_000], vec![last]].concat()).unwrap();
            path
        };
        let program = write("program", 1);
        assert!(has_same_contents(&program, &program).unwrap());
        assert!(has_same_contents(&program, &write("copy", 1)).unwrap());
        assert!(!has_same_contents(&program, &write("build", 2)).unwrap());
        std::fs::write(directory.path().join("longer"), [0; 100_002]).unwrap();
        assert!(!has_same_contents(&program, &directory.path().join("longer")).unwrap());
        assert!(runs_current_executable(std::process::id().try_into().unwrap()));
    }
}

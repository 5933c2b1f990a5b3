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
    shutdown::Reason,
    spec::{ClusterSpec, Node},
    supervisor,
};

/// Timeout for a killed supervisor to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Kills a supervisor of another build. Uses SIGKILL, because a graceful shutdown would also stop
/// the nodes.
pub(super) fn kill_other_supervisor(paths: &Paths) -> Result<()> {
    let Some(pid) = supervisor::running(paths)? else { return Ok(()) };
    if !runs_this_program(pid) {
        faults::send(pid, Signal::SIGKILL)?;
    } else if Path::new(&format!("/proc/{pid}/exe")).exists() {
        return Ok(());
    }
    // The supervisor is exiting. It can still hold its lock after `/proc/PID/exe` has disappeared,
    // so wait until the lock is released.
    supervisor::wait_until_gone(paths, EXIT_TIMEOUT);
    Ok(())
}

/// Restarts the nodes that run another build and returns their number. `wait` returns once the
/// whole cluster is ready.
pub(super) fn replace_other_nodes(
    paths: &Paths,
    spec: &ClusterSpec,
    stop_timeout: Duration,
    mut wait: impl FnMut(&Node) -> Result<()>,
) -> Result<usize> {
    let mut replaced = 0;
    for node in spec.nodes() {
        // Another `up` may be upgrading concurrently.
        let _lock = lock::take(paths)?;
        if faults::running(paths, &node).is_some_and(|init| !runs_this_program(init)) {
            faults::stop(paths, &node, Reason::Restart, stop_timeout)?;
            faults::start(paths, &node)?;
            wait(&node)?;
            replaced += 1;
        }
    }
    Ok(replaced)
}

/// Whether a process's executable has the same contents as the current executable, regardless of
/// its path. `true` if the process has exited.
fn runs_this_program(pid: i32) -> bool {
    is_same(Path::new(&format!("/proc/{pid}/exe")), Path::new("/proc/self/exe")).unwrap_or(true)
}

/// Whether two files have the same contents.
fn is_same(one: &Path, other: &Path) -> io::Result<bool> {
    let one = File::open(one)?;
    let other = File::open(other)?;
    let first = one.metadata()?;
    let second = other.metadata()?;
    if (first.dev(), first.ino()) == (second.dev(), second.ino()) {
        return Ok(true);
    }
    if first.len() != second.len() {
        return Ok(false);
    }
    let mut one = BufReader::new(one);
    let mut other = BufReader::new(other);
    loop {
        let left = one.fill_buf()?;
        let right = other.fill_buf()?;
        let common = left.len().min(right.len());
        if left[..common] != right[..common] {
            return Ok(false);
        }
        if common == 0 {
            return Ok(left.len() == right.len());
        }
        one.consume(common);
        other.consume(common);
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
        assert!(is_same(&program, &program).unwrap());
        assert!(is_same(&program, &write("copy", 1)).unwrap());
        assert!(!is_same(&program, &write("build", 2)).unwrap());
        std::fs::write(directory.path().join("longer"), [0; 100_002]).unwrap();
        assert!(!is_same(&program, &directory.path().join("longer")).unwrap());
        assert!(runs_this_program(std::process::id().try_into().unwrap()));
    }
}

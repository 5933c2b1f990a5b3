//! Detects a running cluster of the same name in another state directory. Only one cluster of a
//! given name can run at a time.
//!
//! A cluster's cgroup, link namespace and kubectl context depend only on its name. The state
//! directory that owns them is read from the environment of the cluster's processes, because a
//! record in a file could be stale.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};

use crate::{
    faults,
    paths::{Paths, STATE_VARIABLE},
    process_set, provision, supervisor,
};

/// Fails if a cluster of this name is running from another state directory. Succeeds if both are
/// running, so that they can still be stopped.
pub fn check(paths: &Paths) -> Result<()> {
    let name = paths.name();
    for directory in state_directories(name) {
        let other = Paths::in_state_root(&directory, name)?;
        if other.root() != paths.root() && is_running(&other) && !is_running(paths) {
            let directory = directory.display();
            bail!(
                "cluster {name} is running from another state directory: set \
                 {STATE_VARIABLE}={directory}, or choose another --name"
            );
        }
    }
    Ok(())
}

/// The state directories found in the environment of the processes of clusters named `name`.
fn state_directories(name: &str) -> BTreeSet<PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| read_state_directory(&process.path(), name)).collect()
}

/// The state directory in a process's environment, if the process belongs to cluster `name`. The
/// supervisor and each node's launcher and init are recognized by the command line
/// `kontiki COMMAND --cluster NAME`.
fn read_state_directory(process: &Path, name: &str) -> Option<PathBuf> {
    let cmdline = fs::read_to_string(process.join("cmdline")).ok()?;
    if !cmdline.split('\0').skip(2).take(2).eq(["--cluster", name]) {
        return None;
    }
    process_set::read_environment_path(process, STATE_VARIABLE)
}

/// Whether a cluster is running according to its own files. If its directory is gone, its leftover
/// processes do not count as a conflict.
fn is_running(paths: &Paths) -> bool {
    let nodes = provision::read_spec(paths).map(|spec| spec.nodes()).unwrap_or_default();
    matches!(supervisor::running_pid(paths), Ok(Some(_)))
        || nodes.iter().any(|node| faults::init_pid(paths, node).is_some())
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        fs::File,
        io::Read,
        os::unix::fs::symlink,
        process::{Command, Stdio},
    };

    use nix::fcntl::{Flock, FlockArg};

    use super::*;

    /// Calls `check_conflict` with two clusters of the same name: the first has a running
    /// supervisor, and the second is in an empty state directory.
    pub fn with_name_conflict(check_conflict: impl FnOnce(&Paths, &Paths)) {
        let name = format!("c{}", rand::random::<u32>());
        let first = tempfile::tempdir().unwrap();
        let second = tempfile::tempdir().unwrap();
        let running = Paths::in_state_root(first.path(), &name).unwrap();
        fs::create_dir(running.root()).unwrap();
        fs::write(first.path().join("supervise"), "echo; read line").unwrap();
        let mut command = Command::new("sh");
        command
            .args(["supervise", "--cluster", running.name()])
            .env(STATE_VARIABLE, first.path())
            .current_dir(first.path());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let _held = hold(&running, child.id());
        check_conflict(&running, &Paths::in_state_root(second.path(), &name).unwrap());
        // `wait` closes the child's stdin, which makes it exit.
        child.wait().unwrap();
    }

    fn hold(paths: &Paths, pid: u32) -> Flock<File> {
        fs::write(paths.supervisor_lock(), pid.to_string()).unwrap();
        Flock::lock(File::open(paths.supervisor_lock()).unwrap(), FlockArg::LockExclusive).unwrap()
    }

    #[test]
    fn name_conflicts_while_running_from_another_state_directory() {
        with_name_conflict(|running, other| {
            let directory = running.root().parent().unwrap();
            let error = check(other).unwrap_err().to_string();
            assert!(
                error.contains(&format!("{STATE_VARIABLE}={}", directory.display())),
                "{error}"
            );
            check(running).unwrap();
            let remedy = other.root().with_file_name("way");
            symlink(directory, &remedy).unwrap();
            check(&Paths::in_state_root(&remedy, running.name()).unwrap()).unwrap();
            fs::remove_dir_all(running.root()).unwrap();
            check(other).unwrap();
        });
    }

    #[test]
    fn no_conflict_if_both_clusters_are_running() {
        with_name_conflict(|_, other| {
            fs::create_dir(other.root()).unwrap();
            let _held = hold(other, std::process::id());
            check(other).unwrap();
        });
    }
}

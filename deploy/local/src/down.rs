//! Removes a local cluster and everything that it created on the host, even after a crash.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use nix::{mount::umount, sys::signal::Signal};

use crate::{
    cgroup, faults, kubeconfig, link, lock,
    mode::{self, Mode},
    name_conflict, node_root,
    paths::{DEFAULT_STATE_ROOT, Paths},
    preserve,
    process_set::ProcessSet,
    provision, shutdown, supervisor,
};

/// How long to wait for the supervisor to exit after a signal.
const SUPERVISOR_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of `kontiki down`.
#[derive(Debug)]
pub enum Outcome {
    /// There was no such cluster.
    NotFound,
    /// Everything was removed.
    Removed,
    /// The cluster was stopped, and its data kept in this directory as requested.
    DataKept(PathBuf),
    /// The data was removed, but removing this directory failed.
    DirectoryKept(PathBuf, io::Error),
}

/// What happens to a cluster's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataPolicy {
    /// The containers are killed.
    Delete,
    /// The containers are stopped gracefully, so that they can save their state for the next `up`.
    Keep { stop_timeout: Duration },
}

/// Stops a cluster and removes it.
pub fn run(name: &str, data: DataPolicy) -> Result<Outcome> {
    let paths = Paths::new(name)?;
    // Such a caller is not in a cluster's namespaces, and would look at root's cgroups.
    if mode::rootless_uid().is_some() && !paths.root().exists() {
        return Ok(Outcome::NotFound);
    }
    let outcome = remove(&paths, data)?;
    if mode::rootless_uid().is_none() {
        remove_shared_directories(&paths);
    }
    Ok(outcome)
}

fn remove(paths: &Paths, data: DataPolicy) -> Result<Outcome> {
    let _lock = lock::acquire(paths)?;
    name_conflict::check(paths)?;
    let exists = paths.owned_entries().iter().any(|path| path.exists())
        || !ProcessSet::cluster(paths).processes()?.is_empty();
    let _agents = match data {
        DataPolicy::Keep { stop_timeout } => shutdown::stop_all_containers(paths, stop_timeout)?,
        DataPolicy::Delete => Vec::new(),
    };
    stop_supervisor(paths, SUPERVISOR_EXIT_TIMEOUT)?;
    if paths.is_simulated() {
        ProcessSet::cluster(paths).destroy()?;
    } else {
        cgroup::remove_cluster(paths)?;
    }
    link::remove(&paths.link())?;
    node_root::clean_host(paths);
    let context = provision::read_spec(paths)
        .map_or_else(|_| format!("kontiki-{}", paths.name()), |spec| spec.context());
    kubeconfig::remove_from(&kubeconfig::default_path()?, &context)?;
    match (exists, data) {
        (false, _) => Ok(Outcome::NotFound),
        (true, DataPolicy::Keep { .. }) => {
            shutdown::sync(paths).map(|()| Outcome::DataKept(paths.root().to_path_buf()))
        }
        (true, DataPolicy::Delete) => remove_data(paths),
    }
}

/// Removes the directories that all clusters share, if they are empty. Removing a directory that is
/// in use fails harmlessly.
fn remove_shared_directories(paths: &Paths) {
    if paths.root().parent() == Some(Path::new(DEFAULT_STATE_ROOT)) {
        let _ = Path::new(DEFAULT_STATE_ROOT).ancestors().take(2).try_for_each(fs::remove_dir);
    }
    // Remove the network namespace directory if it is empty. `ip netns add` or the next `up`
    // recreates and remounts it.
    if paths.mode() == Mode::Root
        && let Some(namespaces) = paths.link().parent()
        && fs::read_dir(namespaces).is_ok_and(|mut entries| entries.next().is_none())
        && umount(namespaces).is_ok()
    {
        let _ = fs::remove_dir(namespaces);
    }
}

/// Sends SIGTERM, then SIGKILL. A surviving supervisor would keep the ports, and could not be found
/// once its lock file is deleted.
fn stop_supervisor(paths: &Paths, timeout: Duration) -> Result<()> {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        if let Some(pid) = supervisor::running_pid(paths)? {
            faults::send_signal(pid, signal).context("stop the supervisor")?;
            supervisor::wait_for_exit(paths, timeout);
        }
    }
    Ok(())
}

/// Removes the cluster's files, then its directory if it is empty. The state directory is
/// configurable, so a directory with the cluster's name may also contain the user's own files.
fn remove_data(paths: &Paths) -> Result<Outcome> {
    for node in preserve::entries(&paths.nodes())? {
        preserve::backups(paths, &node.file_name().to_string_lossy())?;
    }
    for path in paths.owned_entries() {
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        if let Err(error) = removed
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error).with_context(|| format!("remove {}", path.display()));
        }
    }
    Ok(match fs::remove_dir(paths.root()) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Outcome::DirectoryKept(paths.root().to_path_buf(), error)
        }
        _ => Outcome::Removed,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        fs::File,
        io::Read,
        os::unix::process::ExitStatusExt,
        process::{Command, Stdio},
    };

    use nix::fcntl::{Flock, FlockArg};

    use super::*;
    use crate::spec::ClusterSpec;

    #[test]
    fn remove_data_keeps_unrelated_files() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::in_state_root(directory.path(), "c").unwrap();
        let spec = ClusterSpec::new("c", 1, 0, 1);
        provision::provision(&paths, &spec, None, &lock::acquire(&paths).unwrap()).unwrap();
        let user_file = paths.root().join("notes");
        for file in [
            paths.supervisor_lock(),
            paths.supervisor_log(),
            paths.created_mount_points(),
            user_file.clone(),
        ] {
            fs::write(file, "x").unwrap();
        }
        assert!(matches!(remove_data(&paths).unwrap(), Outcome::DirectoryKept(..)));
        assert!(user_file.exists());
        assert_eq!(fs::read_dir(paths.root()).unwrap().count(), 1);
        fs::remove_file(user_file).unwrap();
        assert!(matches!(remove_data(&paths).unwrap(), Outcome::Removed));
        assert!(!paths.root().exists());
    }

    #[test]
    fn same_named_cluster_in_another_state_directory_is_not_stopped() {
        name_conflict::tests::with_name_conflict(|_, other| {
            let error = remove(other, DataPolicy::Delete).unwrap_err().to_string();
            assert!(error.contains("is running from another state directory"), "{error}");
        });
    }

    #[test]
    fn supervisor_that_ignores_sigterm_is_killed() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::in_state_root(directory.path(), "c").unwrap();
        fs::create_dir(paths.root()).unwrap();
        let script = "trap '' TERM; echo; read line";
        let mut unresponsive = Command::new("sh")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        unresponsive.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        fs::write(paths.supervisor_lock(), unresponsive.id().to_string()).unwrap();
        let _held = Flock::lock(
            File::open(paths.supervisor_lock()).unwrap(),
            FlockArg::LockExclusiveNonblock,
        )
        .unwrap();
        stop_supervisor(&paths, Duration::ZERO).unwrap();
        assert_eq!(unresponsive.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
    }
}

//! The launcher between the supervisor and a node's init. While it is still single-threaded, it
//! joins the node's cgroup and creates the node's namespaces. It then starts the init as their
//! first process.
//!
//! It remains the init's parent and exits with the init's exit code, so that the supervisor can
//! wait for a direct child.

use std::{
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};
use kontiki_host::files::{PUBLIC_FILE_MODE, write_atomically};
use kontiki_kubelet::open_files;
use nix::sched::{CloneFlags, unshare};

use crate::{
    cgroup::{Cgroup, Hierarchies},
    paths::Paths,
};

/// Path for re-executing this binary. Falls back to `/proc/self/exe` if the file has been replaced.
#[must_use]
pub fn this_program() -> PathBuf {
    std::env::current_exe()
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| "/proc/self/exe".into())
}

/// Runs a node until its init exits. Must be called before any thread is started. `open_files`
/// overrides the soft `RLIMIT_NOFILE` that the node's processes inherit.
pub fn run(cluster: &str, node: &str, open_files: Option<u64>) -> Result<ExitCode> {
    open_files
        .map_or(Ok(()), open_files::set_soft_limit)
        .context("set the node's open file limit")?;
    let paths = Paths::new(cluster)?;
    let cgroup_root = (!paths.is_simulated()).then(|| isolate(&paths, node)).transpose()?;
    let mut init = Command::new(this_program())
        .args(["node-init", "--cluster", cluster, "--node", node])
        .args(cgroup_root.map(|root| format!("--cgroup-root={}", root.display())))
        .spawn()
        .context("start the node's init")?;
    if let Err(error) =
        write_atomically(&paths.init_pid(node), init.id().to_string().as_bytes(), PUBLIC_FILE_MODE)
    {
        // Without a PID file the init cannot be found, and the next launch would kill its
        // containers.
        init.kill().and_then(|()| init.wait()).context("kill the node's init")?;
        return Err(error);
    }
    let status = init.wait().context("wait for the node's init")?;
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    Ok(ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

/// Enters the node's cgroup and creates its namespaces. Returns the path of that cgroup as the node
/// sees it.
fn isolate(paths: &Paths, node: &str) -> Result<PathBuf> {
    let mut cgroup_root = Cgroup::node(paths, node).path();
    if Hierarchies::from_mount_table()?.unified().is_some() {
        // The kubelet and libcontainer enable controllers from the root cgroup down, so make the
        // node's cgroup the root of a new cgroup namespace.
        Cgroup::node(paths, node).enter()?;
        unshare(CloneFlags::CLONE_NEWCGROUP).context("create the node's cgroup namespace")?;
        cgroup_root = PathBuf::from("/");
    }
    Cgroup::system(paths, node).enter()?;
    unshare(
        CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWPID,
    )
    .context("create the node's namespaces")?;
    Ok(cgroup_root)
}

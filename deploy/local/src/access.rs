//! Gives a command the privileges that it needs for a local cluster, or explains why the caller
//! cannot have them.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Result, bail, ensure};
use kontiki_node::{
    container_cgroup,
    preflight::{self, MissingRequirement},
};
use nix::unistd::geteuid;

use crate::{
    lock::{self, Lock},
    mode::{self, Mode},
    paths::Paths,
    rootless, supervisor,
    systemd::Manager,
};

/// Fails if the cluster belongs to another user.
pub fn check_owner(paths: &Paths) -> Result<()> {
    let name = paths.name();
    if paths.mode() == Mode::Root {
        ensure!(
            mode::rootless_uid().is_none(),
            "cluster {name} belongs to root: run this command with sudo, or choose another --name"
        );
    } else if let Ok(metadata) = fs::metadata(paths.mode_file()) {
        ensure!(
            metadata.uid() == geteuid().as_raw(),
            "cluster {name} belongs to the user {}: run this command as them",
            metadata.uid()
        );
    }
    Ok(())
}

/// Prepares this process, which must have one thread, to operate on a cluster. Does nothing if
/// there is no such cluster.
pub fn enter(cluster: &str) -> Result<()> {
    let paths = Paths::new(cluster)?;
    if paths.root().exists() { enter_or_create(&paths) } else { Ok(()) }
}

/// Like [`enter`], for a command that may create the cluster's files.
pub fn enter_or_create(paths: &Paths) -> Result<()> {
    check_owner(paths)?;
    if paths.mode() == Mode::Rootless { rootless::enter(paths) } else { Ok(()) }
}

/// What this machine lacks for the caller to run the cluster.
#[must_use]
pub fn missing_requirements(paths: &Paths) -> Vec<MissingRequirement> {
    let mut missing = match paths.mode() {
        Mode::Simulated => return Vec::new(),
        Mode::Rootless => rootless::missing_requirements(paths),
        Mode::Root => {
            let cgroups = preflight::missing_cgroups()
                .into_iter()
                .filter(|_| !preflight::tolerates_missing_controllers());
            preflight::missing_capabilities().into_iter().chain(cgroups).collect()
        }
    };
    missing.extend(preflight::missing_programs());
    missing.extend(preflight::missing_file_system(paths.root()));
    missing
}

/// Checks the machine, and prepares this process to start the cluster. The caller keeps the result
/// until the supervisor runs, so that a concurrent `up` joins these namespaces instead of creating
/// others.
pub fn enter_to_start(paths: &Paths) -> Result<Option<Lock>> {
    check_owner(paths)?;
    if paths.is_simulated() {
        return Ok(None);
    }
    if supervisor::running_pid(paths)?.is_none()
        && let Err(error) = preflight::ensure_none_missing(&missing_requirements(paths))
    {
        let root_hint = if paths.mode() == Mode::Rootless {
            "`sudo kontiki up` runs a cluster as root. "
        } else {
            ""
        };
        bail!(
            "{error}\n\
             {root_hint}`kontiki up --simulate-nodes` needs none of this, but its pods run nothing"
        );
    }
    let lock = (paths.mode() == Mode::Rootless)
        .then(|| lock::acquire_for_namespaces(paths))
        .transpose()?;
    enter_or_create(paths)?;
    preflight::check()?;
    if paths.mode() == Mode::Root && Manager::for_cluster(paths).is_none() {
        container_cgroup::enable_nesting(container_cgroup::path())?;
    }
    Ok(lock)
}

//! Runs a server or an agent as a systemd service: `kontiki install` and `kontiki uninstall`.
//!
//! [`install`] writes the configuration file (`config`) and the unit (`unit`), starts the service
//! and waits until it is ready (`ready`). [`uninstall`] derives the node's paths from the
//! configuration file, and removes the node's `containers`, `mounts` and `network` state. `purge`
//! deletes its data.
//! Invariant: only resources that the node's own records or Kontiki's own names identify are
//! removed.

mod command;
mod config;
mod containers;
mod environment;
mod mount_dependency;
mod mounts;
mod network;
mod purge;
mod ready;
mod service;
mod setup;
mod shutdown;
mod teardown;
mod unit;

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
pub use kontiki_node::DATA_DIR;

pub(crate) use self::mount_dependency::update_mount_dependency;
pub use self::{
    config::{AGENT_DATA_DIR, LOG_DIR, RUN_DIR, Settings},
    setup::{InstalledService, NewCluster, install},
    shutdown::on_stop,
    teardown::{UninstalledService, uninstall},
};

/// Receives a line of text for each step that may take time.
pub type Progress = fn(&str);

fn check_host() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "managing a service needs root: run this command with sudo"
    );
    ensure!(
        Path::new("/run/systemd/system").is_dir(),
        "this machine does not run systemd; have its init system run `kontiki server` or `kontiki \
         agent`"
    );
    Ok(())
}

/// The contents of a file, or `None` if it does not exist.
fn read_optional(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        contents => contents.map(Some).with_context(|| format!("read {}", path.display())),
    }
}

/// The entries of a directory; none if it does not exist.
fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .with_context(|| format!("list {}", directory.display())),
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Removes a directory, unless it is not empty or is a mount point.
fn remove_if_empty(directory: &Path) {
    drop(fs::remove_dir(directory));
}

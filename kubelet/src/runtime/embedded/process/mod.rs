//! The `process` RuntimeClass handler: containers that run a program of the node instead of an
//! image.
//!
//! Only the root file system differs from other containers. [`layout`] selects what they see of the
//! node, and [`rootfs`] mounts it.

mod layout;
mod rootfs;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::{Options, records::SandboxRecord};
use crate::{
    images::ImageRecord,
    runtime::{ContainerConfig, PROCESS_HANDLER},
};

/// Returns the paths to hide from plain processes, or an error if the process runtime is disabled
/// on this node.
pub fn hidden_paths(options: &Options) -> Result<&[PathBuf]> {
    let disabled = || {
        anyhow::anyhow!(
            "this node does not run plain processes; start its agent with --enable-process-runtime"
        )
    };
    options.process_hidden_paths.as_deref().ok_or_else(disabled)
}

/// The placeholder image of a plain process: it has no layers, environment or user.
pub fn image() -> ImageRecord {
    ImageRecord { id: PROCESS_HANDLER.to_owned(), ..ImageRecord::default() }
}

/// Checks that a container of a `process` pod can run.
pub fn check(options: &Options, config: &ContainerConfig) -> Result<()> {
    hidden_paths(options)?;
    ensure!(
        !config.command.is_empty(),
        "a plain process has no image and so no entrypoint; set the container's `command`"
    );
    Ok(())
}

/// Mounts a container's root file system at `path`.
pub fn mount_root(
    options: &Options,
    sandbox: &SandboxRecord,
    config: &ContainerConfig,
    writable: &Path,
    path: &Path,
) -> Result<()> {
    rootfs::Root { path, writable, owner: sandbox.first_host_id.unwrap_or(0) }
        .mount(hidden_paths(options)?, config)
}

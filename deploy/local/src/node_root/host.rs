//! Uses the host's root file system for a node. This applies to clusters created by 0.1.0, because
//! their `hostPath` data is on the host.
//!
//! A missing mount point has to be created on the host. Its path is recorded before it is created,
//! so that [`remove_mount_points`] removes it even after a crash.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_host::files::{create_directory, open_log};
use nix::mount::MsFlags;

use super::{bind::Bind, kubelet_directory, mount_volatile, set_propagation};
use crate::{paths::Paths, spec::Mount};

/// Sets up the node's mounts on top of the host's root file system.
pub(super) fn enter(paths: &Paths, node: &str, mounts: &[Mount]) -> Result<()> {
    set_propagation(Path::new("/"), MsFlags::MS_PRIVATE | MsFlags::MS_REC)?;
    mount_volatile()?;
    kubelet_directory::bind(paths, node)?;
    let hosts = Mount {
        from: paths.node_etc(node).join("hosts"),
        to: "/etc/hosts".into(),
        read_only: false,
        propagates_from_host: false,
    };
    let binds = [&hosts].into_iter().chain(mounts).map(Bind::open).collect::<Result<Vec<_>>>()?;
    binds.iter().try_for_each(|bind| {
        bind.attach(|path, is_directory| create_mount_point(paths, path, is_directory))
    })
}

/// The path and its ancestors that do not exist yet, outermost first.
fn missing_ancestors(mount_point: &Path) -> Vec<PathBuf> {
    let mut missing: Vec<PathBuf> = mount_point
        .ancestors()
        .take_while(|path| fs::symlink_metadata(path).is_err())
        .map(Path::to_owned)
        .collect();
    missing.reverse();
    missing
}

fn create_mount_point(paths: &Paths, mount_point: &Path, is_directory: bool) -> Result<()> {
    let missing = missing_ancestors(mount_point);
    let Some((last, parents)) = missing.split_last() else { return Ok(()) };
    let mut list = open_log(&paths.created_mount_points())?;
    let recorded = missing
        .iter()
        .try_for_each(|path| writeln!(list, "{}", path.display()))
        .and_then(|()| list.sync_data());
    recorded.with_context(|| format!("write {}", paths.created_mount_points().display()))?;
    parents.last().map_or(Ok(()), |parent| create_directory(parent))?;
    if is_directory {
        create_directory(last)
    } else {
        fs::write(last, b"").with_context(|| format!("create {}", last.display()))
    }
}

/// Removes the mount points that were created, if they are empty.
pub(super) fn remove_mount_points(paths: &Paths) {
    let list = fs::read_to_string(paths.created_mount_points()).unwrap_or_default();
    let mut mount_points: Vec<&Path> = list.lines().map(Path::new).collect();
    mount_points.sort_by_key(|mount_point| std::cmp::Reverse(mount_point.components().count()));
    for mount_point in mount_points {
        let is_empty_file = fs::metadata(mount_point)
            .is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0);
        let removed =
            if is_empty_file { fs::remove_file(mount_point) } else { fs::remove_dir(mount_point) };
        if let Err(error) = removed
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!("cannot remove {}: {error}", mount_point.display());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_created_and_empty_mount_points_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::in_state_root(directory.path(), "c").unwrap();
        fs::create_dir_all(paths.root()).unwrap();
        let existing = directory.path().join("there");
        fs::create_dir(&existing).unwrap();
        for to in [existing.join("a/b"), existing.clone(), existing.join("kept")] {
            create_mount_point(&paths, &to, true).unwrap();
        }
        fs::write(existing.join("kept/mine"), "x").unwrap();
        assert!(existing.join("a/b").is_dir());
        remove_mount_points(&paths);
        assert!(!existing.join("a").exists() && existing.join("kept/mine").exists());
    }
}

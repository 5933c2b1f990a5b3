//! Uses the cgroup that an administrator has given to a user without systemd, by making it the root
//! of a cgroup namespace.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_host::files::create_directory;
use kontiki_kubelet::mount_table::{self, MountInfo};
use kontiki_node::preflight::MissingRequirement;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::{AccessFlags, access},
};

use crate::cgroup::MOUNT_POINT;

fn hierarchies() -> Vec<MountInfo> {
    let mut mounts = mount_table::read().unwrap_or_default();
    mounts.retain(|mount| {
        matches!(mount.fs_type.as_str(), "cgroup" | "cgroup2")
            && mount.mount_point.starts_with(MOUNT_POINT)
    });
    mounts
}

/// The directory of a process's cgroup in a hierarchy, from the text of its `/proc/PID/cgroup`.
fn cgroup_directory(hierarchy: &MountInfo, cgroups: &str) -> Option<PathBuf> {
    let is_mounted =
        |controller: &str| hierarchy.super_options.split(',').any(|option| option == controller);
    let matches_hierarchy = |controllers: &str| match hierarchy.fs_type.as_str() {
        "cgroup2" => controllers.is_empty(),
        _ => controllers.split(',').all(is_mounted),
    };
    let mut entries = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, path) = entries.find(|(controllers, _)| matches_hierarchy(controllers))?;
    Some(hierarchy.mount_point.join(Path::new(path).strip_prefix(&hierarchy.root).ok()?))
}

/// A delegated cgroup, unless this process can create cgroups below its own in every hierarchy.
pub(super) fn missing_requirement() -> Option<MissingRequirement> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let is_writable = |hierarchy: &MountInfo| {
        cgroup_directory(hierarchy, &cgroups)
            .is_some_and(|directory| access(&directory, AccessFlags::W_OK).is_ok())
    };
    let hierarchies = hierarchies();
    (hierarchies.is_empty() || !hierarchies.iter().all(is_writable)).then(|| MissingRequirement {
        description: "a cgroup that is delegated to this user".to_owned(),
        remedy: "with systemd and cgroup v2, log in as this user or run `sudo loginctl \
                 enable-linger $USER`; otherwise have root chown a cgroup in every hierarchy and \
                 move your shell into it"
            .to_owned(),
    })
}

/// Mounts each hierarchy again, rooted at this process's cgroup. The host's mounts cannot be
/// removed, so they are covered.
pub(super) fn enter() -> Result<()> {
    let hierarchies = hierarchies();
    unshare(CloneFlags::CLONE_NEWCGROUP).context("create a cgroup namespace")?;
    mask_host_cgroups()?;
    for MountInfo { mount_point: point, fs_type, super_options, .. } in &hierarchies {
        let is_remount_option = |option: &&str| {
            fs_type == "cgroup"
                && !matches!(*option, "rw" | "ro")
                && !option.starts_with("release_agent=")
        };
        let options =
            super_options.split(',').filter(is_remount_option).collect::<Vec<_>>().join(",");
        create_directory(point)?;
        mount_new(fs_type, point, &options)?;
    }
    Ok(())
}

/// Hides the host's cgroups, among which root may have a cluster of the same name.
pub(super) fn mask_host_cgroups() -> Result<()> {
    mount_new("tmpfs", Path::new(MOUNT_POINT), "mode=755")
}

fn mount_new(fs_type: &str, mount_point: &Path, options: &str) -> Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some(fs_type), mount_point, Some(fs_type), flags, Some(options))
        .with_context(|| format!("mount {fs_type} at {}", mount_point.display()))
}

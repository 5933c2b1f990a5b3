//! Sets up a node's file system.
//!
//! A node has its own root file system ([`private`]), except in a cluster created by 0.1.0, whose
//! nodes share the host's root file system ([`host`]). In both cases a node has its own `/proc`,
//! `/run`, `/var/log` and `/var/lib/kubelet`, plus its `extraMounts`.

mod bind;
mod host;
mod kubelet_directory;
mod private;

use std::path::Path;

use anyhow::{Context, Result, bail};
use kontiki_host::files::create_directory;
use kontiki_kubelet::user_namespace;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::{
    cgroup::Hierarchies,
    paths::Paths,
    spec::{CNI_BIN_DIRS, CNI_CONF_DIR, ClusterSpec, Mount, NodeRoot},
};

/// Checks that the source of every `extraMounts` entry exists.
pub(super) fn check(spec: &ClusterSpec) -> Result<()> {
    match spec.extras.values().flat_map(|extras| &extras.mounts).find(|mount| !mount.from.exists())
    {
        Some(mount) => bail!(
            "{} is to be mounted at {} in a node, but does not exist",
            mount.from.display(),
            mount.to.display()
        ),
        None => Ok(()),
    }
}

/// Sets up a node's mounts. Must be called by the node's init, in the node's mount namespace.
/// `setting_mounts` are the host files named by settings in environment variables, which appear at
/// the same paths in the node.
pub(super) fn enter(
    paths: &Paths,
    spec: &ClusterSpec,
    node: &str,
    setting_mounts: &[Mount],
) -> Result<()> {
    let unified = Hierarchies::from_mount_table()?.unified().map(Path::to_owned);
    let logs = Mount {
        from: paths.pod_logs(node),
        to: "/var/log".into(),
        read_only: false,
        propagates_from_host: false,
    };
    create_directory(&logs.from)?;
    let mounts = [vec![logs], spec.extras(node).mounts].concat();
    match spec.node_root {
        NodeRoot::Host => host::enter(paths, node, &mounts)?,
        NodeRoot::Private => private::enter(paths, node, &mounts, setting_mounts)?,
    }
    if spec.settings.disable_default_cni {
        [CNI_CONF_DIR, CNI_BIN_DIRS[0]]
            .iter()
            .try_for_each(|directory| create_directory(Path::new(directory)))?;
    }
    // Remount cgroup2: a new mount is rooted at the node's cgroup namespace, so the node cannot
    // change the host's cgroups.
    unified.map_or(Ok(()), |mount_point| {
        if user_namespace::is_inside() {
            // The host's mount is locked, and the kernel does not mount a file system directly on
            // itself.
            mount_new("tmpfs", &mount_point, MsFlags::MS_NOEXEC, "mode=755")?;
        } else {
            umount2(&mount_point, MntFlags::MNT_DETACH)
                .with_context(|| format!("unmount {}", mount_point.display()))?;
        }
        mount_new("cgroup2", &mount_point, MsFlags::MS_NOEXEC, "")
    })
}

/// Removes what the nodes of a cluster created outside its directory.
pub(super) fn clean_host(paths: &Paths) {
    host::remove_mount_points(paths);
    kubelet_directory::remove_if_unused(paths);
}

/// Mounts the node's `/proc` and an empty `/run`.
fn mount_volatile() -> Result<()> {
    mount_new("proc", Path::new("/proc"), MsFlags::MS_NOEXEC, "")?;
    mount_new("tmpfs", Path::new("/run"), MsFlags::empty(), "mode=755")?;
    // Shared as under systemd, so that a CNI DaemonSet sees the namespaces of pods that start after
    // it.
    mount_new("tmpfs", Path::new("/run/netns"), MsFlags::empty(), "mode=755")?;
    set_propagation(Path::new("/run/netns"), MsFlags::MS_SHARED)?;
    create_directory(Path::new("/run/lock"))
}

fn mount_new(fs_type: &str, mount_point: &Path, flags: MsFlags, options: &str) -> Result<()> {
    create_directory(mount_point)?;
    mount(
        Some(fs_type),
        mount_point,
        Some(fs_type),
        flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some(options),
    )
    .with_context(|| format!("mount {fs_type} at {}", mount_point.display()))
}

fn set_propagation(mount_point: &Path, flags: MsFlags) -> Result<()> {
    mount(None::<&str>, mount_point, None::<&str>, flags, None::<&str>)
        .with_context(|| format!("set the mount propagation of {}", mount_point.display()))
}

//! Decides which of the node's mounts are visible to a plain process, and which paths are hidden in
//! each. Performs no I/O.
//!
//! A hidden path is also hidden wherever a bind mount exposes the same directory at another path.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use crate::mount_table::MountInfo;

/// File system types that are left out, separated by spaces. They hold no programs, or accessing
/// them may block indefinitely.
const SKIPPED_TYPES: &str = "autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts \
                             devtmpfs fuse fusectl hugetlbfs mqueue nfsd nsfs proc rpc_pipefs \
                             securityfs sysfs tracefs";

/// A mount of the node that the container sees.
#[derive(Debug, PartialEq, Eq)]
pub struct Layer {
    /// The mount point, on the node and in the container.
    pub point: PathBuf,
    /// Comma-separated options of the mount, such as `noexec`.
    pub options: String,
    /// Paths to hide, relative to `point` and sorted.
    pub hidden: Vec<PathBuf>,
}

/// The mount that `path` resolves to. Shadowed mounts are never returned.
fn containing_mount<'a>(mounts: &'a [MountInfo], path: &Path) -> Option<&'a MountInfo> {
    let at_root = || mounts.iter().filter(|mount| mount.mount_point == Path::new("/"));
    let mut current = at_root().find(|mount| {
        !at_root().any(|other| other.id == mount.parent_id && other.id != mount.id)
    })?;
    // Bounded, because a table that changed while it was read may contain a cycle.
    for _ in mounts {
        let children =
            mounts.iter().filter(|mount| mount.parent_id == current.id && mount.id != current.id);
        let crossed = children.filter(|mount| path.starts_with(&mount.mount_point));
        let Some(next) = crossed.min_by_key(|mount| mount.mount_point.components().count()) else {
            break;
        };
        current = next;
    }
    Some(current)
}

/// The other paths under which `path`, or a part of it, is mounted.
fn aliases(mounts: &[MountInfo], path: &Path) -> Vec<PathBuf> {
    let Some(containing) = containing_mount(mounts, path) else { return Vec::new() };
    let location = containing.root.join(path.strip_prefix(&containing.mount_point).unwrap_or(path));
    let alias = |mount: &MountInfo| {
        let alias = match location.strip_prefix(&mount.root) {
            Ok(below) => mount.mount_point.join(below),
            Err(_) if mount.root.starts_with(&location) => mount.mount_point.clone(),
            Err(_) => return None,
        };
        // Never hide `/` as an alias: in a local cluster, a node's root file system is stored
        // inside that node's hidden directory.
        let is_other = alias.parent().is_some() && !alias.starts_with(path);
        (is_other && containing_mount(mounts, &alias)?.id == mount.id).then_some(alias)
    };
    mounts.iter().filter(|mount| mount.device == containing.device).filter_map(alias).collect()
}

/// Returns the layers of a container's root, parents before children. Paths are absolute and have
/// no symbolic links.
///
/// `hidden` paths are also hidden at all their bind-mount aliases. `replaced` paths are hidden only
/// at the given path.
pub fn plan(mounts: &[MountInfo], hidden: &[PathBuf], replaced: &[PathBuf]) -> Vec<Layer> {
    let aliases = hidden.iter().flat_map(|path| aliases(mounts, path));
    let excluded: BTreeSet<PathBuf> =
        hidden.iter().chain(replaced).cloned().chain(aliases).collect();
    let is_visible = |mount: &&MountInfo| {
        let fs_type = mount.fs_type.split('.').next().unwrap_or_default();
        !excluded.iter().any(|path| mount.mount_point.starts_with(path))
            && !SKIPPED_TYPES.split(' ').any(|skipped| skipped == fs_type)
            && containing_mount(mounts, &mount.mount_point).is_some_and(|top| top.id == mount.id)
    };
    let layer = |mount: &MountInfo| Layer {
        point: mount.mount_point.clone(),
        options: mount.options.clone(),
        hidden: excluded
            .iter()
            .filter_map(|path| path.strip_prefix(&mount.mount_point).ok())
            .map(Path::to_owned)
            .collect(),
    };
    let mut layers: Vec<Layer> = mounts.iter().filter(is_visible).map(layer).collect();
    layers.sort_by(|first, other| first.point.cmp(&other.point));
    layers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mount_table::parse;

    /// Each layer as `POINT: HIDDEN HIDDEN`.
    fn layers(table: &str, hidden: &[&str]) -> Vec<String> {
        let hidden: Vec<PathBuf> = hidden.iter().map(PathBuf::from).collect();
        let describe = |layer: Layer| {
            let hidden: Vec<_> =
                layer.hidden.iter().map(|path| format!(" {}", path.display())).collect();
            format!("{}:{}", layer.point.display(), hidden.concat())
        };
        plan(&parse(table.as_bytes()), &hidden, &["/tmp".into()])
            .into_iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn plan_includes_disks_and_skips_kernel_and_shadowed_mounts() {
        let table = "\
24 30 0:23 / /run rw,nosuid shared:5 - tmpfs tmpfs rw
30 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw
31 30 8:2 / /usr ro shared:2 - ext4 /dev/sda2 rw
32 30 8:3 / /opt/old rw - ext4 /dev/sda3 rw
33 30 8:4 / /opt rw - xfs /dev/sda4 rw
34 30 0:40 / /home rw - autofs systemd-1 rw
35 34 8:5 / /home rw - ext4 /dev/sda5 rw
36 35 0:41 / /home/ann/remote rw - fuse.sshfs host: rw
37 30 8:6 / /mnt/my\\040disk rw,noexec - ext4 /dev/sda6 rw
38 24 0:42 / /run/user/1000 rw - tmpfs tmpfs rw
39 30 0:43 / /tmp rw - tmpfs tmpfs rw
";
        assert_eq!(
            layers(table, &["/run", "/opt/keys"]),
            ["/: opt/keys run tmp", "/home:", "/mnt/my disk:", "/opt: keys", "/usr:"]
        );
    }

    #[test]
    fn hidden_directory_is_also_hidden_in_its_bind_mounts() {
        let table = "\
1 1 8:1 / / rw - ext4 /dev/sda1 rw
2 1 8:2 / /data rw - ext4 /dev/sda2 rw
3 1 8:2 /kontiki /var/lib/kontiki rw - ext4 /dev/sda2 rw
4 1 8:2 /kontiki/agent/kubelet /srv/kubelet rw - ext4 /dev/sda2 rw
5 1 8:1 /tmp/programs /opt rw - ext4 /dev/sda1 rw
";
        assert_eq!(
            layers(table, &["/var/lib/kontiki"]),
            ["/: data/kontiki srv/kubelet tmp var/lib/kontiki", "/data: kontiki", "/opt:"]
        );
    }

    #[test]
    fn root_stored_inside_hidden_directory_stays_visible() {
        let table = "\
2 1 8:1 /state/node/fs/root / rw - ext4 /dev/sda1 rw
3 2 8:1 /state/node /state/node rw - ext4 /dev/sda1 rw
";
        assert_eq!(layers(table, &["/state/node"]), ["/: state/node tmp"]);
    }
}

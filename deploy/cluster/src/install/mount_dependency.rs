//! The drop-in that makes a service wait for the mounts of its data directories. It is separate
//! from the unit, which a package may provide.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::Result;
use kontiki_host::files::{PUBLIC_FILE_MODE, remove_if_exists, write_atomically};

use super::{config::Layout, remove_if_empty, unit};
use crate::protocol::Role;

pub(super) fn path(role: Role) -> PathBuf {
    unit::path(role).with_extension("service.d").join("kontiki-mounts.conf")
}

/// systemd adds a dependency on the mount of each listed path and of its ancestors, but does not
/// follow links.
pub(super) fn render(layout: &Layout) -> String {
    let store = (layout.role == Role::Server)
        .then(|| layout.store_dir.clone().unwrap_or_else(|| layout.state_dir().join("store")));
    let volumes = layout
        .is_node
        .then(|| layout.agent_dir().join("kubelet").join(kontiki_kubelet::LOCAL_VOLUMES));
    let configured = [Some(layout.state_dir()), store, volumes].into_iter().flatten();
    let directories: BTreeSet<PathBuf> =
        configured.flat_map(|path| [resolve_links(&path), path]).collect();
    let lines: String = directories.iter().filter_map(|path| requires_mounts_line(path)).collect();
    format!(
        "{} `kontiki install` and the service replace this file.\n[Unit]\n{lines}",
        unit::MARKER
    )
}

/// Resolves the links in the part of `path` that exists.
fn resolve_links(path: &Path) -> PathBuf {
    let resolve = |ancestor: &Path| {
        Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?))
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

/// The line for a path, or for its closest ancestor that a unit file can express.
fn requires_mounts_line(path: &Path) -> Option<String> {
    let text =
        path.ancestors().filter_map(Path::to_str).find(|text| !text.contains(char::is_control))?;
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    Some(format!("RequiresMountsFor=\"{escaped}\"\n"))
}

pub(super) fn remove(role: Role) -> Result<()> {
    remove_if_exists(&path(role))?;
    path(role).parent().into_iter().for_each(remove_if_empty);
    Ok(())
}

/// If this process is the installed service, brings its drop-in up to date for the next boot. That
/// covers an edited configuration file, and a service that an older version installed. Call it only
/// while the data directory is mounted.
pub fn update_mount_dependency(role: Role) {
    let is_service = std::fs::read_to_string("/proc/self/cgroup")
        .is_ok_and(|cgroups| is_in_unit(&cgroups, role));
    let update = || match Layout::read(role)? {
        Some(layout) => write_atomically(&path(role), render(&layout).as_bytes(), PUBLIC_FILE_MODE),
        None => Ok(()),
    };
    if is_service && let Err(error) = update() {
        tracing::warn!("the service may not wait for the mount of its data directory: {error:#}");
    }
}

fn is_in_unit(cgroups: &str, role: Role) -> bool {
    let name = unit::name(role);
    cgroups.split(['/', '\n']).any(|part| part == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::install::Settings;

    #[test]
    fn drop_in_requires_the_data_the_store_and_the_targets_of_links() {
        let root = tempfile::tempdir().unwrap();
        let disk = root.path().canonicalize().unwrap();
        std::os::unix::fs::symlink(&disk, disk.join("link")).unwrap();
        let data_dir = disk.join("link/data").display().to_string();
        let settings =
            [("cluster-init", "true"), ("data-dir", &data_dir), ("store-dir", "/fast disk/100%")];
        let settings: Settings =
            settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let text = render(&Layout::new(Role::Server, &settings));
        let volumes = format!("{data_dir}/agent/kubelet/local-volumes");
        for path in [
            &format!("{data_dir}/server"),
            &format!("{}/data/server", disk.display()),
            &volumes,
            "/fast disk/100%%",
        ] {
            assert!(text.contains(&format!("\nRequiresMountsFor=\"{path}\"\n")), "{path}: {text}");
        }
        assert_eq!(
            path(Role::Agent),
            Path::new("/etc/systemd/system/kontiki-agent.service.d/kontiki-mounts.conf")
        );
    }

    #[test]
    fn service_is_recognized_by_its_cgroup() {
        assert!(is_in_unit("0::/system.slice/kontiki-server.service\n", Role::Server));
        assert!(!is_in_unit("0::/system.slice/kontiki-kontiki.scope/server-1\n", Role::Server));
    }
}

//! Host devices in containers. A privileged container gets all of them; other containers get only
//! their allocated devices.
//!
//! <https://kubernetes.io/docs/concepts/security/linux-kernel-security-constraints/#privileged-containers>

use std::{
    fs::{self, Metadata},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use nix::sys::stat::{major, minor};
use serde::Serialize;

use crate::runtime;

/// Entries of /dev that are created for each container instead of being copied from the host.
const PER_CONTAINER_ENTRIES: [&str; 15] = [
    "pts", "shm", "fd", "mqueue", "console", "ptmx", "null", "zero", "full", "random", "urandom",
    "tty", "stdin", "stdout", "stderr",
];

/// A device entry of the OCI configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Device {
    path: PathBuf,
    /// `b` or `c`.
    r#type: &'static str,
    major: u64,
    minor: u64,
    file_mode: u32,
    uid: u32,
    gid: u32,
}

impl Device {
    /// `None` if the file is not a device.
    fn new(path: &Path, metadata: &Metadata) -> Option<Self> {
        let kind = metadata.file_type();
        let r#type = if kind.is_block_device() { "b" } else { "c" };
        (kind.is_block_device() || kind.is_char_device()).then(|| Self {
            path: path.to_owned(),
            r#type,
            major: major(metadata.rdev()),
            minor: minor(metadata.rdev()),
            file_mode: metadata.mode() & 0o777,
            uid: metadata.uid(),
            gid: metadata.gid(),
        })
    }
}

/// `requested` plus all host devices except `PER_CONTAINER_ENTRIES`. A device in `requested`
/// replaces a host device with the same path.
pub fn with_host_devices(directory: &Path, mut requested: Vec<Device>) -> Vec<Device> {
    let mut others = list_devices(directory, |path| {
        PER_CONTAINER_ENTRIES.iter().any(|own| path == directory.join(own))
    });
    others.retain(|device| requested.iter().all(|requested| requested.path != device.path));
    requested.append(&mut others);
    requested
}

/// Lists the devices under a directory recursively, skipping entries that are removed concurrently.
fn list_devices(directory: &Path, is_excluded: impl Fn(&Path) -> bool) -> Vec<Device> {
    let mut found = Vec::new();
    let mut pending: Vec<PathBuf> = vec![directory.to_owned()];
    while let Some(next) = pending.pop() {
        for entry in fs::read_dir(&next).into_iter().flatten().flatten() {
            let is_excluded = is_excluded(&entry.path());
            let Some(metadata) = fs::symlink_metadata(entry.path()).ok().filter(|_| !is_excluded)
            else {
                continue;
            };
            if metadata.is_dir() {
                pending.push(entry.path());
            }
            found.extend(Device::new(&entry.path(), &metadata));
        }
    }
    found
}

/// Returns the container's device nodes and its device cgroup rules, such as `b 8:0 rwm`.
pub fn resolve(requested: &[runtime::Device]) -> Result<(Vec<Device>, Vec<String>)> {
    let mut nodes = Vec::new();
    let mut rules = Vec::new();
    for request in requested {
        let host_path = &request.host_path;
        let metadata =
            fs::metadata(host_path).with_context(|| format!("stat {}", host_path.display()))?;
        let found = match Device::new(host_path, &metadata) {
            Some(device) => vec![device],
            None if metadata.is_dir() => list_devices(host_path, |_| false),
            None => anyhow::bail!("{} is not a device", host_path.display()),
        };
        let permissions = if request.permissions.is_empty() { "rwm" } else { &request.permissions };
        for mut device in found {
            rules
                .push(format!("{} {}:{} {permissions}", device.r#type, device.major, device.minor));
            let Some(container_path) = &request.container_path else { continue };
            device.path = match device.path.strip_prefix(host_path) {
                Ok(rest) if !rest.as_os_str().is_empty() => container_path.join(rest),
                _ => container_path.clone(),
            };
            nodes.push(device);
        }
    }
    Ok((nodes, rules))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn devices_yield_cgroup_rules_and_regular_files_are_rejected() {
        let with = |host: &str, container: Option<&str>, permissions: &str| {
            let container_path = container.map(PathBuf::from);
            resolve(&[runtime::Device {
                host_path: host.into(),
                container_path,
                permissions: permissions.into(),
            }])
        };
        assert_eq!(with("/dev/null", None, "").unwrap(), (vec![], vec!["c 1:3 rwm".to_owned()]));
        let (nodes, rules) = with("/dev/null", Some("/dev/x"), "r").unwrap();
        assert_eq!(
            (nodes[0].path.as_path(), rules),
            (Path::new("/dev/x"), vec!["c 1:3 r".to_owned()])
        );
        assert!(with("/etc/passwd", None, "").unwrap_err().to_string().contains("is not a device"));
        let all = with_host_devices(Path::new("/dev"), Vec::new());
        assert!(
            all.iter().all(|device| device.path != Path::new("/dev/null")),
            "the host's /dev/null must not be passed through"
        );
        assert!(with_host_devices(Path::new("/etc"), Vec::new()).is_empty());
        let known = all.len();
        assert_eq!(with_host_devices(Path::new("/dev"), nodes).len(), known + 1);
    }

    #[test]
    fn device_directory_keeps_its_layout() {
        let (nodes, _) = resolve(&[runtime::Device {
            host_path: "/dev".into(),
            container_path: Some("/dev/of-node".into()),
            ..runtime::Device::default()
        }])
        .unwrap();
        assert!(nodes.iter().any(|device| device.path == Path::new("/dev/of-node/null")));
    }
}

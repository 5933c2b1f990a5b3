//! A container's mounts: volumes, and the files that the kubelet writes for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, VolumeDevice, VolumeMount};

use super::{
    dns,
    environment::{expand_with, look_up_variable},
};
use crate::{
    Options,
    runtime::{ImageMount, Mount, Propagation},
    volumes::{self, VolumePaths, sub_path},
};

/// The default `terminationMessagePath`.
const TERMINATION_LOG: &str = "/dev/termination-log";

/// The host file that holds a container's termination message.
pub fn message_file(options: &Options, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
    volumes::pod_dir(&options.root, pod)
        .join("containers")
        .join(container)
        .join(attempt.to_string())
}

/// The mount's `subPath` or expanded `subPathExpr`. An unset or empty variable is an error, because
/// it would expose more of the volume than intended.
fn resolve_sub_path(
    mount: &VolumeMount,
    environment: &[(String, String)],
) -> Result<Option<String>> {
    let expression = mount.sub_path_expr.as_deref().filter(|expression| !expression.is_empty());
    let Some(expression) = expression else {
        return Ok(mount.sub_path.clone().filter(|path| !path.is_empty()));
    };
    let mut missing = BTreeSet::new();
    let path = expand_with(expression, |name| {
        let value = look_up_variable(name, environment).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.insert(name.to_owned());
        }
        value
    });
    if missing.is_empty() {
        return Ok(Some(path));
    }
    Err(anyhow!("missing value for {}", missing.into_iter().collect::<Vec<_>>().join(", ")))
}

/// Whether a volume is read-only regardless of the mount's settings.
fn is_read_only(pod: &Pod, name: &str) -> bool {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    volumes.iter().any(|volume| volume.name == name && volumes::is_always_read_only(volume))
}

/// Whether the mount is recursively read-only. `IfPossible` resolves to `is_supported`.
pub fn is_recursive_read_only(mount: &VolumeMount, is_supported: bool) -> bool {
    match mount.recursive_read_only.as_deref() {
        Some("Enabled") => true,
        Some("IfPossible") => is_supported,
        _ => false,
    }
}

/// Splits a container's volume mounts between the kubelet and the runtime. `image_volumes` maps
/// volume names to the IDs of images that the runtime mounts itself. Returns the container spec
/// without those mounts, and the image mounts.
pub fn split(
    spec: &ContainerSpec,
    image_volumes: &BTreeMap<String, String>,
    has_recursive_read_only: bool,
    environment: &[(String, String)],
) -> Result<(ContainerSpec, Vec<ImageMount>)> {
    let mut kubelet_mounts = Vec::new();
    let mut images = Vec::new();
    for mount in spec.volume_mounts.iter().flatten() {
        if let Some(image) = image_volumes.get(&mount.name) {
            let sub_path = resolve_sub_path(mount, environment)?.unwrap_or_default();
            images.push(ImageMount {
                image: image.clone(),
                sub_path,
                container_path: Path::new("/").join(&mount.mount_path),
            });
        } else {
            let recursive_read_only = is_recursive_read_only(mount, has_recursive_read_only)
                .then(|| "Enabled".to_owned());
            kubelet_mounts.push(VolumeMount { recursive_read_only, ..mount.clone() });
        }
    }
    Ok((ContainerSpec { volume_mounts: Some(kubelet_mounts), ..spec.clone() }, images))
}

/// Builds the runtime mount for a volume at `host_path`.
fn volume(pod: &Pod, mount: &VolumeMount, host_path: PathBuf) -> Mount {
    let propagation = match mount.mount_propagation.as_deref() {
        Some("HostToContainer") => Propagation::HostToContainer,
        Some("Bidirectional") => Propagation::Bidirectional,
        _ => Propagation::Private,
    };
    let read_only = mount.read_only == Some(true);
    Mount {
        host_path,
        container_path: Path::new("/").join(&mount.mount_path),
        read_only: read_only || is_read_only(pod, &mount.name),
        recursive_read_only: read_only && is_recursive_read_only(mount, true),
        propagation,
    }
}

/// The host and container paths of a container's raw block volumes. Anything but a block device is
/// rejected, because a directory could contain arbitrary user-created device nodes.
pub fn devices(pod: &Pod, spec: &ContainerSpec, directories: &VolumePaths) -> Result<Vec<Mount>> {
    let device = |device: &VolumeDevice| {
        let host_path = directories
            .get(&device.name)
            .with_context(|| format!("volume {} is not available", device.name))?
            .clone();
        if !fs::metadata(&host_path).is_ok_and(|metadata| metadata.file_type().is_block_device()) {
            bail!("volume {} is not a block device", device.name);
        }
        let read_only = is_read_only(pod, &device.name);
        Ok(Mount {
            host_path,
            container_path: PathBuf::from(&device.device_path),
            read_only,
            ..Mount::default()
        })
    };
    spec.volume_devices.iter().flatten().map(device).collect()
}

/// Prepares a container's mounts: its volumes and the kubelet-managed files.
pub fn mounts(
    options: &Options,
    pod: &Pod,
    spec: &ContainerSpec,
    attempt: u32,
    directories: &VolumePaths,
    environment: &[(String, String)],
    addresses: &[IpAddr],
) -> Result<Vec<Mount>> {
    let mut mounts = Vec::new();
    let pod_directory = volumes::pod_dir(&options.root, pod);
    for (index, mount) in spec.volume_mounts.iter().flatten().enumerate() {
        let directory = directories
            .get(&mount.name)
            .with_context(|| format!("volume {} is not mounted", mount.name))?;
        let mut source = directory.clone();
        if let Some(relative_path) = resolve_sub_path(mount, environment)? {
            source = pod_directory
                .join(sub_path::DIRECTORY)
                .join(&mount.name)
                .join(&spec.name)
                .join(index.to_string());
            sub_path::mount_sub_path(directory, &relative_path, &source)?;
        }
        mounts.push(volume(pod, mount, source));
    }
    fs::create_dir_all(&pod_directory)?;
    let file = |name: &str, contents: String| -> Result<PathBuf> {
        let path = pod_directory.join(name);
        fs::write(&path, contents).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    };
    let node_hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
    // As in Kubernetes, /etc/hosts stays writable even with a read-only root file system.
    let is_root_read_only =
        spec.security_context.as_ref().and_then(|context| context.read_only_root_filesystem)
            == Some(true);
    let mut managed = vec![
        (
            "/etc/resolv.conf",
            file("resolv.conf", dns::resolv_conf(options, pod).to_string())?,
            is_root_read_only,
        ),
        (
            "/etc/hostname",
            file("hostname", dns::kernel_hostname(options, pod)? + "\n")?,
            is_root_read_only,
        ),
        ("/etc/hosts", file("etc-hosts", dns::hosts(options, pod, addresses, &node_hosts))?, false),
    ];
    let message = message_file(options, pod, &spec.name, attempt);
    let parent = message.parent().unwrap_or(&pod_directory);
    let created = fs::create_dir_all(parent)
        .and_then(|()| fs::write(&message, ""))
        .and_then(|()| fs::set_permissions(&message, fs::Permissions::from_mode(0o666)));
    created.with_context(|| format!("cannot write {}", message.display()))?;
    let container_path = spec.termination_message_path.as_deref().filter(|path| !path.is_empty());
    managed.push((container_path.unwrap_or(TERMINATION_LOG), message, false));
    for (container_path, host_path, read_only) in managed {
        if !mounts.iter().any(|mount| mount.container_path.as_os_str() == container_path) {
            mounts.push(Mount {
                host_path,
                container_path: container_path.into(),
                read_only,
                ..Mount::default()
            });
        }
    }
    Ok(mounts)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn directory_is_rejected_as_a_block_volume() {
        let spec = ContainerSpec {
            volume_devices: Some(vec![VolumeDevice {
                name: "v".into(),
                device_path: "/dev/x".into(),
            }]),
            ..ContainerSpec::default()
        };
        let directories = VolumePaths::from([("v".to_owned(), PathBuf::from("/dev"))]);
        assert_eq!(
            devices(&Pod::default(), &spec, &directories).unwrap_err().to_string(),
            "volume v is not a block device"
        );
    }

    #[test]
    fn sub_path_expr_expands_variables_and_rejects_missing_ones() {
        let environment =
            [("POD", "web"), ("NONE", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mount = |expression: &str| VolumeMount {
            sub_path_expr: Some(expression.to_owned()),
            ..VolumeMount::default()
        };
        assert_eq!(
            resolve_sub_path(&mount("$(POD)/logs"), &environment).unwrap().as_deref(),
            Some("web/logs")
        );
        let expected = "missing value for NONE, OTHER".to_owned();
        assert_eq!(
            resolve_sub_path(&mount("$(OTHER)$(POD)$(NONE)"), &environment)
                .unwrap_err()
                .to_string(),
            expected,
            "an empty variable could expose the whole volume"
        );
    }

    #[test]
    fn read_only_volumes_are_always_mounted_read_only() {
        let volumes = json!([
            {"name": "config", "configMap": {"name": "c"}},
            {"name": "secret", "secret": {"secretName": "s"}},
            {"name": "api", "projected": {}},
            {"name": "labels", "downwardAPI": {}},
            {"name": "read", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}},
            {"name": "share", "csi": {"driver": "d", "readOnly": true}},
            {"name": "claim", "persistentVolumeClaim": {"claimName": "c"}},
            {"name": "empty", "emptyDir": {}},
            {"name": "path", "hostPath": {"path": "/a"}},
            {"name": "own", "csi": {"driver": "d"}},
        ]);
        let pod: Pod =
            serde_json::from_value(json!({"spec": {"containers": [], "volumes": volumes}}))
                .unwrap();
        let read_only_flags = |name: &str, read_only: Option<bool>| {
            let recursive_read_only = Some("Enabled".to_owned());
            let mount = VolumeMount {
                name: name.to_owned(),
                read_only,
                recursive_read_only,
                ..VolumeMount::default()
            };
            let read_only_flags = volume(&pod, &mount, "/v".into());
            (read_only_flags.read_only, read_only_flags.recursive_read_only)
        };
        for name in ["config", "secret", "api", "labels", "read", "share"] {
            assert_eq!(read_only_flags(name, Some(false)), (true, false), "{name}");
        }
        for name in ["claim", "empty", "path", "own"] {
            assert_eq!(
                (read_only_flags(name, None), read_only_flags(name, Some(true))),
                ((false, false), (true, true)),
                "{name}"
            );
        }
    }
}

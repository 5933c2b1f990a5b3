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
    environment::{expand_by, value_of},
    names,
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
    volumes::pod_folder(&options.root, pod)
        .join("containers")
        .join(container)
        .join(attempt.to_string())
}

/// The mount's `subPath` or expanded `subPathExpr`. An unset or empty variable is an error, because
/// it would expose more of the volume than intended.
fn sub_path_of(mount: &VolumeMount, environment: &[(String, String)]) -> Result<Option<String>> {
    let expression = mount.sub_path_expr.as_deref().filter(|expression| !expression.is_empty());
    let Some(expression) = expression else {
        return Ok(mount.sub_path.clone().filter(|path| !path.is_empty()));
    };
    let mut missing = BTreeSet::new();
    let path = expand_by(expression, |name| {
        let value = value_of(name, environment).filter(|value| !value.is_empty());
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
    volumes.iter().any(|volume| volume.name == name && volumes::is_only_read(volume))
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
    let mut own = Vec::new();
    let mut images = Vec::new();
    for mount in spec.volume_mounts.iter().flatten() {
        if let Some(image) = image_volumes.get(&mount.name) {
            let sub_path = sub_path_of(mount, environment)?.unwrap_or_default();
            images.push(ImageMount {
                image: image.clone(),
                sub_path,
                container_path: Path::new("/").join(&mount.mount_path),
            });
        } else {
            let recursive_read_only = is_recursive_read_only(mount, has_recursive_read_only)
                .then(|| "Enabled".to_owned());
            own.push(VolumeMount { recursive_read_only, ..mount.clone() });
        }
    }
    Ok((ContainerSpec { volume_mounts: Some(own), ..spec.clone() }, images))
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
    let own = volumes::pod_folder(&options.root, pod);
    for (number, mount) in spec.volume_mounts.iter().flatten().enumerate() {
        let directory = directories
            .get(&mount.name)
            .with_context(|| format!("volume {} is not mounted", mount.name))?;
        let mut seen = directory.clone();
        if let Some(part) = sub_path_of(mount, environment)? {
            seen = own
                .join(sub_path::FOLDER)
                .join(&mount.name)
                .join(&spec.name)
                .join(number.to_string());
            sub_path::mount_sub_path(directory, &part, &seen).map_err(|error| anyhow!(error))?;
        }
        mounts.push(volume(pod, mount, seen));
    }
    fs::create_dir_all(&own)?;
    let file = |name: &str, contents: String| -> Result<PathBuf> {
        let path = own.join(name);
        fs::write(&path, contents).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    };
    let node_hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
    // As in Kubernetes, /etc/hosts stays writable even with a read-only root file system.
    let is_root_read =
        spec.security_context.as_ref().and_then(|context| context.read_only_root_filesystem)
            == Some(true);
    let mut managed = vec![
        (
            "/etc/resolv.conf",
            file("resolv.conf", names::resolv_conf(options, pod).to_string())?,
            is_root_read,
        ),
        (
            "/etc/hostname",
            file("hostname", names::kernel_hostname(options, pod)? + "\n")?,
            is_root_read,
        ),
        (
            "/etc/hosts",
            file("etc-hosts", names::hosts(options, pod, addresses, &node_hosts))?,
            false,
        ),
    ];
    let message = message_file(options, pod, &spec.name, attempt);
    let parent = message.parent().unwrap_or(&own);
    let made = fs::create_dir_all(parent)
        .and_then(|()| fs::write(&message, ""))
        .and_then(|()| fs::set_permissions(&message, fs::Permissions::from_mode(0o666)));
    made.with_context(|| format!("cannot write {}", message.display()))?;
    let at = spec.termination_message_path.as_deref().filter(|path| !path.is_empty());
    managed.push((at.unwrap_or(TERMINATION_LOG), message, false));
    for (at, host_path, read_only) in managed {
        if !mounts.iter().any(|mount| mount.container_path.as_os_str() == at) {
            mounts.push(Mount {
                host_path,
                container_path: at.into(),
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
            sub_path_of(&mount("$(POD)/logs"), &environment).unwrap().as_deref(),
            Some("web/logs")
        );
        let why = "missing value for NONE, OTHER".to_owned();
        assert_eq!(
            sub_path_of(&mount("$(OTHER)$(POD)$(NONE)"), &environment).unwrap_err().to_string(),
            why,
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
        let seen = |name: &str, read_only: Option<bool>| {
            let recursive_read_only = Some("Enabled".to_owned());
            let mount = VolumeMount {
                name: name.to_owned(),
                read_only,
                recursive_read_only,
                ..VolumeMount::default()
            };
            let seen = volume(&pod, &mount, "/v".into());
            (seen.read_only, seen.recursive_read_only)
        };
        for name in ["config", "secret", "api", "labels", "read", "share"] {
            assert_eq!(seen(name, Some(false)), (true, false), "{name}");
        }
        for name in ["claim", "empty", "path", "own"] {
            assert_eq!(
                (seen(name, None), seen(name, Some(true))),
                ((false, false), (true, true)),
                "{name}"
            );
        }
    }
}

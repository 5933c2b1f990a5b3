//! Sets up a PersistentVolumeClaim from the source of its PersistentVolume: a path on the node, an
//! NFS server or a CSI driver.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kontiki_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use kontiki_client::Client;

use super::{Step, VolumeContext, VolumeError, is_always_read_only, nfs::Export, node};
use crate::{
    csi::{PendingExpansion, VolumeSpec, pending_expansion_of},
    pods::model,
};

/// The `hostPath` type of a block device.
pub const BLOCK_DEVICE: &str = "BlockDevice";

/// The source of a PersistentVolume.
#[derive(Clone, Debug, PartialEq)]
pub enum VolumeSource {
    /// A path on the node.
    Node(NodeVolume),
    /// A CSI driver.
    Csi(Box<VolumeSpec>),
    /// An NFS export.
    Nfs(Export),
}

impl VolumeSource {
    /// Identifies the storage on this node, whichever PersistentVolume refers to it.
    pub fn storage_id(&self) -> String {
        match self {
            Self::Node(volume) => format!("path:{}", volume.path.trim_end_matches('/')),
            Self::Csi(volume) => format!("csi:{}/{}", volume.driver, volume.handle),
            Self::Nfs(export) => format!("nfs:{}", export.source),
        }
    }
}

/// A `hostPath` or `local` PersistentVolume.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeVolume {
    /// Name of the PersistentVolume.
    pub name: String,
    pub path: String,
    /// The `hostPath` type; empty if unset.
    pub host_path_type: String,
    pub read_only: bool,
    /// The `fsType` for formatting an empty device. Set only for `local` volumes in Filesystem
    /// mode.
    pub fs_type: Option<String>,
    /// The pending expansion of a `local` volume's PVC.
    pub pending_expansion: Option<PendingExpansion>,
}

/// The name of a volume's PVC. For an ephemeral volume it is `<pod>-<volume>`.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(source.claim_name.clone());
    }
    volume.ephemeral.as_ref().map(|_| format!("{}-{}", model::name(pod), volume.name))
}

/// The finalizer that keeps a deleted PVC while pods use it.
const PROTECTION: &str = "kubernetes.io/pvc-protection";

/// Returns an error message if the pod may not use the PVC.
fn rejection_reason(pod: &Pod, volume: &Volume, claim: &PersistentVolumeClaim) -> Option<String> {
    let metadata = &claim.metadata;
    let namespace = model::namespace(pod);
    let name = metadata.name.as_deref().unwrap_or_default();
    let is_protected =
        metadata.finalizers.iter().flatten().any(|finalizer| finalizer == PROTECTION);
    if metadata.deletion_timestamp.is_some() && !is_protected {
        return Some(format!("error processing PVC {namespace}/{name}: PVC is being deleted"));
    }
    let mut owners = metadata.owner_references.iter().flatten();
    let is_owner =
        owners.any(|owner| owner.controller == Some(true) && owner.uid == model::uid(pod));
    let owner = format!("{namespace}/{}", model::name(pod));
    // Different pairs of pod and volume names can yield the same PVC name.
    (volume.ephemeral.is_some() && !is_owner).then(|| {
        format!("PVC {namespace}/{name} was not created for pod {owner} (pod is not owner)")
    })
}

/// Returns an error message if a container's use of the volume contradicts its `volumeMode`.
/// Passing a directory as a device would expose every device node in it.
fn volume_mode_mismatch(pod: &Pod, name: &str, mode: &str) -> Option<String> {
    let ephemeral: Vec<_> =
        model::ephemeral_containers(pod).iter().map(model::as_container).collect();
    let all = || model::containers(pod).iter().chain(model::init_containers(pod)).chain(&ephemeral);
    let as_files = all()
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .any(|mount| mount.name == name);
    let as_device = all()
        .flat_map(|container| container.volume_devices.iter().flatten())
        .any(|device| device.name == name);
    let field = match mode {
        "Block" if as_files => "volumeMounts",
        "Filesystem" if as_device => "volumeDevices",
        _ => return None,
    };
    Some(format!("volume {name} has volumeMode {mode}, but is specified in {field}"))
}

/// Sets up the volume of a PVC, and returns its path and the identifier of its storage.
pub async fn set_up(
    access: &VolumeContext<'_>,
    pod: &Pod,
    volume: &Volume,
    claim: &str,
    directory: &Path,
) -> Result<(PathBuf, String), VolumeError> {
    let found =
        resolve_source(access.client, pod, volume, claim, is_always_read_only(volume)).await;
    let source = found.map_err(|error| Step::Resolve.failed(error))?;
    let path = match &source {
        VolumeSource::Csi(csi_spec) => {
            let mounted = access.csi.mount(access, pod, csi_spec, directory).await;
            mounted.map_err(|volume_error| {
                volume_error.for_volume(&csi_spec.name, csi_spec.is_block)
            })?
        }
        VolumeSource::Nfs(export) => export
            .set_up(directory)
            .await
            .map_err(|error| VolumeError::from(error).for_volume(&export.name, false))?,
        VolumeSource::Node(found) => {
            let result =
                node::set_up(pod, &volume.name, found, directory, access.is_refresh, access.client)
                    .await;
            result.map_err(|volume_error| {
                volume_error.for_volume(&found.name, found.host_path_type == BLOCK_DEVICE)
            })?
        }
    };
    Ok((path, source.storage_id()))
}

/// Resolves a pod's volume through its PVC to the PV's source. `read_only` is set if the pod uses
/// it read-only.
async fn resolve_source(
    client: &Client,
    pod: &Pod,
    pod_volume: &Volume,
    claim: &str,
    read_only: bool,
) -> Result<VolumeSource> {
    let namespace = model::namespace(pod);
    let failed = |cause: String| anyhow!("error processing PVC {namespace}/{claim}: {cause}");
    let found: Result<PersistentVolumeClaim, _> =
        client.get(PERSISTENT_VOLUME_CLAIMS, namespace, claim).await;
    let found =
        found.map_err(|error| failed(format!("failed to fetch PVC from API server: {error}")))?;
    if let Some(rejection) = rejection_reason(pod, pod_volume, &found) {
        bail!(rejection);
    }
    let bound = found.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    let name = found
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.clone())
        .filter(|name| bound && !name.is_empty());
    let name = name.ok_or_else(|| failed("PVC is not bound".to_owned()))?;
    let volume: Result<PersistentVolume, _> = client.get(PERSISTENT_VOLUMES, "", &name).await;
    let volume = volume
        .map_err(|error| failed(format!("failed to fetch PV {name} from API server: {error}")))?;
    let spec = volume.spec.as_ref();
    let claim_ref_uid =
        spec.and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref()).unwrap_or_default();
    let claim_uid = found.metadata.uid.as_deref().unwrap_or_default();
    if claim_ref_uid != claim_uid {
        let message = format!(
            "found PV object {name} but its pv.Spec.ClaimRef.UID {claim_ref_uid} does not point to \
             claim.UID {claim_uid}"
        );
        return Err(failed(message));
    }
    let mode = spec.and_then(|spec| spec.volume_mode.as_deref()).unwrap_or("Filesystem");
    if let Some(mismatch) = volume_mode_mismatch(pod, &pod_volume.name, mode) {
        bail!(mismatch);
    }
    let expansion = pending_expansion_of(&found, &volume, read_only);
    match VolumeSpec::persistent(&volume, read_only) {
        Some(csi_spec) => {
            Ok(VolumeSource::Csi(Box::new(VolumeSpec { pending_expansion: expansion, ..csi_spec })))
        }
        None => in_tree_source(&volume, expansion, read_only),
    }
}

fn in_tree_source(
    volume: &PersistentVolume,
    expansion: Option<PendingExpansion>,
    is_mounted_read_only: bool,
) -> Result<VolumeSource> {
    let spec = volume.spec.as_ref().context("the PersistentVolume has no spec")?;
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    let name = volume.metadata.name.clone().unwrap_or_default();
    let read_only = is_mounted_read_only
        || !modes.is_empty() && modes.iter().all(|mode| mode == "ReadOnlyMany");
    if let Some(host) = &spec.host_path {
        let path = host.path.clone();
        let kind = host.type_.clone().unwrap_or_default();
        return Ok(VolumeSource::Node(NodeVolume {
            name,
            path,
            host_path_type: kind,
            read_only,
            fs_type: None,
            pending_expansion: None,
        }));
    }
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    if let Some(export) = Export::persistent(volume, is_mounted_read_only).filter(|_| !is_block) {
        return Ok(VolumeSource::Nfs(export));
    }
    if let Some(local) = &spec.local {
        let kind = if is_block { BLOCK_DEVICE } else { "Directory" }.to_owned();
        let file_system = (!is_block).then(|| local.fs_type.clone().unwrap_or_default());
        return Ok(VolumeSource::Node(NodeVolume {
            name,
            path: local.path.clone(),
            host_path_type: kind,
            read_only,
            fs_type: file_system,
            pending_expansion: expansion,
        }));
    }
    Err(anyhow!("no volume plugin matched"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn volume_use_must_match_volume_mode() {
        let container = json!({
            "name": "a", "volumeMounts": [{"name": "files", "mountPath": "/a"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/b"}],
        });
        let pod: Pod =
            serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
        assert_eq!(
            (
                volume_mode_mismatch(&pod, "files", "Filesystem"),
                volume_mode_mismatch(&pod, "disk", "Block")
            ),
            (None, None)
        );
        let message = |name: &str, mode: &str| volume_mode_mismatch(&pod, name, mode).unwrap();
        assert_eq!(
            message("disk", "Filesystem"),
            "volume disk has volumeMode Filesystem, but is specified in volumeDevices"
        );
        assert_eq!(
            message("files", "Block"),
            "volume files has volumeMode Block, but is specified in volumeMounts"
        );
    }

    #[test]
    fn foreign_ephemeral_or_unprotected_deleted_pvc_is_rejected() {
        let pod = serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "n", "uid": "1"}}),
        )
        .unwrap();
        let rejected = |claim_uid: bool, metadata: serde_json::Value| {
            let volume =
                Volume { ephemeral: claim_uid.then(Default::default), ..Volume::default() };
            rejection_reason(
                &pod,
                &volume,
                &serde_json::from_value(json!({"metadata": metadata})).unwrap(),
            )
        };
        let owned = |uid: &str| {
            json!({
                "name": "p-v",
                "ownerReferences": [{
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "name": "p",
                    "uid": uid,
                    "controller": true,
                }],
            })
        };
        assert_eq!((rejected(true, owned("1")), rejected(false, owned("2"))), (None, None));
        assert_eq!(
            rejected(true, owned("2")).unwrap(),
            "PVC n/p-v was not created for pod n/p (pod is not owner)"
        );
        let terminating = |finalizers: &[&str]| {
            json!({
                "name": "c",
                "deletionTimestamp": "2026-01-01T00:00:00Z",
                "finalizers": finalizers,
            })
        };
        assert_eq!(
            rejected(false, terminating(&[PROTECTION])),
            None,
            "a deleted PVC is usable while it has the protection finalizer"
        );
        assert_eq!(
            rejected(false, terminating(&[])).unwrap(),
            "error processing PVC n/c: PVC is being deleted"
        );
    }

    #[test]
    fn host_path_local_and_nfs_volumes_resolve_to_their_source() {
        let volume = |source: serde_json::Value| -> PersistentVolume {
            let mut spec = json!({"accessModes": ["ReadOnlyMany"]});
            spec.as_object_mut().unwrap().extend(source.as_object().unwrap().clone());
            serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap()
        };
        let on_node = |source, path: &str, kind: &str, file_system: Option<&str>| {
            let path = path.into();
            let kind = kind.into();
            let file_system = file_system.map(str::to_owned);
            assert_eq!(
                in_tree_source(&volume(source), None, false).unwrap(),
                VolumeSource::Node(NodeVolume {
                    name: "v".to_owned(),
                    path,
                    host_path_type: kind,
                    read_only: true,
                    fs_type: file_system,
                    pending_expansion: None
                })
            );
        };
        on_node(
            json!({"hostPath": {"path": "/data", "type": "DirectoryOrCreate"}}),
            "/data",
            "DirectoryOrCreate",
            None,
        );
        on_node(json!({"local": {"path": "/disk"}}), "/disk", "Directory", Some(""));
        on_node(
            json!({"local": {"path": "/dev/x"}, "volumeMode": "Block"}),
            "/dev/x",
            "BlockDevice",
            None,
        );
        let shared = json!({"nfs": {"server": "s", "path": "/"}});
        assert!(matches!(
            in_tree_source(&volume(shared.clone()), None, true),
            Ok(VolumeSource::Nfs(_))
        ));
        let mut device = shared;
        device["volumeMode"] = json!("Block");
        assert_eq!(
            in_tree_source(&volume(device), None, true).unwrap_err().to_string(),
            "no volume plugin matched"
        );
    }
}

//! The parameters that a CSI driver receives about a volume and the pod that uses it. Pure.
//!
//! <https://kubernetes-csi.github.io/docs/pod-info.html>
//! <https://kubernetes-csi.github.io/docs/support-fsgroup.html>

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod, SecretReference, Volume};
use kontiki_api::attachment::{attachment_name, volume_name};
use kontiki_proto::csi::{
    VolumeCapability,
    node_service_capability::rpc,
    volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode},
};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::{Driver, expansion::PendingExpansion};
use crate::{
    pods::model,
    volumes::{Step, VolumeError},
};

/// Namespace and name of a Secret.
pub type SecretName = (String, String);

/// A CSI volume as requested by a pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeSpec {
    pub driver: String,
    /// The driver's ID for the volume.
    pub handle: String,
    /// Name of the PersistentVolume or inline volume.
    pub name: String,
    /// File system type. If empty, the driver chooses.
    pub fs_type: String,
    /// `volumeAttributes` of the PersistentVolume or inline volume.
    pub attributes: HashMap<String, String>,
    pub mount_options: Vec<String>,
    pub access_modes: Vec<String>,
    pub read_only: bool,
    /// Whether this is an inline volume that shares the pod's lifetime.
    pub is_ephemeral: bool,
    /// Whether this is a raw block volume.
    pub is_block: bool,
    /// The Secret for `NodeStageVolume`.
    pub stage_secret: Option<SecretName>,
    /// The Secret for `NodePublishVolume`.
    pub publish_secret: Option<SecretName>,
    /// The Secret for `NodeExpandVolume`.
    pub expand_secret: Option<SecretName>,
    /// The PVC's pending expansion, if any.
    pub pending_expansion: Option<PendingExpansion>,
}

/// The spec of a CSIDriver.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DriverSpec {
    /// Whether volumes must be attached to the node first. Defaults to true.
    pub attach_required: Option<bool>,
    /// Whether the driver receives pod information in the volume context.
    pub pod_info_on_mount: bool,
    /// Supported modes: `Persistent`, `Ephemeral` (inline) or both. The API server defaults it, so
    /// it is empty only if there is no CSIDriver.
    pub volume_lifecycle_modes: Vec<String>,
    pub fs_group_policy: FsGroupPolicy,
    /// Whether volumes are republished periodically.
    pub requires_republish: bool,
    /// ServiceAccount tokens to pass to the driver.
    pub token_requests: Vec<TokenRequest>,
    /// Whether the tokens are passed in the secrets instead of the volume context.
    pub service_account_token_in_secrets: bool,
    /// Interval for refreshing the attach limit. 0 disables it.
    pub node_allocatable_update_period_seconds: u64,
}

/// For which volumes of a driver the kubelet applies the pod's `fsGroup`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum FsGroupPolicy {
    /// For none.
    None,
    /// For all.
    File,
    /// For ReadWriteOnce volumes with an `fsType`. Also stands for any unknown value.
    #[default]
    #[serde(other)]
    ReadWriteOnceWithFsType,
}

/// A ServiceAccount token that a driver requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TokenRequest {
    /// Empty means the API server's audience.
    pub audience: String,
    pub expiration_seconds: Option<i64>,
}

fn secret_name(reference: Option<&SecretReference>) -> Option<SecretName> {
    let reference = reference?;
    Some((
        reference.namespace.clone().unwrap_or_default(),
        reference.name.clone().unwrap_or_default(),
    ))
}

impl VolumeSpec {
    /// The spec of a PersistentVolume, or `None` if it is not a CSI volume.
    pub fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let source = spec.csi.as_ref()?;
        Some(Self {
            driver: source.driver.clone(),
            handle: source.volume_handle.clone(),
            name: volume.metadata.name.clone().unwrap_or_default(),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default().into_iter().collect(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            read_only,
            is_ephemeral: false,
            is_block: spec.volume_mode.as_deref() == Some("Block"),
            stage_secret: secret_name(source.node_stage_secret_ref.as_ref()),
            publish_secret: secret_name(source.node_publish_secret_ref.as_ref()),
            expand_secret: secret_name(source.node_expand_secret_ref.as_ref()),
            pending_expansion: None,
        })
    }

    /// The spec of an inline volume, or `None` if it is not a CSI volume.
    pub fn inline(pod: &Pod, volume: &Volume) -> Option<Self> {
        let source = volume.csi.as_ref()?;
        let secret = source.node_publish_secret_ref.as_ref();
        Some(Self {
            driver: source.driver.clone(),
            handle: format!(
                "csi-{}",
                hex::encode(Sha256::digest(format!("{}{}", model::uid(pod), volume.name)))
            ),
            name: volume.name.clone(),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default().into_iter().collect(),
            read_only: source.read_only.unwrap_or(false),
            is_ephemeral: true,
            publish_secret: secret
                .map(|secret| (model::namespace(pod).to_owned(), secret.name.clone())),
            ..Self::default()
        })
    }

    /// `Ephemeral` or `Persistent`.
    pub fn lifecycle_mode(&self) -> &'static str {
        if self.is_ephemeral { "Ephemeral" } else { "Persistent" }
    }

    /// Returns an error message if the driver does not support the volume's lifecycle mode. Inline
    /// volumes are opt-in, because no administrator reviews their attributes.
    pub fn lifecycle_mode_error(&self, spec: &DriverSpec) -> Option<String> {
        let mode = self.lifecycle_mode();
        let driver = &self.driver;
        let modes = &spec.volume_lifecycle_modes;
        let is_allowed = if modes.is_empty() {
            !self.is_ephemeral
        } else {
            modes.iter().any(|allowed| allowed == mode)
        };
        let reason = if modes.is_empty() {
            "no CSIDriver object".to_owned()
        } else {
            format!("only supports [\"{}\"]", modes.join("\" \""))
        };
        (!is_allowed)
            .then(|| format!("volume mode \"{mode}\" not supported by driver {driver} ({reason})"))
    }

    /// The error for a driver that is not registered.
    pub fn missing_driver_error(&self, error: anyhow::Error) -> VolumeError {
        let (step, failure) = if self.is_ephemeral {
            (Step::Publish, "mounter.SetUpAt failed to get CSI client")
        } else {
            (Step::Stage, "attacher.MountDevice failed to create newCsiDriverClient")
        };
        step.failed(error.context(format!("kubernetes.io/csi: {failure}")))
    }

    /// The volume's name in the node's status.
    pub fn unique_name(&self) -> String {
        volume_name(&self.driver, &self.handle)
    }

    /// The name of the volume's VolumeAttachment on `node`.
    pub fn attachment_name(&self, node: &str) -> String {
        attachment_name(&self.driver, &self.handle, node)
    }

    /// The access type and mode to request. `fs_group` is set if the driver applies `fsGroup`
    /// itself.
    pub fn capability(&self, driver: &Driver, fs_group: Option<u32>) -> VolumeCapability {
        let supports_multi_writer = driver.supports(rpc::Type::SingleNodeMultiWriter);
        let mount_volume = || MountVolume {
            fs_type: self.fs_type.clone(),
            mount_flags: self.mount_options.clone(),
            volume_mount_group: fs_group.map(|fs_group| fs_group.to_string()).unwrap_or_default(),
        };
        let access = if self.is_block {
            AccessType::Block(BlockVolume {})
        } else {
            AccessType::Mount(mount_volume())
        };
        VolumeCapability {
            access_mode: Some(AccessMode {
                mode: csi_access_mode(self.access_modes.first(), supports_multi_writer).into(),
            }),
            access_type: Some(access),
        }
    }

    /// Whether the kubelet applies the pod's `fsGroup` to the volume.
    pub fn applies_fs_group(&self, spec: &DriverSpec) -> bool {
        let is_read_write_once = self.is_ephemeral
            || self.access_modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
        match spec.fs_group_policy {
            _ if self.read_only || self.is_block => false,
            FsGroupPolicy::None => false,
            FsGroupPolicy::File => true,
            FsGroupPolicy::ReadWriteOnceWithFsType => {
                !self.fs_type.is_empty() && is_read_write_once
            }
        }
    }

    /// Pod information to add to the volume context. Empty unless the driver sets `podInfoOnMount`.
    pub fn pod_info(&self, pod: &Pod, spec: &DriverSpec) -> HashMap<String, String> {
        if !spec.pod_info_on_mount {
            return HashMap::new();
        }
        let service_account = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.service_account_name.as_deref())
            .unwrap_or_default();
        let fields = [
            ("pod.name", model::name(pod)),
            ("pod.namespace", model::namespace(pod)),
            ("pod.uid", model::uid(pod)),
            ("serviceAccount.name", service_account),
            ("ephemeral", if self.is_ephemeral { "true" } else { "false" }),
        ];
        fields
            .into_iter()
            .map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()))
            .collect()
    }
}

/// Maps an access mode to CSI. Drivers with `SINGLE_NODE_MULTI_WRITER` support two additional
/// modes.
fn csi_access_mode(access_mode: Option<&String>, supports_multi_writer: bool) -> Mode {
    match (access_mode.map_or("ReadWriteOnce", String::as_str), supports_multi_writer) {
        ("ReadWriteMany", _) => Mode::MultiNodeMultiWriter,
        ("ReadOnlyMany", _) => Mode::MultiNodeReaderOnly,
        ("ReadWriteOncePod", true) => Mode::SingleNodeSingleWriter,
        (_, true) => Mode::SingleNodeMultiWriter,
        (_, false) => Mode::SingleNodeWriter,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn pod() -> Pod {
        let metadata = json!({"name": "p", "namespace": "n", "uid": "u"});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": {"containers": [], "serviceAccountName": "a"}}),
        )
        .unwrap()
    }

    #[test]
    fn spec_is_built_from_persistent_and_inline_volumes() {
        let source = json!({
            "driver": "d", "volumeHandle": "h", "fsType": "ext4", "volumeAttributes": {"k": "v"},
            "nodeStageSecretRef": {"name": "s", "namespace": "m"},
        });
        let spec =
            json!({"csi": source, "accessModes": ["ReadWriteOnce"], "mountOptions": ["noatime"]});
        let volume =
            serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        let volume_spec = VolumeSpec::persistent(&volume, true).unwrap();
        assert_eq!(
            (volume_spec.name.as_str(), volume_spec.unique_name().as_str()),
            ("pv", "kubernetes.io/csi/d^h")
        );
        assert_eq!(volume_spec.stage_secret, Some(("m".to_owned(), "s".to_owned())));
        assert!(
            volume_spec.read_only
                && !volume_spec.is_ephemeral
                && volume_spec.attributes["k"] == "v"
        );
        let inline =
            json!({"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "s"}}});
        let volume_spec =
            VolumeSpec::inline(&pod(), &serde_json::from_value(inline).unwrap()).unwrap();
        assert_eq!(volume_spec.publish_secret, Some(("n".to_owned(), "s".to_owned())));
        // `printf uv | sha256sum`
        assert!(
            volume_spec.is_ephemeral
                && volume_spec.handle
                    == "csi-e6184ce10e266134fdcfa401e8f1a95005bcd4f18d16b62b757323e2833fe9a9"
        );
        let path = serde_json::from_value(json!({"spec": {"hostPath": {"path": "/a"}}})).unwrap();
        assert_eq!(VolumeSpec::persistent(&path, false), None);
    }

    #[test]
    fn access_modes_map_to_csi_modes() {
        let mode = |name: &str, multi_writer| csi_access_mode(Some(&name.to_owned()), multi_writer);
        assert_eq!(mode("ReadWriteOnce", false), Mode::SingleNodeWriter);
        assert_eq!(mode("ReadWriteOnce", true), Mode::SingleNodeMultiWriter);
        assert_eq!(mode("ReadWriteOncePod", true), Mode::SingleNodeSingleWriter);
        assert_eq!(mode("ReadWriteMany", true), Mode::MultiNodeMultiWriter);
        assert_eq!(mode("ReadOnlyMany", false), Mode::MultiNodeReaderOnly);
    }

    #[test]
    fn fs_group_is_applied_according_to_the_driver_policy() {
        let spec = |policy: &str| DriverSpec {
            fs_group_policy: serde_json::from_value(policy.into()).unwrap(),
            ..DriverSpec::default()
        };
        let with = |fs_type: &str, mode: &str, read_only| VolumeSpec {
            fs_type: fs_type.to_owned(),
            access_modes: vec![mode.to_owned()],
            read_only,
            ..VolumeSpec::default()
        };
        for (policy, fs_type, mode, read_only, given) in [
            ("", "ext4", "ReadWriteOnce", false, true),
            ("ReadWriteOnceWithFSType", "", "ReadWriteOnce", false, false),
            ("ReadWriteOnceWithFSType", "ext4", "ReadWriteMany", false, false),
            ("File", "", "ReadWriteMany", false, true),
            ("File", "", "ReadWriteMany", true, false),
            ("None", "ext4", "ReadWriteOnce", false, false),
        ] {
            assert_eq!(
                with(fs_type, mode, read_only).applies_fs_group(&spec(policy)),
                given,
                "{policy} {fs_type} {mode}"
            );
        }
    }

    #[test]
    fn unsupported_lifecycle_mode_is_rejected() {
        let rejection = |modes: &[&str], is_ephemeral| {
            let volume_lifecycle_modes = modes.iter().map(|mode| (*mode).to_owned()).collect();
            let volume_spec =
                VolumeSpec { driver: "d".into(), is_ephemeral, ..VolumeSpec::default() };
            volume_spec
                .lifecycle_mode_error(&DriverSpec {
                    volume_lifecycle_modes,
                    ..DriverSpec::default()
                })
                .unwrap_or_default()
        };
        for (modes, is_ephemeral) in
            [(&[][..], false), (&["Persistent"], false), (&["Persistent", "Ephemeral"], true)]
        {
            assert_eq!(rejection(modes, is_ephemeral), "", "{modes:?}");
        }
        let message = "volume mode \"Ephemeral\" not supported by driver d";
        assert_eq!(rejection(&[], true), format!("{message} (no CSIDriver object)"));
        assert_eq!(
            rejection(&["Persistent"], true),
            format!("{message} (only supports [\"Persistent\"])")
        );
        assert!(rejection(&["Ephemeral"], false).contains("\"Persistent\" not supported"));
    }

    #[test]
    fn pod_info_is_passed_only_with_pod_info_on_mount() {
        let volume_spec = VolumeSpec { is_ephemeral: true, ..VolumeSpec::default() };
        assert!(volume_spec.pod_info(&pod(), &DriverSpec::default()).is_empty());
        let fields = volume_spec
            .pod_info(&pod(), &DriverSpec { pod_info_on_mount: true, ..DriverSpec::default() });
        assert_eq!(
            (
                fields["csi.storage.k8s.io/pod.uid"].as_str(),
                fields["csi.storage.k8s.io/ephemeral"].as_str()
            ),
            ("u", "true")
        );
    }

    #[test]
    fn fs_group_applies_to_inline_volumes_with_an_fs_type() {
        let is_passed = |fs_type: &str| {
            let volume = serde_json::from_value(
                json!({"name": "v", "csi": {"driver": "d", "fsType": fs_type}}),
            )
            .unwrap();
            VolumeSpec::inline(&pod(), &volume).unwrap().applies_fs_group(&DriverSpec::default())
        };
        assert!(is_passed("ext4") && !is_passed(""));
    }
}

//! Controllers for PersistentVolumes, PersistentVolumeClaims and StorageClasses.
//!
//! They read volumes, claims, classes and pods. [`binding`] matches claims with volumes and
//! [`binder`] applies the result; [`protection`] blocks the deletion of objects in use; [`local`]
//! provisions volumes as directories on nodes; [`lost`] reports volumes whose data is gone; and
//! [`attachment`] attaches CSI volumes to nodes.

pub mod attachment;
pub mod binder;
pub mod binding;
pub mod data_source;
pub mod local;
pub mod lost;
pub mod protection;

use serde::Deserialize;
use serde_json::Value;

use self::data_source::DataSource;
use crate::model::{Meta, Selector, objects};

/// A PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Volume {
    pub metadata: Meta,
    pub spec: VolumeSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeSpec {
    pub capacity: Value,
    pub access_modes: Vec<String>,
    /// The claim that the volume is bound or pre-bound to.
    pub claim_ref: Option<ClaimReference>,
    /// `Retain`, `Delete` or `Recycle`.
    pub persistent_volume_reclaim_policy: String,
    pub storage_class_name: String,
    /// `Filesystem` or `Block`.
    pub volume_mode: String,
    pub node_affinity: Value,
    /// The source of a `local` or `hostPath` volume.
    #[serde(alias = "hostPath")]
    pub local: Value,
    pub volume_attributes_class_name: Option<String>,
    pub csi: Option<DriverSource>,
}

/// The source of a CSI volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DriverSource {
    pub driver: String,
    /// The driver's ID for the volume.
    pub volume_handle: String,
}

/// A volume's `claimRef`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ClaimReference {
    pub namespace: String,
    pub name: String,
    /// Empty while the volume is only pre-bound by name.
    pub uid: String,
}

/// A PersistentVolumeClaim.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Claim {
    pub metadata: Meta,
    pub spec: ClaimSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimSpec {
    pub access_modes: Vec<String>,
    /// An absent selector matches all volumes.
    pub selector: Option<Selector>,
    pub resources: Value,
    /// The bound or requested volume; empty if there is none.
    pub volume_name: String,
    /// `None` selects the default class. An empty string means no class.
    pub storage_class_name: Option<String>,
    /// `Filesystem` or `Block`.
    pub volume_mode: String,
    pub volume_attributes_class_name: Option<String>,
    /// The object whose data the volume must start with. The API server copies `dataSource` to this
    /// field.
    pub data_source_ref: Option<DataSource>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageClass {
    pub metadata: Meta,
    pub provisioner: String,
    /// `Immediate` or `WaitForFirstConsumer`.
    pub volume_binding_mode: String,
    /// Copied to provisioned volumes.
    pub reclaim_policy: String,
}

objects!(Volume, Claim, StorageClass);

//! The fields of PersistentVolumes, PersistentVolumeClaims, StorageClasses and CSI objects that the
//! scheduler uses.
//!
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/>

use std::collections::BTreeMap;

use kontiki_api::{
    node_selector::NodeSelector, node_volume::NodeVolume, quantity::Quantity,
    selector::LabelSelector,
};
use serde::Deserialize;
use serde_json::Value;

use super::{Labels, Meta};

/// Annotation that marks a PVC as fully bound to its volume.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation that names the node to provision a volume for.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Legacy annotation for `storageClassName`.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// A PersistentVolumeClaim.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct Claim {
    pub metadata: Meta,
    /// Empty while the claim is unbound.
    pub volume_name: String,
    /// StorageClass name; empty for none.
    pub class: String,
    pub access_modes: Vec<String>,
    /// Requested size in bytes.
    pub size: i64,
    /// Selects the PVs that the claim may bind to.
    pub selector: LabelSelector,
    /// `Block` or `Filesystem`.
    pub mode: String,
    /// VolumeAttributesClass name; empty for none.
    pub attributes: String,
    /// Whether the volume must start with the data of another object, such as a snapshot.
    pub has_data_source: bool,
    pub phase: String,
}

fn text(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn texts(value: &Value, pointer: &str) -> Vec<String> {
    let list = value.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn size(value: &Value, pointer: &str) -> i64 {
    text(value, pointer).parse::<Quantity>().map_or(0, Quantity::whole)
}

fn meta(value: &Value) -> Meta {
    serde_json::from_value(value["metadata"].clone()).unwrap_or_default()
}

fn class(value: &Value, metadata: &Meta) -> String {
    metadata
        .annotations
        .get(CLASS)
        .cloned()
        .unwrap_or_else(|| text(value, "/spec/storageClassName"))
}

fn mode(value: &Value) -> String {
    if value.pointer("/spec/volumeMode").is_some_and(|mode| mode == "Block") {
        "Block".into()
    } else {
        "Filesystem".into()
    }
}

impl From<Value> for Claim {
    fn from(value: Value) -> Self {
        let metadata = meta(&value);
        Self {
            volume_name: text(&value, "/spec/volumeName"),
            class: class(&value, &metadata),
            access_modes: texts(&value, "/spec/accessModes"),
            size: size(&value, "/spec/resources/requests/storage"),
            selector: LabelSelector::from_value(
                value.pointer("/spec/selector").unwrap_or(&Value::Null),
            ),
            mode: mode(&value),
            attributes: text(&value, "/spec/volumeAttributesClassName"),
            has_data_source: value.pointer("/spec/dataSourceRef").is_some_and(Value::is_object),
            phase: text(&value, "/status/phase"),
            metadata,
        }
    }
}

impl Claim {
    /// Namespace and name.
    pub fn key(&self) -> (String, String) {
        (self.metadata.namespace.clone(), self.metadata.name.clone())
    }

    /// Whether binding has completed.
    pub fn is_bound(&self) -> bool {
        !self.volume_name.is_empty() && self.metadata.annotations.contains_key(BIND_COMPLETED)
    }

    /// The node selected for provisioning, if any.
    pub fn selected_node(&self) -> Option<&str> {
        self.metadata.annotations.get(SELECTED_NODE).map(String::as_str)
    }

    /// Whether the claim has the `ReadWriteOncePod` access mode.
    pub fn is_for_one_pod(&self) -> bool {
        self.access_modes.iter().any(|mode| mode == "ReadWriteOncePod")
    }
}

/// A PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct Volume {
    pub metadata: Meta,
    /// The nodes that can access the volume; `None` means all.
    pub node_affinity: Option<NodeSelector>,
    /// Set if the volume's data is stored on a node's own disks.
    pub on_node: Option<NodeVolume>,
    /// StorageClass name; empty for none.
    pub class: String,
    pub access_modes: Vec<String>,
    /// Capacity in bytes.
    pub size: i64,
    /// `Block` or `Filesystem`.
    pub mode: String,
    /// VolumeAttributesClass name; empty for none.
    pub attributes: String,
    /// The `claimRef`: namespace, name and UID.
    pub claim: Option<(String, String, String)>,
    pub phase: String,
    /// CSI driver name and volume handle.
    pub csi: Option<(String, String)>,
    pub resource_version: String,
}

impl From<Value> for Volume {
    fn from(value: Value) -> Self {
        let metadata = meta(&value);
        let claim = value.pointer("/spec/claimRef").filter(|claim| claim.is_object());
        let csi = value.pointer("/spec/csi").filter(|csi| csi.is_object());
        Self {
            on_node: NodeVolume::of(&value),
            node_affinity: value
                .pointer("/spec/nodeAffinity/required")
                .and_then(NodeSelector::parse),
            class: class(&value, &metadata),
            access_modes: texts(&value, "/spec/accessModes"),
            size: size(&value, "/spec/capacity/storage"),
            mode: mode(&value),
            attributes: text(&value, "/spec/volumeAttributesClassName"),
            claim: claim.map(|claim| {
                (text(claim, "/namespace"), text(claim, "/name"), text(claim, "/uid"))
            }),
            phase: text(&value, "/status/phase"),
            resource_version: text(&value, "/metadata/resourceVersion"),
            csi: csi.map(|csi| (text(csi, "/driver"), text(csi, "/volumeHandle"))),
            metadata,
        }
    }
}

impl Volume {
    /// Whether a node satisfies the volume's node affinity.
    pub fn is_reached_from(&self, name: &str, labels: &Labels) -> bool {
        self.node_affinity.as_ref().is_none_or(|selector| selector.matches(name, labels))
    }

    /// Whether the volume's `claimRef` refers to `claim`.
    pub fn belongs_to(&self, claim: &Claim) -> bool {
        self.claim.as_ref().is_some_and(|(namespace, name, uid)| {
            *namespace == claim.metadata.namespace
                && *name == claim.metadata.name
                && (uid.is_empty() || *uid == claim.metadata.uid)
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageClass {
    pub metadata: Meta,
    pub provisioner: String,
    /// `Immediate` or `WaitForFirstConsumer`.
    pub volume_binding_mode: String,
    /// Topologies in which volumes may be provisioned; empty means any.
    #[serde(deserialize_with = "super::list")]
    pub allowed_topologies: Vec<TopologyTerm>,
}

/// Requirements on a node's labels.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TopologyTerm {
    /// A node must match all of these requirements.
    #[serde(deserialize_with = "super::list")]
    pub match_label_expressions: Vec<TopologyRequirement>,
}

/// The allowed values of one label.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct TopologyRequirement {
    pub key: String,
    pub values: Vec<String>,
}

impl StorageClass {
    /// Whether binding is delayed until a pod uses the claim.
    pub fn waits(&self) -> bool {
        self.volume_binding_mode == "WaitForFirstConsumer"
    }

    /// Whether volumes may be provisioned for a node with these labels.
    pub fn allows(&self, labels: &Labels) -> bool {
        let holds = |one: &TopologyRequirement| {
            labels.get(&one.key).is_some_and(|value| one.values.contains(value))
        };
        self.allowed_topologies.is_empty()
            || self
                .allowed_topologies
                .iter()
                .any(|term| term.match_label_expressions.iter().all(holds))
    }
}

/// The volume limits of a node's CSI drivers.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct CsiNode {
    pub metadata: Meta,
    /// Maximum number of volumes, by driver name.
    pub limits: BTreeMap<String, i64>,
}

impl From<Value> for CsiNode {
    fn from(value: Value) -> Self {
        let drivers =
            value.pointer("/spec/drivers").and_then(Value::as_array).into_iter().flatten();
        let limit = |driver: &Value| {
            Some((text(driver, "/name"), driver.pointer("/allocatable/count")?.as_i64()?))
        };
        Self { limits: drivers.filter_map(limit).collect(), metadata: meta(&value) }
    }
}

/// A VolumeAttachment: a CSI volume that is being attached to a node or has not been detached yet.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct Attachment {
    pub driver: String,
    pub node: String,
    /// PV name; empty for an inline volume.
    pub volume: String,
}

impl From<Value> for Attachment {
    fn from(value: Value) -> Self {
        let [driver, node, volume] =
            ["/spec/attacher", "/spec/nodeName", "/spec/source/persistentVolumeName"]
                .map(|pointer| text(&value, pointer));
        Self { driver, node, volume }
    }
}

/// The CSIDriver fields that affect where volumes are provisioned.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct CsiDriver {
    /// `spec.storageCapacity`: whether the driver publishes its capacity and the scheduler must
    /// respect it.
    pub reports_capacity: bool,
}

impl From<Value> for CsiDriver {
    fn from(value: Value) -> Self {
        Self {
            reports_capacity: value
                .pointer("/spec/storageCapacity")
                .and_then(Value::as_bool)
                .unwrap_or_default(),
        }
    }
}

/// A CSIStorageCapacity: a driver's capacity for one StorageClass in one topology segment.
///
/// <https://kubernetes.io/docs/concepts/storage/storage-capacity/>
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct StorageCapacity {
    class: String,
    /// The nodes that can access the storage; `None` matches no node.
    topology: Option<LabelSelector>,
    /// Maximum volume size in bytes.
    largest: i64,
}

impl From<Value> for StorageCapacity {
    fn from(value: Value) -> Self {
        let largest =
            if value["maximumVolumeSize"].is_null() { "/capacity" } else { "/maximumVolumeSize" };
        Self {
            class: text(&value, "/storageClassName"),
            topology: value
                .get("nodeTopology")
                .filter(|topology| topology.is_object())
                .map(LabelSelector::from_value),
            largest: size(&value, largest),
        }
    }
}

impl StorageCapacity {
    /// Whether a volume of this class and size can be provisioned for a node with these labels.
    pub fn has_capacity(&self, class: &str, bytes: i64, labels: &Labels) -> bool {
        self.class == class
            && self.largest >= bytes
            && self.topology.as_ref().is_some_and(|topology| topology.matches(labels))
    }
}

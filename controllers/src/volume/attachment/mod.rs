//! The attach/detach controller: decides which CSI volumes are attached to which nodes. No I/O;
//! [`sync`] makes the API calls.
//!
//! The inputs are the volumes of a node's pods, the VolumeAttachments and the node's
//! `volumesInUse`. The outputs are the VolumeAttachments to create and to delete; the CSI driver
//! performs the actual attach or detach. Invariant: a volume in use on a live node stays attached
//! to it, and a single-node volume is attached to at most one node.
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/>
//! <https://kubernetes-csi.github.io/docs/external-attacher.html>

mod sync;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kontiki_api::attachment::{is_attachment_name, volume_name};
use serde::Deserialize;

pub use self::sync::start;
use super::{AccessMode, Volume};
use crate::{
    model::{ContainerStatus, Meta, Pod, PodPhase, objects},
    node_lifecycle::Node,
};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct VolumeAttachment {
    pub metadata: Meta,
    pub spec: AttachmentSpec,
    pub status: AttachmentStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AttachmentSpec {
    /// Name of the CSI driver.
    pub attacher: String,
    pub node_name: String,
    pub source: AttachmentSource,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AttachmentSource {
    pub persistent_volume_name: String,
}

/// The result of attaching, written by the CSI driver's external attacher.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AttachmentStatus {
    pub attached: bool,
    pub attach_error: Option<VolumeError>,
}

/// An error reported by a CSI driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct VolumeError {
    pub time: String,
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct CsiDriver {
    pub metadata: Meta,
    pub spec: CsiDriverSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsiDriverSpec {
    /// Whether the driver's volumes need a VolumeAttachment; true if absent.
    pub attach_required: Option<bool>,
}

objects!(VolumeAttachment, CsiDriver);

/// The actions of one node sync.
#[derive(Debug, Default, PartialEq)]
struct Plan {
    /// Volumes that are to be attached.
    attach: Vec<Arc<Volume>>,
    /// Volumes that are exclusively attached to another node.
    attached_elsewhere: Vec<Arc<Volume>>,
    /// Attachments that no pod needs and the node does not use.
    detach: Vec<Arc<VolumeAttachment>>,
    /// Attachments that no pod needs, and that the node still uses.
    in_use: Vec<Arc<VolumeAttachment>>,
    /// The desired `status.volumesAttached`.
    attached: Vec<String>,
}

/// Whether a pod still needs its volumes attached. The kubelet reports volumes that are still
/// mounted in `volumesInUse`.
fn needs_volumes(pod: &Pod) -> bool {
    let is_terminal = matches!(pod.status.phase, PodPhase::Succeeded | PodPhase::Failed);
    let is_running = |status: &ContainerStatus| {
        status.state.terminated.is_none() && status.state.waiting.is_none()
    };
    let is_stopped =
        pod.metadata.is_terminating() && !pod.status.container_statuses.iter().any(is_running);
    !pod.spec.node_name.is_empty() && !is_terminal && !is_stopped
}

/// Whether a volume can be attached to only one node at a time.
fn is_exclusive(volume: &Volume) -> bool {
    let modes = &volume.spec.access_modes;
    !modes.is_empty() && modes.iter().all(AccessMode::is_single_node)
}

/// Plans the sync of one node. `desired` maps names to the volumes that the node's pods need, and
/// `attachments` holds the node's VolumeAttachments. `name` returns the volume name that the node's
/// status uses for an attachment. `is_attached_elsewhere` returns whether a volume is attached to
/// another node.
fn plan(
    node: Option<&Node>,
    desired: &BTreeMap<String, Arc<Volume>>,
    attachments: &[Arc<VolumeAttachment>],
    name: impl Fn(&VolumeAttachment) -> Option<String>,
    is_attached_elsewhere: impl Fn(&Volume) -> bool,
) -> Plan {
    let mut plan = Plan::default();
    // Several PVs may refer to the same CSI volume, which has only one attachment per node.
    let present: BTreeSet<String> =
        attachments.iter().filter_map(|attachment| name(attachment.as_ref())).collect();
    let needed: BTreeSet<String> =
        desired.values().filter_map(|volume| unique_name(volume.as_ref())).collect();
    for volume in desired
        .values()
        .filter(|volume| unique_name(volume).is_some_and(|name| !present.contains(&name)))
    {
        let list = if is_exclusive(volume) && is_attached_elsewhere(volume) {
            &mut plan.attached_elsewhere
        } else {
            &mut plan.attach
        };
        list.push(Arc::clone(volume));
    }
    let is_managed =
        |attachment: &&Arc<VolumeAttachment>| is_attachment_name(&attachment.metadata.name);
    for attachment in attachments
        .iter()
        .filter(is_managed)
        .filter(|attachment| !attachment.metadata.is_terminating())
    {
        let is_in_use =
            |name: &String| node.is_some_and(|node| node.status.volumes_in_use.contains(name));
        match name(attachment) {
            Some(name) if needed.contains(&name) || is_in_use(&name) => {
                if !needed.contains(&name) {
                    plan.in_use.push(Arc::clone(attachment));
                }
                if attachment.status.attached {
                    plan.attached.push(name);
                }
            }
            _ => plan.detach.push(Arc::clone(attachment)),
        }
    }
    plan.attached.sort();
    plan
}

/// A volume's name in a node's status.
fn unique_name(volume: &Volume) -> Option<String> {
    volume.spec.csi.as_ref().map(|source| volume_name(&source.driver, &source.volume_handle))
}

#[cfg(test)]
mod tests;

//! The scheduler's storage state, including the volume bindings that it has assumed before the API
//! confirms them.

use crate::model::storage::ClaimRef;
use std::{collections::BTreeSet, sync::Arc};

use super::Cluster;
use crate::model::{
    Pod,
    storage::{Attachment, Claim, Volume},
};

/// An assumed binding of a PV to a PVC, with the PV's previous state for rollback.
#[derive(Clone, Debug)]
pub struct AssumedVolume {
    previous: Arc<Volume>,
    assumed: Arc<Volume>,
}

/// The node selected for provisioning a PVC, and the assumed pods that depend on it.
#[derive(Debug, Default)]
pub(super) struct SelectedNode {
    node: String,
    pod_uids: BTreeSet<String>,
}

impl Cluster {
    /// Adds or updates a VolumeAttachment, or removes it if `attachment` is `None`.
    pub fn set_attachment(&mut self, name: &str, attachment: Option<Arc<Attachment>>) {
        // Ignore driver updates to fields that the scheduler does not read.
        if self.attachments.get(name) == attachment.as_ref() {
            return;
        }
        if let Some(previous) = self.attachments.remove(name) {
            if let Some(names) = self.attachments_by_node.get_mut(&previous.node) {
                names.remove(name);
                if names.is_empty() {
                    self.attachments_by_node.remove(&previous.node);
                }
            }
            self.update_node(&previous.node, |_| {});
        }
        if let Some(attachment) = attachment {
            self.attachments_by_node
                .entry(attachment.node.clone())
                .or_default()
                .insert(name.to_owned());
            self.update_node(&attachment.node, |_| {});
            self.attachments.insert(name.to_owned(), attachment);
        }
    }

    /// Attachments of volumes to a node.
    pub fn attachments(&self, node: &str) -> impl Iterator<Item = &Arc<Attachment>> {
        self.attachments_by_node
            .get(node)
            .into_iter()
            .flatten()
            .filter_map(|name| self.attachments.get(name))
    }

    /// Assumes that a PV is bound to a PVC, until an API update replaces the PV or the assumption
    /// is reverted.
    pub fn assume_volume(&mut self, volume: &Arc<Volume>, claim: &Claim) -> AssumedVolume {
        let meta = &claim.metadata;
        let claim_ref = ClaimRef {
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
        };
        let assumed = Arc::new(Volume { claim_ref: Some(claim_ref), ..(**volume).clone() });
        self.volumes.insert(volume.metadata.name.clone(), Arc::clone(&assumed));
        self.invalidate_storage();
        AssumedVolume { previous: Arc::clone(volume), assumed }
    }

    /// Reverts an assumed binding, unless a newer version of the PV has been observed.
    pub fn forget_volume(&mut self, assumed_volume: &AssumedVolume) {
        let name = &assumed_volume.previous.metadata.name;
        if self.volumes.get(name).is_some_and(|volume| Arc::ptr_eq(volume, &assumed_volume.assumed))
        {
            self.volumes.insert(name.clone(), Arc::clone(&assumed_volume.previous));
            self.invalidate_storage();
        }
    }

    /// Assumes that a PVC is provisioned for `node`, so that all pods that share the PVC are
    /// scheduled to that node. The assumption lasts until the API confirms it or
    /// `forget_selected_node` is called for the last dependent pod.
    pub fn assume_selected_node(&mut self, claim: &Claim, node: &str, pod: &Pod) {
        if claim.selected_node() == Some(node) {
            return;
        }
        let selected = self.selected_nodes.entry(claim.key()).or_default();
        let is_changed = selected.node != node;
        if is_changed {
            *selected = SelectedNode { node: node.to_owned(), pod_uids: BTreeSet::new() };
        }
        selected.pod_uids.insert(pod.metadata.uid.clone());
        if is_changed {
            self.invalidate_storage();
        }
    }

    /// Releases a pod's hold on a PVC's assumed node. Returns whether the assumption was removed.
    pub fn forget_selected_node(&mut self, claim: &Claim, pod: &Pod) -> bool {
        let Some(selected) = self.selected_nodes.get_mut(&claim.key()) else { return false };
        if !selected.pod_uids.remove(&pod.metadata.uid) || !selected.pod_uids.is_empty() {
            return false;
        }
        self.selected_nodes.remove(&claim.key());
        self.invalidate_storage();
        true
    }

    /// Drops the assumed nodes of PVCs that are annotated, bound or deleted in the API.
    pub fn prune_selected_nodes(&mut self) {
        let claims = &self.claims;
        let is_unconfirmed =
            |claim: &Arc<Claim>| claim.selected_node().is_none() && claim.volume_name.is_empty();
        self.selected_nodes.retain(|key, _| claims.get(key).is_some_and(is_unconfirmed));
    }

    /// Returns the assumed or annotated node that a PVC is provisioned for.
    pub fn selected_node<'a>(&'a self, claim: &'a Claim) -> Option<&'a str> {
        let assumed = if self.selected_nodes.is_empty() {
            None
        } else {
            self.selected_nodes.get(&claim.key())
        };
        let assumed = assumed.map(|selected| selected.node.as_str());
        assumed.or_else(|| claim.selected_node())
    }

    pub fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<Claim>> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }
}

//! Index functions of the informer caches, and the lookups that use them.

use std::sync::Arc;

use kontiki_client::reflector::Reflector;
use serde::de::DeserializeOwned;

use crate::{
    device_taint_eviction::ResourceSlice,
    endpoint_slice::EndpointSlice,
    model::{Labels, Meta, Object, Pod},
    resource_claim::ResourceClaim,
    shared_informer::SharedInformer,
    volume::{CsiVolumeSource, Volume, attachment::VolumeAttachment},
};

/// Index function for a cache without an index.
pub fn no_keys<T>(_: &T) -> Vec<String> {
    Vec::new()
}

/// The key includes the namespace: an object can name any UID as its owner, but the reference is
/// valid only in the owner's namespace.
pub fn owner_key(namespace: &str, uid: &str) -> String {
    format!("owner/{namespace}/{uid}")
}

fn orphan_key(namespace: &str) -> String {
    format!("orphan/{namespace}")
}

/// Indexes an object by its controlling owner, or an orphan by its namespace.
pub fn owner_keys<T: Object>(object: &T) -> Vec<String> {
    let meta = object.metadata();
    vec![meta.controller().map_or_else(
        || orphan_key(&meta.namespace),
        |owner| owner_key(&meta.namespace, &owner.uid),
    )]
}

/// Indexes an EndpointSlice by its Service name label.
pub fn service_keys(slice: &EndpointSlice) -> Vec<String> {
    let service = slice.metadata.label(crate::endpoint_slice::SERVICE_NAME);
    vec![format!("service/{}/{service}", slice.metadata.namespace)]
}

fn label_key(namespace: &str, (name, value): (&String, &String)) -> String {
    ["label/", namespace, "/", name.as_str(), "=", value.as_str()].concat()
}

/// Indexes a pod by its controlling owner, labels, node and PersistentVolumeClaims.
pub fn pod_keys(pod: &Pod) -> Vec<String> {
    let mut keys = owner_keys(pod);
    keys.extend(pod.metadata.labels.iter().map(|label| label_key(&pod.metadata.namespace, label)));
    if !pod.spec.node_name.is_empty() {
        keys.push(format!("node/{}", pod.spec.node_name));
    }
    keys.extend(pod.pvc_keys().map(|claim| format!("claim/{claim}")));
    keys
}

fn source_key(source: &CsiVolumeSource) -> String {
    format!("source/{}/{}", source.driver, source.volume_handle)
}

/// Indexes a PersistentVolume by its claim and CSI volume handle.
pub fn volume_keys(volume: &Volume) -> Vec<String> {
    let claim = volume
        .spec
        .claim_ref
        .iter()
        .map(|claim| format!("claim/{}/{}", claim.namespace, claim.name));
    claim.chain(volume.spec.csi.iter().map(source_key)).collect()
}

fn pool_key(driver: &str, pool: &str) -> String {
    format!("pool/{driver}/{pool}")
}

/// Indexes a ResourceClaim by its controlling owner and the pools of its allocated devices.
pub fn claim_keys(claim: &ResourceClaim) -> Vec<String> {
    let mut keys = owner_keys(claim);
    keys.extend(claim.devices().map(|device| pool_key(&device.driver, &device.pool)));
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Indexes a ResourceSlice by its pool.
pub fn resource_slice_keys(slice: &ResourceSlice) -> Vec<String> {
    vec![pool_key(&slice.spec.driver, &slice.spec.pool.name)]
}

/// Indexes a VolumeAttachment by its node and PersistentVolume.
pub fn attachment_keys(attachment: &VolumeAttachment) -> Vec<String> {
    let spec = &attachment.spec;
    vec![
        format!("node/{}", spec.node_name),
        format!("volume/{}", spec.source.persistent_volume_name),
    ]
}

/// Objects that an owner controls, and the orphans in its namespace.
pub fn owned_and_orphaned<T: Object + DeserializeOwned>(
    reflector: &Reflector<T>,
    owner: &Meta,
) -> Vec<Arc<T>> {
    let mut objects = owned(reflector, owner);
    objects.extend(reflector.by_index(&orphan_key(&owner.namespace)));
    objects
}

/// Objects that an owner controls.
pub fn owned<T: Object + DeserializeOwned>(reflector: &Reflector<T>, owner: &Meta) -> Vec<Arc<T>> {
    reflector.by_index(&owner_key(&owner.namespace, &owner.uid))
}

impl SharedInformer<Pod> {
    /// A superset of the namespace's pods that have all of `labels`, in order of their names.
    pub fn candidates(&self, namespace: &str, labels: &Labels) -> Vec<Arc<Pod>> {
        let rarest = labels
            .iter()
            .map(|label| label_key(namespace, label))
            .min_by_key(|key| self.count_by_index(key));
        rarest.map_or_else(|| self.in_namespace(namespace), |key| self.by_index(&key))
    }

    /// Pods bound to a node.
    pub fn on_node(&self, node: &str) -> Vec<Arc<Pod>> {
        self.by_index(&format!("node/{node}"))
    }

    /// Pods that use a PersistentVolumeClaim.
    pub fn with_claim(&self, claim: &Meta) -> Vec<Arc<Pod>> {
        self.by_index(&format!("claim/{}", claim.key()))
    }
}

impl SharedInformer<Volume> {
    /// PersistentVolumes that refer to a claim.
    pub fn for_claim(&self, claim: &Meta) -> Vec<Arc<Volume>> {
        self.by_index(&format!("claim/{}", claim.key()))
    }
}

impl SharedInformer<VolumeAttachment> {
    /// VolumeAttachments of a node.
    pub fn on_node(&self, node: &str) -> Vec<Arc<VolumeAttachment>> {
        self.by_index(&format!("node/{node}"))
    }

    /// VolumeAttachments of a CSI volume, through every PersistentVolume that refers to it.
    pub fn by_source(
        &self,
        volumes: &SharedInformer<Volume>,
        source: &CsiVolumeSource,
    ) -> Vec<Arc<VolumeAttachment>> {
        let volumes = volumes.by_index(&source_key(source));
        volumes
            .iter()
            .flat_map(|volume| self.by_index(&format!("volume/{}", volume.metadata.name)))
            .collect()
    }
}

impl SharedInformer<ResourceSlice> {
    /// ResourceSlices of a device pool.
    pub fn by_pool(&self, driver: &str, pool: &str) -> Vec<Arc<ResourceSlice>> {
        self.by_index(&pool_key(driver, pool))
    }
}

impl SharedInformer<ResourceClaim> {
    /// ResourceClaims with devices allocated from a pool.
    pub fn by_pool(&self, driver: &str, pool: &str) -> Vec<Arc<ResourceClaim>> {
        self.by_index(&pool_key(driver, pool))
    }
}

impl SharedInformer<EndpointSlice> {
    /// EndpointSlices labelled with a Service's name.
    pub fn by_service(&self, namespace: &str, service: &str) -> Vec<Arc<EndpointSlice>> {
        self.by_index(&format!("service/{namespace}/{service}"))
    }
}

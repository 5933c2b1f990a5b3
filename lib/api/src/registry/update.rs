//! Per-kind storage behavior: whether an update can create an object or omit the resource version,
//! and what a delete returns.

use super::Resource;

/// Kinds that allow create on update.
const CREATED: [&str; 10] = [
    "ClusterRole",
    "ClusterRoleBinding",
    "Endpoints",
    "Event",
    "Lease",
    "LimitRange",
    "Role",
    "RoleBinding",
    "RuntimeClass",
    "Service",
];
/// Kinds whose updates require a `resourceVersion`.
const VERSIONED: [&str; 15] = [
    "APIService",
    "CSIDriver",
    "CSINode",
    "CSIStorageCapacity",
    "CustomResourceDefinition",
    "Lease",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionPolicyBinding",
    "MutatingWebhookConfiguration",
    "PodDisruptionBudget",
    "RuntimeClass",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
    "ValidatingWebhookConfiguration",
    "VolumeAttachment",
];

/// Kinds for which a delete returns the deleted object instead of a Status.
const SHOWN_DELETED: [&str; 17] = [
    "CSIDriver",
    "CSINode",
    "DeviceClass",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Pod",
    "PodTemplate",
    "ResourceClaim",
    "ResourceClaimTemplate",
    "ResourceQuota",
    "ResourceSlice",
    "Service",
    "ServiceAccount",
    "StorageClass",
    "VolumeAttachment",
    "VolumeAttributesClass",
];

impl Resource {
    /// Whether a delete returns the deleted object.
    #[must_use]
    pub fn shows_deleted(&self) -> bool {
        SHOWN_DELETED.contains(&self.key.kind)
    }

    /// Whether an update of an object that does not exist creates it.
    #[must_use]
    pub fn is_created_by_update(&self) -> bool {
        CREATED.contains(&self.key.kind)
    }

    /// Whether an update requires a `resourceVersion`.
    #[must_use]
    pub fn needs_version(&self) -> bool {
        self.strategy.custom().is_some() || VERSIONED.contains(&self.key.kind)
    }
}

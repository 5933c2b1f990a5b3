//! Per-kind storage behavior: whether an update can create an object or omit the resource version,
//! and what a delete returns.

use super::Resource;

/// Kinds that allow create on update.
const CREATE_ON_UPDATE_KINDS: [&str; 10] = [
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
const RESOURCE_VERSION_REQUIRED_KINDS: [&str; 15] = [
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
const RETURN_DELETED_OBJECT_KINDS: [&str; 17] = [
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
    pub fn returns_deleted_object(&self) -> bool {
        RETURN_DELETED_OBJECT_KINDS.contains(&self.key.kind)
    }

    /// Whether an update of an object that does not exist creates it.
    #[must_use]
    pub fn allows_create_on_update(&self) -> bool {
        CREATE_ON_UPDATE_KINDS.contains(&self.key.kind)
    }

    /// Whether an update requires a `resourceVersion`.
    #[must_use]
    pub fn requires_resource_version(&self) -> bool {
        self.strategy.custom().is_some() || RESOURCE_VERSION_REQUIRED_KINDS.contains(&self.key.kind)
    }
}

//! The key prefix and storage version of each resource.
//!
//! Several served resources can share one stored object: Events in the core group and in
//! `events.k8s.io`, and HorizontalPodAutoscalers in v1 and v2. The store, the cache, validation and
//! table columns use only the storage version. The other versions differ in how they are decoded,
//! defaulted and presented. The key prefixes match kube-apiserver's, so that a cluster can migrate
//! to Kontiki and back.

use crate::conversion::{self, Conversion};
use crate::resources::{self, ResourceKey};

/// The storage version of a served resource.
pub(super) struct StorageVersion {
    pub(super) key: ResourceKey,
    /// Converts between the served and storage versions; `None` if they are the same.
    pub(super) conversion: Option<&'static dyn Conversion>,
}

/// Returns the storage version of a served resource.
pub(super) fn storage_version(key: &ResourceKey) -> StorageVersion {
    match *key {
        resources::EVENTS_V1 => StorageVersion {
            key: resources::EVENTS,
            conversion: Some(&conversion::event::EventConversion),
        },
        resources::HORIZONTAL_POD_AUTOSCALERS_V1 => StorageVersion {
            key: resources::HORIZONTAL_POD_AUTOSCALERS,
            conversion: Some(&conversion::autoscaler::AutoscalerConversion),
        },
        key => StorageVersion { key, conversion: None },
    }
}

/// Returns the key prefix of a stored resource, with leading and trailing slashes.
pub(super) fn prefix(key: &ResourceKey) -> String {
    let name = match (key.group, key.plural) {
        ("", "replicationcontrollers") => "controllers",
        ("", "endpoints") => "services/endpoints",
        ("", "nodes") => "minions",
        ("", "services") => "services/specs",
        ("networking.k8s.io", "ingresses") => "ingress",
        // These groups are handled by separate servers within kube-apiserver, which include the
        // group in their keys.
        ("apiextensions.k8s.io" | "apiregistration.k8s.io", plural) => {
            return format!("/registry/{}/{plural}/", key.group);
        }
        (_, plural) => plural,
    };
    format!("/registry/{name}/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_prefixes_match_kube_apiserver() {
        for (key, expected) in [
            (resources::PODS, "/registry/pods/"),
            (resources::NODES, "/registry/minions/"),
            (resources::SERVICES, "/registry/services/specs/"),
            (resources::ENDPOINTS, "/registry/services/endpoints/"),
            (resources::REPLICATION_CONTROLLERS, "/registry/controllers/"),
            (resources::INGRESSES, "/registry/ingress/"),
            (
                resources::CUSTOM_RESOURCE_DEFINITIONS,
                "/registry/apiextensions.k8s.io/customresourcedefinitions/",
            ),
            (resources::API_SERVICES, "/registry/apiregistration.k8s.io/apiservices/"),
        ] {
            assert_eq!(prefix(&key), expected);
        }
    }
}

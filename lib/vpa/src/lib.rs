//! The part of the Vertical Pod Autoscaler that its admission plugin and its controllers share. No I/O.
//!
//! Invariant: both select a pod's autoscaler with [`target`] and compute the pod's resources with [`sizing`], so a pod that the
//! updater evicts is replaced by one that it accepts.
//! <https://github.com/kubernetes/autoscaler/tree/master/vertical-pod-autoscaler>

pub mod amounts;
pub mod api;
pub mod quota;
pub mod sizing;
pub mod target;
pub mod validation;

use kontiki_api::resources::ResourceKey;

const GROUP: &str = "autoscaling.k8s.io";

/// The VerticalPodAutoscaler resource, which a CRD defines.
pub const AUTOSCALERS: ResourceKey = ResourceKey {
    group: GROUP,
    version: "v1",
    plural: "verticalpodautoscalers",
    kind: "VerticalPodAutoscaler",
    namespaced: true,
};

/// The resource in which the recommender stores the usage history of one container.
pub const CHECKPOINTS: ResourceKey =
    ResourceKey { plural: "verticalpodautoscalercheckpoints", kind: "VerticalPodAutoscalerCheckpoint", ..AUTOSCALERS };

/// Namespace and name of the ConfigMap that exists while upstream's components are installed. It suspends the admission plugin.
pub const STANDBY_CONFIG_MAP: (&str, &str) = ("kube-system", "kontiki-vpa-standby");

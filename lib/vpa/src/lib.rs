//! Vertical Pod Autoscaler logic shared by the admission plugin and the controllers. No I/O.
//!
//! Invariant: the plugin and the controllers both select a pod's autoscaler with [`target`] and
//! compute the pod's resources with [`sizing`]. The replacement of an evicted pod therefore gets
//! resources that the updater accepts.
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
pub const CHECKPOINTS: ResourceKey = ResourceKey {
    plural: "verticalpodautoscalercheckpoints",
    kind: "VerticalPodAutoscalerCheckpoint",
    ..AUTOSCALERS
};

/// Namespace and name of the ConfigMap that exists while the upstream VPA components are installed.
/// The built-in admission plugin is suspended while this ConfigMap exists.
pub const STANDBY_CONFIG_MAP: (&str, &str) = ("kube-system", "kontiki-vpa-standby");

//! Reports the Kubernetes v1.36 feature gates that affect this server. Only gang scheduling can be
//! configured.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

/// Name, stage, and whether the gate is enabled. Covers node-declared features
/// (`kontiki_api::kinds::pod::features`) and the gate that enables them, and gates whose fields are
/// dropped (`closed` in `lib/api/src/schema`).
const GATES: [(&str, &str, bool); 7] = [
    ("ContainerStopSignals", "ALPHA", false),
    ("CoordinatedLeaderElection", "BETA", false),
    ("InPlacePodLevelResourcesVerticalScaling", "BETA", true),
    ("InPlacePodVerticalScalingInitContainers", "BETA", true),
    ("NodeDeclaredFeatures", "BETA", true),
    ("RestartAllContainersOnContainerExits", "BETA", true),
    ("VolumeLimitScaling", "ALPHA", false),
];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    name: &'static str,
    stage: &'static str,
}

pub fn register(registry: &mut Registry) {
    let gates = Family::<Labels, Gauge>::default();
    let gang = ("GenericWorkload", "ALPHA", kontiki_api::gates::gang_scheduling());
    for (name, stage, is_enabled) in GATES.into_iter().chain([gang]) {
        gates.get_or_create(&Labels { name, stage }).set(is_enabled.into());
    }
    registry.register("kubernetes_feature_enabled", "Whether a feature gate is enabled", gates);
}

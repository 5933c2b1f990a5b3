//! The fields of a VerticalPodAutoscaler (`autoscaling.k8s.io/v1`).

use std::sync::LazyLock;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::amounts::{Amounts, Resource};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Autoscaler {
    pub metadata: Metadata,
    pub spec: Spec,
    /// Kept as raw JSON, because third-party recommenders may also write the status.
    pub status: Value,
}

/// The metadata that the autoscaler reads.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub generation: i64,
    pub resource_version: String,
    pub creation_timestamp: Timestamp,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    /// The workload whose pods are scaled.
    pub target_ref: Reference,
    /// When recommendations are applied.
    pub update_policy: UpdatePolicy,
    /// Constraints on recommendations.
    pub resource_policy: ResourcePolicy,
    /// The recommender that is responsible for this autoscaler: at most one entry, of which only
    /// the name is used. An empty list selects the default recommender.
    pub recommenders: Vec<Reference>,
    /// Not supported; decoded so that validation can reject it.
    pub startup_boost: Option<Value>,
}

/// A reference to an object in the autoscaler's namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
}

/// When recommendations are applied.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpdatePolicy {
    /// `Recreate` by default.
    pub update_mode: UpdateMode,
    /// Overrides the number of live replicas below which no pod is evicted.
    pub min_replicas: Option<i64>,
    /// A running pod is updated only if all of these requirements are met.
    pub eviction_requirements: Vec<EvictionRequirement>,
    /// Overrides how soon after a container's start an OOM kill triggers an update.
    #[serde(rename = "evictAfterOOMSeconds")]
    pub evict_after_oom_seconds: Option<u32>,
}

/// How recommendations are applied to pods. Every mode except `Off` applies them to new pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum UpdateMode {
    /// Pods are never changed.
    Off,
    /// Running pods are never changed.
    Initial,
    /// Running pods are evicted.
    #[default]
    #[serde(alias = "Auto")]
    Recreate,
    /// Running pods are resized in place, and evicted if the resize fails.
    InPlaceOrRecreate,
    /// Running pods are resized, and never evicted.
    InPlace,
}

/// A precondition for updating a pod. It is met if, for at least one of `resources`, the
/// recommended target differs from the current request in the given direction.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EvictionRequirement {
    /// Resource names.
    pub resources: Vec<String>,
    pub change_requirement: ChangeRequirement,
}

/// The direction in which the recommended target must differ from the current request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum ChangeRequirement {
    /// The update increases the container's request.
    TargetHigherThanRequests,
    /// The update decreases the container's request.
    TargetLowerThanRequests,
}

/// Constraints on recommendations.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ResourcePolicy {
    /// The policy named `*` applies to containers without a policy of their own.
    pub container_policies: Vec<ContainerPolicy>,
}

/// Constraints for one container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerPolicy {
    /// A container's name, or `*`.
    pub container_name: String,
    pub mode: ContainerScalingMode,
    /// Lower limits of the recommendation.
    pub min_allowed: Amounts,
    /// Upper limits of the recommendation; zero sets no limit.
    pub max_allowed: Amounts,
    /// The resources to autoscale. Defaults to CPU and memory.
    pub controlled_resources: Option<Vec<String>>,
    pub controlled_values: ControlledValues,
    /// A quantity that overrides the factor by which memory grows after an OOM kill.
    pub oom_bump_up_ratio: Value,
    /// A quantity that overrides the minimum increase after an OOM kill.
    pub oom_min_bump_up: Value,
    /// Overrides the length of the intervals whose memory peaks are recorded.
    pub memory_aggregation_interval_seconds: Option<u32>,
    /// Overrides the number of memory aggregation intervals for which an unused usage history is
    /// kept.
    pub memory_aggregation_interval_count: Option<u64>,
    /// Not supported; decoded so that validation can reject it.
    pub startup_boost: Option<Value>,
}

/// Whether a container is autoscaled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ContainerScalingMode {
    Off,
    /// Also used for an unknown value.
    #[default]
    #[serde(other)]
    Auto,
}

/// Whether a container's limits are scaled with its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ControlledValues {
    RequestsOnly,
    /// Also used for an unknown value.
    #[default]
    #[serde(other)]
    RequestsAndLimits,
}

/// The recommended requests of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Recommendation {
    pub container_name: String,
    /// The requests to set.
    pub target: Amounts,
    /// A pod is updated if the container's request is below this bound.
    pub lower_bound: Amounts,
    /// A pod is updated if the container's request is above this bound.
    pub upper_bound: Amounts,
    /// The target before it is clamped to `minAllowed` and `maxAllowed`.
    pub uncapped_target: Amounts,
}

impl Autoscaler {
    /// The recommendations in the status.
    pub fn recommendations(&self) -> Vec<Recommendation> {
        Vec::deserialize(&self.status["recommendation"]["containerRecommendations"])
            .unwrap_or_default()
    }
}

impl Spec {
    /// The policy that applies to a container.
    pub fn policy(&self, container: &str) -> &ContainerPolicy {
        static DEFAULT: LazyLock<ContainerPolicy> = LazyLock::new(ContainerPolicy::default);
        let find_by_name = |name: &str| {
            self.resource_policy
                .container_policies
                .iter()
                .find(|policy| policy.container_name == name)
        };
        find_by_name(container).or_else(|| find_by_name("*")).unwrap_or_else(|| &*DEFAULT)
    }

    /// Whether the built-in recommender is responsible for the status.
    pub fn uses_default_recommender(&self) -> bool {
        self.recommenders.first().is_none_or(|recommender| recommender.name == "default")
    }
}

impl ContainerPolicy {
    /// Whether the resource of the container is autoscaled.
    pub fn controls(&self, resource: Resource) -> bool {
        let is_listed = |names: &Vec<String>| names.iter().any(|name| name == resource.name());
        self.mode != ContainerScalingMode::Off
            && self.controlled_resources.as_ref().is_none_or(is_listed)
    }

    /// Whether limits are scaled in proportion to the requests.
    pub fn scales_limits(&self) -> bool {
        self.controlled_values == ControlledValues::RequestsAndLimits
    }

    /// Limits an amount to `minAllowed` and `maxAllowed`.
    pub fn cap(&self, resource: Resource, amount: i64) -> i64 {
        let maximum = self.max_allowed[resource].filter(|maximum| *maximum > 0);
        amount.max(self.min_allowed[resource].unwrap_or(0)).min(maximum.unwrap_or(i64::MAX))
    }
}

//! The intervals and thresholds of the recommender and the updater.

use std::time::Duration;

use kontiki_vpa::{
    amounts::{Resource, quantity},
    api::ContainerPolicy,
};

/// The settings of the Vertical Pod Autoscaler. Durations must not be zero unless their description
/// allows it.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Time between two usage samples, and between two checkpoints.
    pub recommender_interval: Duration,
    /// How CPU requests are estimated, in millicores.
    pub cpu: ResourceSettings,
    /// How memory requests are estimated, in bytes.
    pub memory: ResourceSettings,
    /// Fraction of the usage that is added as a safety margin.
    pub margin_fraction: f64,
    /// A container contributes one memory sample for each interval of this length: its peak.
    pub memory_aggregation_interval: Duration,
    /// A container's history is dropped once the container has not appeared in any pod for this
    /// many aggregation intervals.
    pub memory_aggregation_interval_count: u32,
    /// Factor by which memory grows after an OOM kill.
    pub oom_bump_up_ratio: f64,
    /// Minimum increase of memory after an OOM kill.
    pub oom_min_bump_up_bytes: i64,
    /// Time between two rounds of updates.
    pub updater_interval: Duration,
    /// Pods are not evicted from a workload that has fewer live pods than this.
    pub min_replicas: i64,
    /// Fraction of a workload's replicas that updates may disrupt at once.
    pub eviction_tolerance: f64,
    /// Minimum pod age for an update of requests that are within the recommended bounds; may be
    /// zero.
    pub pod_lifetime_threshold: Duration,
    /// Minimum relative change for an update of requests that are within the recommended bounds.
    pub pod_update_threshold: f64,
    /// An OOM kill this soon after a container's start triggers an update; may be zero.
    pub evict_after_oom_threshold: Duration,
}

/// How the requests of one resource are estimated. Percentiles are fractions from 0 to 1.
#[derive(Clone, Debug)]
pub struct ResourceSettings {
    /// Percentile of the target.
    pub target_percentile: f64,
    pub lower_bound_percentile: f64,
    /// Percentile of the upper bound.
    pub upper_bound_percentile: f64,
    /// Minimum recommendation for a pod, which is divided among its containers.
    pub pod_minimum: i64,
    /// Time in which a sample loses half of its weight.
    pub half_life: Duration,
    /// The history length at which the upper bound has narrowed to twice the estimate at
    /// `upper_bound_percentile`.
    pub confidence_interval: Duration,
}

impl Settings {
    pub(super) fn for_resource(&self, resource: Resource) -> &ResourceSettings {
        match resource {
            Resource::Cpu => &self.cpu,
            Resource::Memory => &self.memory,
        }
    }

    /// Returns a copy of the settings with the overrides from a container's policy applied.
    pub(super) fn with_overrides(&self, policy: &ContainerPolicy) -> Self {
        let interval = policy
            .memory_aggregation_interval_seconds
            .map(|seconds| Duration::from_secs(seconds.max(1).into()));
        let count = policy
            .memory_aggregation_interval_count
            .map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let ratio = quantity(&policy.oom_bump_up_ratio).map(|ratio| ratio.milli() as f64 / 1000.0);
        Self {
            memory_aggregation_interval: interval.unwrap_or(self.memory_aggregation_interval),
            memory_aggregation_interval_count: count
                .unwrap_or(self.memory_aggregation_interval_count),
            oom_bump_up_ratio: ratio.unwrap_or(self.oom_bump_up_ratio),
            oom_min_bump_up_bytes: Resource::Memory
                .parse(&policy.oom_min_bump_up)
                .unwrap_or(self.oom_min_bump_up_bytes),
            ..self.clone()
        }
    }

    /// The upstream VPA's defaults, except that the per-pod minimums are too low to affect any
    /// estimate.
    #[cfg(test)]
    pub(super) fn for_tests() -> Self {
        let day = Duration::from_hours(24);
        let resource = ResourceSettings {
            target_percentile: 0.9,
            lower_bound_percentile: 0.5,
            upper_bound_percentile: 0.95,
            pod_minimum: 1,
            half_life: day,
            confidence_interval: day,
        };
        Self {
            recommender_interval: Duration::from_mins(1),
            cpu: resource.clone(),
            memory: resource,
            margin_fraction: 0.15,
            memory_aggregation_interval: day,
            memory_aggregation_interval_count: 8,
            oom_bump_up_ratio: 1.2,
            oom_min_bump_up_bytes: 100 << 20,
            updater_interval: Duration::from_mins(1),
            min_replicas: 2,
            eviction_tolerance: 0.5,
            pod_lifetime_threshold: Duration::from_hours(12),
            pod_update_threshold: 0.1,
            evict_after_oom_threshold: Duration::from_mins(10),
        }
    }
}

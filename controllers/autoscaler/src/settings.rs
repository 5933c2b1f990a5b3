//! Timings and thresholds. The defaults match the Kubernetes cluster autoscaler's.

use std::time::Duration;

/// Settings of the whole autoscaler.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// Time between two searches for unneeded nodes, and between two polls of the provider.
    pub scan_interval: Duration,
    /// How long a group's scale-down is suspended after its last scale-up.
    pub delay_after_add: Duration,
    /// How long a drain may take before the node is uncordoned again.
    pub drain_timeout: Duration,
    /// Backoff after a provider's first failure. It doubles with each consecutive failure.
    pub initial_backoff: Duration,
    /// The longest backoff.
    pub max_backoff: Duration,
    /// Defaults of each group.
    pub group: GroupSettings,
}

/// Settings that a provider may override for a group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GroupSettings {
    /// Requests divided by allocatable, from 0 to 1, below which a node may be removed.
    pub utilization_threshold: f64,
    /// Replaces `utilization_threshold` on nodes with GPUs, whose utilization is computed from GPU
    /// requests only.
    pub gpu_utilization_threshold: f64,
    /// Whether DaemonSet pods are left out of the utilization.
    pub ignore_daemon_sets_utilization: bool,
    /// How long a Ready node must be unneeded before it is removed.
    pub unneeded_time: Duration,
    /// Like `unneeded_time`, for a node that is not Ready.
    pub unready_time: Duration,
    /// How long a new machine may take to become a Ready node. Also the deadline of the provider's
    /// create and delete calls.
    pub provision_time: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            scan_interval: Duration::from_secs(10),
            delay_after_add: Duration::from_mins(10),
            drain_timeout: Duration::from_mins(10),
            initial_backoff: Duration::from_mins(5),
            max_backoff: Duration::from_mins(30),
            group: GroupSettings {
                utilization_threshold: 0.5,
                gpu_utilization_threshold: 0.5,
                ignore_daemon_sets_utilization: false,
                unneeded_time: Duration::from_mins(10),
                unready_time: Duration::from_mins(20),
                provision_time: Duration::from_mins(15),
            },
        }
    }
}

impl Settings {
    /// The defaults of a local cluster, whose nodes start within seconds and cost nothing.
    #[must_use]
    pub fn local() -> Self {
        let defaults = Self::default();
        let half_minute = Duration::from_secs(30);
        let group = GroupSettings {
            unneeded_time: half_minute,
            provision_time: Duration::from_mins(3),
            ..defaults.group
        };
        Self { delay_after_add: half_minute, initial_backoff: half_minute, group, ..defaults }
    }
}

//! The condition types on which controllers decide. Any client can add other types, so
//! [`super::Condition`] holds a string.

/// Of pods and nodes.
pub const READY: &str = "Ready";

// Pods.
pub const CONTAINERS_READY: &str = "ContainersReady";
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
pub const POD_SCHEDULED: &str = "PodScheduled";

// Deployments and ReplicaSets.
pub const AVAILABLE: &str = "Available";
pub const PROGRESSING: &str = "Progressing";
pub const REPLICA_FAILURE: &str = "ReplicaFailure";

// Jobs.
pub const COMPLETE: &str = "Complete";
pub const FAILED: &str = "Failed";
pub const FAILURE_TARGET: &str = "FailureTarget";
pub const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
pub const SUSPENDED: &str = "Suspended";

// PodDisruptionBudgets.
pub const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";

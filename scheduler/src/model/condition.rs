//! The status conditions of Pods, Nodes and PodGroups.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    pub r#type: ConditionType,
    pub status: ConditionStatus,
    pub reason: ConditionReason,
    pub message: String,
    pub last_transition_time: Option<String>,
}

impl Condition {
    pub fn is_true(&self) -> bool {
        self.status == ConditionStatus::True
    }

    pub fn is_false(&self) -> bool {
        self.status == ConditionStatus::False
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ConditionType {
    ContainersReady,
    DisruptionTarget,
    Initialized,
    PodGroupScheduled,
    PodReadyToStartContainers,
    PodResizePending,
    PodScheduled,
    Ready,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConditionStatus {
    True,
    False,
    #[default]
    #[serde(other)]
    Unknown,
}

/// The reasons that the scheduler writes or acts on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConditionReason {
    /// A gang's first pods are being bound.
    Binding,
    /// The node can never admit the pod's resize.
    Infeasible,
    PreemptionByScheduler,
    Scheduled,
    SchedulerError,
    Unschedulable,
    #[default]
    #[serde(other)]
    Other,
}

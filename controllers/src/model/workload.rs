//! The projection of workloads with interchangeable pods: ReplicaSets, ReplicationControllers and
//! Deployments.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::{
    Condition, Meta, Object, Selector, UpdateStrategy, is_zero, or_default, skip_malformed,
};

/// A ReplicaSet, ReplicationController or Deployment. The pod template is kept in full, because the
/// controller copies it into the objects that it creates.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Workload {
    pub metadata: Meta,
    pub spec: WorkloadSpec,
    #[serde(deserialize_with = "or_default")]
    pub status: WorkloadStatus,
}

/// The spec of a ReplicaSet or Deployment.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadSpec {
    pub replicas: i64,
    /// An absent selector matches no pods.
    pub selector: Option<Selector>,
    pub template: Value,
    /// Seconds until a ready pod counts as available.
    pub min_ready_seconds: i64,
    /// A Deployment's rollout strategy.
    #[serde(deserialize_with = "or_default")]
    pub strategy: UpdateStrategy,
    /// Number of old ReplicaSets to keep.
    pub revision_history_limit: Option<i64>,
    /// Seconds within which a rollout must make progress.
    pub progress_deadline_seconds: Option<i64>,
    pub paused: bool,
}

/// The status of a ReplicaSet, ReplicationController or Deployment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadStatus {
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub observed_generation: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub fully_labeled_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub updated_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub ready_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub available_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub unavailable_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub collision_count: i64,
    /// Reported even when zero.
    #[serde(deserialize_with = "or_default")]
    pub terminating_replicas: Option<i64>,
    #[serde(deserialize_with = "skip_malformed", skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

impl Workload {
    /// Whether the selector selects these labels.
    pub fn selects(&self, labels: &super::Labels) -> bool {
        self.spec.selector.as_ref().is_some_and(|selector| selector.matches(labels))
    }
}

/// A ReplicationController: a ReplicaSet whose selector is a plain map of labels.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicationController(pub Workload);

impl<'de> Deserialize<'de> for ReplicationController {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut value = Value::deserialize(deserializer)?;
        if let Some(labels) =
            value.pointer_mut("/spec/selector").filter(|labels| labels.is_object())
        {
            *labels = json!({ "matchLabels": labels.take() });
        }
        Workload::deserialize(value).map(Self).map_err(serde::de::Error::custom)
    }
}

impl Object for ReplicationController {
    fn metadata(&self) -> &Meta {
        &self.0.metadata
    }
}

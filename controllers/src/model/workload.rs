//! The projection of workloads with interchangeable pods: ReplicaSets, ReplicationControllers and
//! Deployments.

use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::{Condition, Meta, Object, Selector};

/// A ReplicaSet, ReplicationController or Deployment. The pod template is kept in full, because the
/// controller copies it into the objects that it creates.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Workload {
    pub metadata: Meta,
    pub spec: WorkloadSpec,
    pub status: Value,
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
    pub strategy: Value,
    /// Number of old ReplicaSets to keep.
    pub revision_history_limit: Option<i64>,
    /// Seconds within which a rollout must make progress.
    pub progress_deadline_seconds: Option<i64>,
    pub paused: bool,
}

impl Workload {
    /// An integer field of the status; 0 if absent.
    pub fn count(&self, name: &str) -> i64 {
        self.status[name].as_i64().unwrap_or(0)
    }

    pub fn conditions(&self) -> Vec<Condition> {
        conditions(&self.status)
    }

    /// Whether the selector selects these labels.
    pub fn selects(&self, labels: &super::Labels) -> bool {
        self.spec.selector.as_ref().is_some_and(|selector| selector.matches(labels))
    }
}

/// Decodes `status.conditions`, skipping malformed entries.
pub fn conditions(status: &Value) -> Vec<Condition> {
    let list = status["conditions"].as_array().into_iter().flatten();
    list.filter_map(|condition| Condition::deserialize(condition).ok()).collect()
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

impl Condition {
    /// Adds or updates the condition of a type. The transition time changes only if the status
    /// does.
    pub fn set(
        list: &mut Vec<Self>,
        kind: &str,
        status: &str,
        reason: &str,
        message: impl Into<String>,
        now: Timestamp,
    ) {
        let message = message.into();
        match list.iter_mut().find(|condition| condition.r#type == kind) {
            Some(old) => {
                if old.status != status {
                    old.last_transition_time = Some(super::second(now));
                }
                (old.status, old.reason, old.message) =
                    (status.to_owned(), reason.to_owned(), message);
            }
            None => list.push(Self {
                r#type: kind.to_owned(),
                status: status.to_owned(),
                reason: reason.to_owned(),
                message,
                last_transition_time: Some(super::second(now)),
                ..Self::default()
            }),
        }
    }

    /// Whether the condition of this type has status `True`.
    pub fn is_true(list: &[Self], kind: &str) -> bool {
        list.iter().any(|condition| condition.r#type == kind && condition.status == "True")
    }
}

//! The fields of a PodGroup that the scheduler uses.

use serde::Deserialize;
use serde_json::Value;

use super::{
    Meta,
    condition::{Condition, ConditionType},
    decode::{Object, decode, lenient},
};

/// End of the condition's message while a gang waits for other pods to finish.
pub const RESERVED_SUFFIX: &str = " Capacity is reserved as other pods finish.";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct PodGroup {
    pub metadata: Meta,
    /// The gang's `minCount`; 0 with the basic policy.
    pub min_count: usize,
    /// The `PodGroupScheduled` condition; empty if it is absent.
    pub scheduled_condition: Condition,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodGroupSpec {
    #[serde(deserialize_with = "lenient")]
    scheduling_policy: SchedulingPolicy,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SchedulingPolicy {
    #[serde(deserialize_with = "lenient")]
    gang: GangPolicy,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GangPolicy {
    #[serde(deserialize_with = "lenient")]
    min_count: usize,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodGroupStatus {
    #[serde(deserialize_with = "lenient")]
    conditions: Vec<Condition>,
}

impl From<Value> for PodGroup {
    fn from(value: Value) -> Self {
        let Object::<PodGroupSpec, PodGroupStatus> { metadata, spec, status } = decode(&value);
        let scheduled_condition = status
            .conditions
            .into_iter()
            .find(|condition| condition.r#type == ConditionType::PodGroupScheduled);
        Self {
            metadata,
            min_count: spec.scheduling_policy.gang.min_count,
            scheduled_condition: scheduled_condition.unwrap_or_default(),
        }
    }
}

//! The fields of a PodGroup that the scheduler uses.

use kontiki_api::kinds::gang::SCHEDULED;
use serde::Deserialize;
use serde_json::Value;

use super::{Meta, pod::Condition};

/// Reason of the condition while a gang's first pods are being bound.
pub const BINDING: &str = "Binding";
/// End of the condition's message while a gang waits for other pods to finish.
pub const RESERVED: &str = " Capacity is reserved as other pods finish.";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct PodGroup {
    pub metadata: Meta,
    /// The gang's `minCount`; 0 with the basic policy.
    pub minimum: usize,
    /// The `PodGroupScheduled` condition; empty if it is absent.
    pub scheduled: Condition,
}

impl From<Value> for PodGroup {
    fn from(value: Value) -> Self {
        let scheduled = value["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|one| one["type"] == SCHEDULED);
        Self {
            metadata: Meta::deserialize(&value["metadata"]).unwrap_or_default(),
            minimum: usize::deserialize(&value["spec"]["schedulingPolicy"]["gang"]["minCount"])
                .unwrap_or(0),
            scheduled: scheduled
                .and_then(|condition| Condition::deserialize(condition).ok())
                .unwrap_or_default(),
        }
    }
}

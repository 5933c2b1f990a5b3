//! Status conditions.

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{open_enum, truncate_to_seconds};

open_enum! {
    ConditionStatus { True, False, Unknown }
}

impl From<bool> for ConditionStatus {
    fn from(is_true: bool) -> Self {
        if is_true { Self::True } else { Self::False }
    }
}

/// A status condition, with the union of the fields that different kinds use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    pub r#type: String,
    pub status: ConditionStatus,
    /// When the status last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_transition_time: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_update_time: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_heartbeat_time: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_probe_time: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl Condition {
    /// Adds or updates the condition of a type. The transition time changes only if the status
    /// does.
    pub fn set(
        conditions: &mut Vec<Self>,
        type_: &str,
        status: ConditionStatus,
        reason: &str,
        message: impl Into<String>,
        now: Timestamp,
    ) {
        let message = message.into();
        match conditions.iter_mut().find(|condition| condition.r#type == type_) {
            Some(existing) => {
                if existing.status != status {
                    existing.last_transition_time = Some(truncate_to_seconds(now));
                }
                existing.status = status;
                reason.clone_into(&mut existing.reason);
                existing.message = message;
            }
            None => conditions.push(Self {
                r#type: type_.to_owned(),
                status,
                reason: reason.to_owned(),
                message,
                last_transition_time: Some(truncate_to_seconds(now)),
                ..Self::default()
            }),
        }
    }

    /// Whether the condition of this type has status `True`.
    #[must_use]
    pub fn is_true(conditions: &[Self], type_: &str) -> bool {
        conditions
            .iter()
            .any(|condition| condition.r#type == type_ && condition.status == ConditionStatus::True)
    }
}

/// Decodes `status.conditions`, skipping malformed entries.
#[must_use]
pub fn conditions(status: &Value) -> Vec<Condition> {
    decode_list(&status["conditions"])
}

/// Like [`conditions`], for `deserialize_with` on the list itself.
pub fn skip_malformed<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Condition>, D::Error> {
    Ok(decode_list(&Value::deserialize(deserializer)?))
}

fn decode_list(list: &Value) -> Vec<Condition> {
    let entries = list.as_array().into_iter().flatten();
    entries.filter_map(|entry| Condition::deserialize(entry).ok()).collect()
}

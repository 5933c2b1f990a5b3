//! Taints and tolerations.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration/>

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Prevents scheduling of pods that do not tolerate the taint.
pub const NO_SCHEDULE: &str = "NoSchedule";
/// Evicts pods that do not tolerate the taint.
pub const NO_EXECUTE: &str = "NoExecute";

/// A node or device taint. It repels pods or ResourceClaims that do not tolerate it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Taint {
    pub key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub value: String,
    /// Such as `NoSchedule`.
    pub effect: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_added: Option<Timestamp>,
}

impl Taint {
    /// A taint without a value.
    #[must_use]
    pub fn new(key: &str, effect: &str) -> Self {
        Self { key: key.to_owned(), effect: effect.to_owned(), ..Self::default() }
    }

    /// Whether both taints have the same key and effect.
    #[must_use]
    pub fn has_same_key_and_effect(&self, other: &Self) -> bool {
        self.key == other.key && self.effect == other.effect
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Toleration {
    /// Empty matches all keys.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// `Equal` or `Exists`. Empty means `Equal`.
    pub operator: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub value: String,
    /// Empty matches all effects.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub effect: String,
    /// `None` tolerates the taint forever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub toleration_seconds: Option<i64>,
}

impl Toleration {
    /// Creates a toleration for any value of `key`.
    #[must_use]
    pub fn exists(key: &str, effect: &str) -> Self {
        Self {
            key: key.to_owned(),
            operator: "Exists".to_owned(),
            effect: effect.to_owned(),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || self.effect == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && match self.operator.as_str() {
                "Exists" => true,
                "" | "Equal" => self.value == taint.value,
                _ => false,
            }
    }
}

/// Returns the first untolerated taint that has one of `effects`.
#[must_use]
pub fn untolerated<'a>(
    taints: &'a [Taint],
    tolerations: &[Toleration],
    effects: &[&str],
) -> Option<&'a Taint> {
    let has_effect = |taint: &&Taint| effects.contains(&taint.effect.as_str());
    taints
        .iter()
        .filter(has_effect)
        .find(|taint| !tolerations.iter().any(|toleration| toleration.tolerates(taint)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toleration_matches_by_key_value_and_effect() {
        let taint = Taint { value: "v".into(), ..Taint::new("k", NO_SCHEDULE) };
        let toleration = |key: &str, operator: &str, value: &str, effect: &str| Toleration {
            key: key.into(),
            operator: operator.into(),
            value: value.into(),
            effect: effect.into(),
            toleration_seconds: None,
        };
        for (toleration, tolerates) in [
            (toleration("k", "", "v", ""), true),
            (toleration("k", "Equal", "v", NO_SCHEDULE), true),
            (toleration("k", "Equal", "w", ""), false),
            (toleration("k", "Exists", "", ""), true),
            (toleration("k", "Exists", "", NO_EXECUTE), false),
            (toleration("l", "Exists", "", ""), false),
            (toleration("", "Exists", "", ""), true),
            (toleration("k", "Gt", "v", ""), false),
        ] {
            assert_eq!(toleration.tolerates(&taint), tolerates, "{toleration:?}");
        }
        assert!(untolerated(&[taint], &[], &[NO_EXECUTE]).is_none());
    }
}

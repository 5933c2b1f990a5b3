//! The update strategies of Deployments, DaemonSets and StatefulSets, and `IntOrString` limits.

use serde::Deserialize;

use super::or_default;

/// A Deployment's `strategy`, or a DaemonSet's or StatefulSet's `updateStrategy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpdateStrategy {
    #[serde(deserialize_with = "or_default")]
    pub r#type: StrategyType,
    /// Boxed, because no ReplicaSet has one.
    pub rolling_update: Option<Box<RollingUpdate>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum StrategyType {
    RollingUpdate,
    /// Only for Deployments.
    Recreate,
    /// Only for DaemonSets and StatefulSets.
    OnDelete,
    /// Absent or unrecognized.
    #[default]
    #[serde(other)]
    Unset,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RollingUpdate {
    #[serde(deserialize_with = "or_default")]
    max_surge: Option<IntOrString>,
    #[serde(deserialize_with = "or_default")]
    max_unavailable: Option<IntOrString>,
    #[serde(deserialize_with = "or_default")]
    partition: i64,
}

impl UpdateStrategy {
    /// `maxSurge` as a number of pods out of `total`, rounded up; `None` if unset or invalid.
    #[must_use]
    pub fn max_surge(&self, total: i64) -> Option<i64> {
        self.rolling_update.as_ref()?.max_surge.as_ref()?.scaled_value(total, Rounding::Up)
    }

    /// `maxUnavailable` as a number of pods out of `total`; `None` if unset or invalid.
    #[must_use]
    pub fn max_unavailable(&self, total: i64, rounding: Rounding) -> Option<i64> {
        self.rolling_update.as_ref()?.max_unavailable.as_ref()?.scaled_value(total, rounding)
    }

    /// How many of a StatefulSet's lowest ordinals are not updated.
    #[must_use]
    pub fn partition(&self) -> i64 {
        self.rolling_update.as_ref().map_or(0, |rolling| rolling.partition)
    }
}

/// A number, or a string such as a percentage or a port name.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum IntOrString {
    Int(i64),
    String(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    Up,
    Down,
}

impl IntOrString {
    /// The number itself, or the percentage of `total`; `None` for any other string.
    #[must_use]
    pub fn scaled_value(&self, total: i64, rounding: Rounding) -> Option<i64> {
        let percent: i64 = match self {
            Self::Int(number) => return Some(*number),
            Self::String(text) => text.strip_suffix('%')?.parse().ok()?,
        };
        Some(match rounding {
            Rounding::Up => (percent * total + 99) / 100,
            Rounding::Down => percent * total / 100,
        })
    }
}

//! The fields of a Node that the scheduler uses.

use std::collections::BTreeMap;

use kontiki_api::{kinds::pod::resources::ResourceQuantities, quantity::Quantity, taint::Taint};
use serde::{Deserialize, Deserializer};

use super::{
    Meta,
    condition::{Condition, ConditionType},
    requests::Requests,
};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: Meta,
    pub spec: NodeSpec,
    pub status: NodeStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    /// Whether the node is cordoned.
    pub unschedulable: bool,
    #[serde(deserialize_with = "super::list")]
    pub taints: Vec<Taint>,
    /// The cloud provider's ID of the machine; may be empty.
    #[serde(rename = "providerID")]
    pub provider_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub allocatable: Allocatable,
    #[serde(deserialize_with = "super::list")]
    pub images: Vec<Image>,
    /// Optional features that the node supports.
    #[serde(deserialize_with = "super::list")]
    pub declared_features: Vec<String>,
    /// Whether the `Ready` condition is true.
    #[serde(rename = "conditions", deserialize_with = "is_ready")]
    pub is_ready: bool,
}

fn is_ready<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let conditions: Vec<Condition> = super::list(deserializer)?;
    Ok(conditions
        .iter()
        .any(|condition| condition.r#type == ConditionType::Ready && condition.is_true()))
}

/// The node's resources that are available to pods.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Allocatable {
    pub amounts: Requests,
    /// Maximum number of pods.
    pub pods: i64,
}

impl<'de> Deserialize<'de> for Allocatable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let quantities =
            Option::<BTreeMap<String, String>>::deserialize(deserializer)?.unwrap_or_default();
        let parsed = quantities
            .into_iter()
            .filter_map(|(name, text)| Some((name, text.parse::<Quantity>().ok()?)));
        let amounts: ResourceQuantities = parsed.collect();
        let pods = amounts.get("pods").map_or(0, |pods| pods.value());
        Ok(Self { amounts: Requests::from(&amounts), pods })
    }
}

/// A container image present on a node.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Image {
    #[serde(deserialize_with = "super::list")]
    pub names: Vec<String>,
    pub size_bytes: i64,
}

//! The fields of Namespaces, workloads and PodDisruptionBudgets that the scheduler uses.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_api::selector::LabelSelector;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::{
    Meta,
    decode::{Object, decode, label_selector, lenient},
    pod::Pod,
};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Namespace {
    pub metadata: Meta,
}

/// An object with a pod selector: a Service, ReplicaSet, ReplicationController or StatefulSet.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct Workload {
    pub metadata: Meta,
    /// `None` selects no pods.
    pub selector: Option<LabelSelector>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SelectorSpec {
    #[serde(deserialize_with = "label_selector")]
    selector: Option<LabelSelector>,
}

impl SelectorSpec {
    fn into_non_empty(self) -> Option<LabelSelector> {
        self.selector.filter(|selector| !selector.is_empty())
    }
}

impl From<Value> for Workload {
    fn from(value: Value) -> Self {
        let Object::<SelectorSpec> { metadata, spec, .. } = decode(&value);
        Self { metadata, selector: spec.into_non_empty() }
    }
}

/// A PodDisruptionBudget.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct DisruptionBudget {
    pub metadata: Meta,
    /// `None` selects no pods.
    pub selector: Option<LabelSelector>,
    pub disruptions_allowed: i64,
    /// Pods that are already being evicted, by name.
    pub disrupted_pods: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BudgetStatus {
    #[serde(deserialize_with = "lenient")]
    disruptions_allowed: i64,
    #[serde(deserialize_with = "lenient")]
    disrupted_pods: BTreeMap<String, IgnoredAny>,
}

impl From<Value> for DisruptionBudget {
    fn from(value: Value) -> Self {
        let Object::<SelectorSpec, BudgetStatus> { metadata, spec, status } = decode(&value);
        Self {
            metadata,
            selector: spec.into_non_empty(),
            disruptions_allowed: status.disruptions_allowed,
            disrupted_pods: status.disrupted_pods.into_keys().collect(),
        }
    }
}

impl DisruptionBudget {
    /// Whether evicting `pod` counts against the budget.
    pub fn protects(&self, pod: &Pod) -> bool {
        self.metadata.namespace == pod.metadata.namespace
            && self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.metadata.labels))
            && !self.disrupted_pods.contains(&pod.metadata.name)
    }
}

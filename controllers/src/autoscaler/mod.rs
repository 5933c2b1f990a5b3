//! The HorizontalPodAutoscaler controller: scales a workload to match the usage of its pods.
//!
//! Reads the autoscaler, its target's scale and pod usage from `metrics.k8s.io`; writes the scale and the autoscaler's status.
//! [`usage`] computes replicas from usage, [`custom`] from other metrics, [`behavior`] limits the rate of change, and [`sync`]
//! makes the API calls.
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/>

pub mod behavior;
mod custom;
mod report;
mod resource;
mod sync;
pub mod usage;

use std::sync::Arc;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::behavior::Behavior;
use crate::{
    context::context,
    model::{Meta, objects},
};

context!(Context reads autoscalers, pods);

/// A HorizontalPodAutoscaler.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HorizontalPodAutoscaler {
    /// What all objects have.
    pub metadata: Meta,
    /// What was asked for.
    pub spec: AutoscalerSpec,
    /// What is.
    pub status: Value,
}

/// What was asked for of an autoscaler.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AutoscalerSpec {
    /// What is scaled.
    pub scale_target_ref: TargetReference,
    /// Fewest replicas; one where absent.
    pub min_replicas: Option<i64>,
    /// Most replicas.
    pub max_replicas: i64,
    /// What is looked at.
    pub metrics: Vec<Metric>,
    /// How fast.
    pub behavior: Option<Behavior>,
}

/// An object of the autoscaler's namespace: what is scaled, or what has a metric.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TargetReference {
    /// API version.
    pub api_version: String,
    /// Kind.
    pub kind: String,
    /// Name.
    pub name: String,
}

/// What is looked at.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metric {
    /// Which of the others is given.
    pub r#type: String,
    /// A resource of whole pods.
    pub resource: Option<ResourceMetric>,
    /// A resource of one container of each pod.
    pub container_resource: Option<ResourceMetric>,
    /// A metric of each pod.
    pub pods: Option<CustomMetric>,
    /// A metric of another object.
    pub object: Option<CustomMetric>,
    /// A metric of something outside of the cluster.
    pub external: Option<CustomMetric>,
}

/// A metric that an adapter serves and what is aimed at.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CustomMetric {
    /// Which one.
    pub metric: MetricIdentifier,
    /// The object that has it, where it is another.
    pub described_object: TargetReference,
    /// What is aimed at.
    pub target: MetricTarget,
}

/// A metric's name, and labels of its series.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricIdentifier {
    /// Its name.
    pub name: String,
    /// Selects its series; all where absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<Value>,
}

/// A resource and what is aimed at.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceMetric {
    /// Its name.
    pub name: String,
    /// The container.
    pub container: String,
    /// What is aimed at.
    pub target: MetricTarget,
}

/// What is aimed at.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MetricTarget {
    /// Hundredths of what the pods ask for.
    pub average_utilization: Option<i64>,
    /// A quantity for each pod.
    pub average_value: Option<String>,
    /// A quantity for all of them.
    pub value: Option<String>,
}

objects!(HorizontalPodAutoscaler);

/// Begins to scale.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    sync::start(context, cancel)
}

//! The HorizontalPodAutoscaler controller: scales a workload to match the usage of its pods.
//!
//! Reads the autoscaler, its target's scale and pod usage from `metrics.k8s.io`; writes the scale
//! and the autoscaler's status. [`calculator`] computes replicas from usage, [`custom`] from other
//! metrics, [`behavior`] limits the rate of change, and [`sync`] makes the API calls.
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/>

pub mod behavior;
pub mod calculator;
mod custom;
mod report;
mod resource;
mod sync;

use std::sync::Arc;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::behavior::Behavior;
use crate::{
    context::context,
    model::{Meta, objects, open_enum},
};

context!(Context reads autoscalers, pods);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HorizontalPodAutoscaler {
    pub metadata: Meta,
    pub spec: AutoscalerSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AutoscalerSpec {
    pub scale_target_ref: TargetReference,
    /// Defaults to 1.
    pub min_replicas: Option<i64>,
    pub max_replicas: i64,
    /// The metric that proposes the most replicas wins.
    pub metrics: Vec<Metric>,
    /// Rate limits and stabilization windows.
    pub behavior: Option<Behavior>,
}

/// Reference to an object in the HPA's namespace: the scale target, or the subject of an `Object`
/// metric.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TargetReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
}

open_enum! {
    MetricSourceType { Resource, ContainerResource, Pods, Object, External }
}

/// An entry of `spec.metrics`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metric {
    /// Selects one of the following fields.
    pub r#type: MetricSourceType,
    /// Resource usage summed over all containers of each pod.
    pub resource: Option<ResourceMetric>,
    /// Resource usage of one named container in each pod.
    pub container_resource: Option<ResourceMetric>,
    /// A metric of each pod.
    pub pods: Option<CustomMetric>,
    /// A metric of another object.
    pub object: Option<CustomMetric>,
    /// A metric from a source outside the cluster.
    pub external: Option<CustomMetric>,
}

/// A metric served by an adapter, and its target.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CustomMetric {
    pub metric: MetricIdentifier,
    /// Set only for `Object` metrics.
    pub described_object: TargetReference,
    pub target: MetricTarget,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricIdentifier {
    pub name: String,
    /// Label selector for the metric's series; `None` selects all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<Value>,
}

/// A `Resource` or `ContainerResource` metric source.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceMetric {
    /// Resource name, such as `cpu`.
    pub name: String,
    /// Set only for `ContainerResource` metrics.
    pub container: String,
    pub target: MetricTarget,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MetricTarget {
    /// Percentage of the pods' resource requests.
    pub average_utilization: Option<i64>,
    /// Target quantity per pod.
    pub average_value: Option<String>,
    /// Target quantity for the whole workload.
    pub value: Option<String>,
}

objects!(HorizontalPodAutoscaler);

/// Starts the HPA controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    sync::start(context, cancel)
}

//! Replica proposals from the CPU and memory usage that `metrics.k8s.io` reports.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::quantity::Quantity;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Metric, MetricSourceType, ResourceMetric,
    calculator::{self, Calculation, Resource, Sample, Target},
    sync::{MetricFailure, MetricInputs, Proposal},
};

#[derive(Deserialize)]
struct MetricsList {
    items: Vec<PodMetrics>,
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: crate::model::Meta,
    timestamp: Timestamp,
    window: String,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: BTreeMap<String, String>,
}

/// The source of a `Resource` or `ContainerResource` metric.
fn resource_source(metric: &Metric) -> Option<&ResourceMetric> {
    match metric.r#type {
        MetricSourceType::Resource => metric.resource.as_ref(),
        MetricSourceType::ContainerResource => metric.container_resource.as_ref(),
        _ => None,
    }
}

fn metric_status(metric: &Metric, source: &ResourceMetric, calculation: Calculation) -> Value {
    let value = Quantity::from_milli(calculation.average);
    let value = if source.name == "memory" { value.to_binary() } else { value.to_string() };
    let current = json!({ "averageUtilization": calculation.utilization, "averageValue": value });
    match metric.r#type {
        MetricSourceType::Resource => {
            json!({ "type": "Resource", "resource": { "name": source.name, "current": current } })
        }
        _ => {
            json!({
                "type": "ContainerResource",
                "containerResource": {
                    "name": source.name,
                    "container": source.container,
                    "current": current,
                },
            })
        }
    }
}

/// Computes the replica proposal for a resource metric.
pub async fn propose(
    inputs: &MetricInputs<'_>,
    metric: &Metric,
) -> Result<Proposal, MetricFailure> {
    let Some(source) = resource_source(metric) else {
        return Err(MetricFailure {
            reason: "InvalidMetricSourceType",
            message: format!("unknown metric source type {:?}", metric.r#type.as_str()),
        });
    };
    let reason = if metric.r#type == MetricSourceType::Resource {
        "FailedGetResourceMetric"
    } else {
        "FailedGetContainerResourceMetric"
    };
    let measure = if source.target.average_value.is_some() { "usage" } else { "utilization" };
    let fail = |error: anyhow::Error| MetricFailure {
        reason,
        message: format!("failed to get {} {measure}: {error:#}", source.name),
    };
    let container =
        (metric.r#type == MetricSourceType::ContainerResource).then_some(source.container.as_str());
    let (target, description) = match (
        source.target.average_utilization,
        &source.target.average_value,
    ) {
        (_, Some(value)) => {
            let value: Quantity =
                value.parse().map_err(|_| fail(anyhow!("the target is not a valid quantity")))?;
            (Target::Average(value.milli()), "resource")
        }
        (Some(utilization), None) if container.is_some() => (
            Target::Utilization(utilization),
            "container resource utilization (percentage of request)",
        ),
        (Some(utilization), None) => {
            (Target::Utilization(utilization), "resource utilization (percentage of request)")
        }
        (None, None) => {
            let message = "invalid resource metric source: neither an average utilization target \
                         nor an average value (usage) target was set";
            return Err(MetricFailure { reason, message: message.to_owned() });
        }
    };
    let samples = fetch_samples(inputs, &source.name, container).await.map_err(fail)?;
    let resource = Resource { name: &source.name, container };
    let calculation = calculator::calculate_replicas(
        inputs.spec_replicas,
        inputs.pods,
        &samples,
        resource,
        target,
        inputs.tolerances,
        inputs.now,
    )
    .map_err(|error| fail(error.into()))?;
    Ok(Proposal {
        replicas: calculation.replicas,
        name: format!("{} {description}", source.name),
        status: metric_status(metric, source, calculation),
    })
}

/// Fetches usage samples from `metrics.k8s.io`, keyed by pod name.
async fn fetch_samples(
    inputs: &MetricInputs<'_>,
    resource: &str,
    container: Option<&str>,
) -> anyhow::Result<BTreeMap<String, Sample>> {
    let params = kontiki_client::ListParams {
        label_selector: inputs.selector.to_owned(),
        ..Default::default()
    };
    let namespace = &inputs.autoscaler.metadata.namespace;
    let path =
        format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?{}", params.query());
    let error_context = || {
        format!(
            "unable to get metrics for resource {resource}: unable to fetch metrics from resource \
             metrics API"
        )
    };
    let body = inputs
        .client
        .request(Method::GET, path, "", Bytes::new())
        .await
        .with_context(error_context)?;
    let list: MetricsList = serde_json::from_slice(&body).with_context(error_context)?;
    if list.items.is_empty() {
        bail!(
            "unable to get metrics for resource {resource}: no metrics returned from resource \
             metrics API"
        );
    }
    let sample = |pod: PodMetrics| {
        let containers = pod
            .containers
            .iter()
            .filter(|metrics| container.is_none_or(|name| metrics.name == name));
        // Skip the pod if any selected container has no sample.
        let used: Option<Vec<i64>> = containers
            .map(|metrics| Some(metrics.usage.get(resource)?.parse::<Quantity>().ok()?.milli()))
            .collect();
        let used = used.filter(|used| !used.is_empty())?;
        let window = pod.window.parse::<SignedDuration>().unwrap_or(SignedDuration::from_secs(30));
        Some((
            pod.metadata.name,
            Sample { milli: used.into_iter().sum(), at: pod.timestamp, window },
        ))
    };
    Ok(list.items.into_iter().filter_map(sample).collect())
}

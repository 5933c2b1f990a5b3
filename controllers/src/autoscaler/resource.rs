//! Replica proposals from the CPU and memory usage that `metrics.k8s.io` reports.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::quantity::Quantity;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Metric, ResourceMetric,
    sync::{Failure, Observed, Proposal},
    usage::{self, Calculation, Resource, Sample, Target},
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
fn resource(metric: &Metric) -> Option<&ResourceMetric> {
    match metric.r#type.as_str() {
        "Resource" => metric.resource.as_ref(),
        "ContainerResource" => metric.container_resource.as_ref(),
        _ => None,
    }
}

fn metric_status(metric: &Metric, own: &ResourceMetric, answer: Calculation) -> Value {
    let value = Quantity::from_milli(answer.average);
    let value = if own.name == "memory" { value.to_binary() } else { value.to_string() };
    let current = json!({ "averageUtilization": answer.utilization, "averageValue": value });
    match metric.r#type.as_str() {
        "Resource" => {
            json!({ "type": "Resource", "resource": { "name": own.name, "current": current } })
        }
        _ => {
            json!({
                "type": "ContainerResource",
                "containerResource": {
                    "name": own.name,
                    "container": own.container,
                    "current": current,
                },
            })
        }
    }
}

/// Computes the replica proposal for a resource metric.
pub async fn propose(seen: &Observed<'_>, metric: &Metric) -> Result<Proposal, Failure> {
    let Some(own) = resource(metric) else {
        return Err((
            "InvalidMetricSourceType",
            format!("unknown metric source type {:?}", metric.r#type),
        ));
    };
    let reason = if metric.r#type == "Resource" {
        "FailedGetResourceMetric"
    } else {
        "FailedGetContainerResourceMetric"
    };
    let sought = if own.target.average_value.is_some() { "usage" } else { "utilization" };
    let fail = |error: String| (reason, format!("failed to get {} {sought}: {error}", own.name));
    let container = (metric.r#type == "ContainerResource").then_some(own.container.as_str());
    let (target, kind) = match (own.target.average_utilization, &own.target.average_value) {
        (_, Some(value)) => {
            let value: Quantity =
                value.parse().map_err(|_| fail("the target is not a valid quantity".to_owned()))?;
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
            let words = "invalid resource metric source: neither an average utilization target \
                         nor an average value (usage) target was set";
            return Err((reason, words.to_owned()));
        }
    };
    let samples = samples(seen, &own.name, container).await.map_err(fail)?;
    let resource = Resource { name: &own.name, container };
    let answer = usage::replicas(
        seen.spec_replicas,
        seen.pods,
        &samples,
        resource,
        target,
        seen.tolerances,
        seen.now,
    )
    .map_err(fail)?;
    Ok(Proposal {
        replicas: answer.replicas,
        name: format!("{} {kind}", own.name),
        status: metric_status(metric, own, answer),
    })
}

/// Fetches usage samples from `metrics.k8s.io`, keyed by pod name.
async fn samples(
    seen: &Observed<'_>,
    resource: &str,
    container: Option<&str>,
) -> Result<BTreeMap<String, Sample>, String> {
    let params = kontiki_client::ListParams {
        label_selector: seen.selector.to_owned(),
        ..Default::default()
    };
    let namespace = &seen.autoscaler.metadata.namespace;
    let path =
        format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?{}", params.query());
    let failed = |error: String| {
        format!(
            "unable to get metrics for resource {resource}: unable to fetch metrics from resource \
             metrics API: {error}"
        )
    };
    let body = seen
        .client
        .request(Method::GET, path, "", Bytes::new())
        .await
        .map_err(|error| failed(error.to_string()))?;
    let list: MetricsList =
        serde_json::from_slice(&body).map_err(|error| failed(error.to_string()))?;
    if list.items.is_empty() {
        return Err(format!(
            "unable to get metrics for resource {resource}: no metrics returned from resource \
             metrics API"
        ));
    }
    let sample = |pod: PodMetrics| {
        let own = pod.containers.iter().filter(|one| container.is_none_or(|name| one.name == name));
        // Skip the pod if any selected container has no sample.
        let used: Option<Vec<i64>> = own
            .map(|one| Some(one.usage.get(resource)?.parse::<Quantity>().ok()?.milli()))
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

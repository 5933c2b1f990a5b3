//! Replica proposals from custom and external metrics: the `Pods`, `Object` and `External` metric
//! types.
//!
//! The values come from `custom.metrics.k8s.io` and `external.metrics.k8s.io`, which metrics
//! adapters register and serve.
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#support-for-metrics-apis>

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::{quantity::Quantity, selector::LabelSelector};
use kontiki_client::client::path_segment;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    CustomMetric, Metric, MetricIdentifier, TargetReference,
    calculator::{self, CalculationError, Resource, Sample, Target, ceil, to_f64},
    sync::{MetricFailure, MetricInputs, Proposal},
};
use crate::{discovery, model::PodPhase};

/// API path for metrics of Kubernetes objects.
const CUSTOM_METRICS_PATH: &str = "/apis/custom.metrics.k8s.io";
/// API path for metrics that belong to no Kubernetes object.
const EXTERNAL_METRICS_PATH: &str = "/apis/external.metrics.k8s.io/v1beta1";
/// Sample window if the adapter reports none.
const DEFAULT_WINDOW: SignedDuration = SignedDuration::from_secs(60);

#[derive(Deserialize)]
struct MetricValueList {
    items: Vec<MetricValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    #[serde(default)]
    described_object: TargetReference,
    timestamp: Timestamp,
    #[serde(default, alias = "window")]
    window_seconds: Option<i64>,
    value: String,
}

impl MetricValue {
    fn milli(&self) -> Result<i64> {
        self.value
            .parse::<Quantity>()
            .map(Quantity::milli)
            .ok()
            .with_context(|| format!("{:?} is not a valid quantity", self.value))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ApiGroup {
    preferred_version: GroupVersion,
}

#[derive(Deserialize)]
struct GroupVersion {
    version: String,
}

/// Computes a metric's replica proposal. Returns `None` for resource metrics, which need no
/// adapter.
pub async fn propose(
    inputs: &MetricInputs<'_>,
    metric: &Metric,
) -> Option<Result<Proposal, MetricFailure>> {
    let namespace = &inputs.autoscaler.metadata.namespace;
    let fetch_error =
        |description: &str, error: anyhow::Error| format!("unable to get {description}: {error:#}");
    Some(match (&metric.pods, &metric.object, &metric.external) {
        (Some(source), _, _) => {
            let description = format!("metric {}", source.metric.name);
            propose_for_pods(inputs, source).await.map_err(|error| MetricFailure {
                reason: "FailedGetPodsMetric",
                message: fetch_error(&description, error),
            })
        }
        (_, Some(source), _) => {
            let description = format!("metric {}", source.metric.name);
            let object = &source.described_object;
            let location = format!("on {} {namespace}/{}", object.kind, object.name);
            propose_for_object(inputs, source).await.map_err(|error| MetricFailure {
                reason: "FailedGetObjectMetric",
                message: format!("{} {location}", fetch_error(&description, error)),
            })
        }
        (_, _, Some(source)) => {
            let description = format!(
                "external metric {namespace}/{}/{}",
                source.metric.name,
                format_selector(source.metric.selector.as_ref())
            );
            propose_for_external(inputs, source).await.map_err(|error| MetricFailure {
                reason: "FailedGetExternalMetric",
                message: fetch_error(&description, error),
            })
        }
        _ => return None,
    })
}

/// The error prefix for a custom or external metric that could not be fetched.
pub fn error_prefix(metric: &Metric) -> String {
    let has_average_target = |source: &CustomMetric| source.target.average_value.is_some();
    match (&metric.object, &metric.external) {
        (Some(source), _) if has_average_target(source) => {
            format!(
                "failed to get object metric value: failed to get {} object metric",
                source.metric.name
            )
        }
        (Some(_), _) => "failed to get object metric value".to_owned(),
        (_, Some(source)) => {
            let name = &source.metric.name;
            let description = if has_average_target(source) {
                format!("{name} external metric")
            } else {
                format!("external metric {name}")
            };
            format!("failed to get {name} external metric value: failed to get {description}")
        }
        _ => "failed to get pods metric value".to_owned(),
    }
}

/// Formats a metric selector as upstream's messages do.
fn format_selector(selector: Option<&Value>) -> String {
    selector.map_or_else(|| "nil".to_owned(), kontiki_api::selector::to_go_string)
}

/// `Pods` metric: per-pod values, averaged like resource usage.
async fn propose_for_pods(inputs: &MetricInputs<'_>, source: &CustomMetric) -> Result<Proposal> {
    let target_average = parse_target(source.target.average_value.as_ref())?
        .context("the target has no averageValue")?;
    let subpath = format!(
        "namespaces/{}/pods/*/{}",
        inputs.autoscaler.metadata.namespace,
        path_segment(&source.metric.name).map_err(anyhow::Error::msg)?
    );
    let query = [
        ("labelSelector", inputs.selector.to_owned()),
        ("metricLabelSelector", selector_query(&source.metric)),
    ];
    let mut samples = std::collections::BTreeMap::new();
    for value in fetch_custom_values(inputs, &subpath, &query).await? {
        let window = value.window_seconds.map_or(DEFAULT_WINDOW, SignedDuration::from_secs);
        let sample = Sample { milli: value.milli()?, at: value.timestamp, window };
        samples.insert(value.described_object.name, sample);
    }
    let unnamed_resource = Resource { name: "", container: None };
    let target = Target::Average(target_average);
    let calculation = calculator::calculate_replicas(
        inputs.spec_replicas,
        inputs.pods,
        &samples,
        unnamed_resource,
        target,
        inputs.tolerances,
        inputs.now,
    )?;
    let current = json!({ "averageValue": format_milli(calculation.average) });
    Ok(Proposal {
        replicas: calculation.replicas,
        name: format!("pods metric {}", source.metric.name),
        status: json!({ "type": "Pods", "pods": { "metric": source.metric, "current": current } }),
    })
}

/// `Object` metric: a single value from one object, such as an Ingress.
async fn propose_for_object(inputs: &MetricInputs<'_>, source: &CustomMetric) -> Result<Proposal> {
    let object = &source.described_object;
    let namespace = &inputs.autoscaler.metadata.namespace;
    let metric = path_segment(&source.metric.name).map_err(anyhow::Error::msg)?;
    let subpath = if object.kind == "Namespace" && !object.api_version.contains('/') {
        format!("namespaces/{namespace}/metrics/{metric}")
    } else {
        let key = discovery::resolve_kind(inputs.client, &object.api_version, &object.kind).await?;
        let resource = if key.group.is_empty() {
            key.plural.to_owned()
        } else {
            format!("{}.{}", key.plural, key.group)
        };
        format!(
            "namespaces/{namespace}/{resource}/{}/{metric}",
            path_segment(&object.name).map_err(anyhow::Error::msg)?
        )
    };
    let values = fetch_custom_values(
        inputs,
        &subpath,
        &[("metricLabelSelector", selector_query(&source.metric))],
    )
    .await?;
    let (replicas, current) = replicas_for_total(inputs, source, values[0].milli()?)?;
    let name = match source.target.average_value {
        Some(_) => format!(
            "external metric {}({})",
            source.metric.name,
            format_selector(source.metric.selector.as_ref())
        ),
        None => format!("{} metric {}", object.kind, source.metric.name),
    };
    Ok(Proposal {
        replicas,
        name,
        status: json!({
            "type": "Object",
            "object": { "metric": source.metric, "describedObject": object, "current": current },
        }),
    })
}

/// `External` metric: the sum of the series from a source outside the cluster, such as a queue.
async fn propose_for_external(
    inputs: &MetricInputs<'_>,
    source: &CustomMetric,
) -> Result<Proposal> {
    let path = format!(
        "{EXTERNAL_METRICS_PATH}/namespaces/{}/{}",
        inputs.autoscaler.metadata.namespace,
        path_segment(&source.metric.name).map_err(anyhow::Error::msg)?
    );
    let values = fetch_values(
        inputs,
        &path,
        &[("labelSelector", selector_query(&source.metric))],
        "external",
    )
    .await?;
    let total = values
        .iter()
        .try_fold(0_i64, |sum, value| anyhow::Ok(sum.saturating_add(value.milli()?)))?;
    let (replicas, current) = replicas_for_total(inputs, source, total)?;
    Ok(Proposal {
        replicas,
        name: format!(
            "external metric {}({})",
            source.metric.name,
            format_selector(source.metric.selector.as_ref())
        ),
        status: json!({
            "type": "External",
            "external": { "metric": source.metric, "current": current },
        }),
    })
}

/// Returns the replica count and the `current` status for a workload-wide value `total`, in
/// milli-units.
fn replicas_for_total(
    inputs: &MetricInputs<'_>,
    source: &CustomMetric,
    total: i64,
) -> Result<(i64, Value)> {
    if let Some(target) = parse_target(source.target.average_value.as_ref())? {
        let ratio = to_f64(total) / (to_f64(target) * to_f64(inputs.status_replicas));
        let replicas = if inputs.tolerances.contains_ratio(ratio) {
            inputs.status_replicas
        } else {
            ceil(to_f64(total) / to_f64(target))
        };
        let average = ceil(to_f64(total) / to_f64(inputs.status_replicas.max(1)));
        return Ok((replicas, json!({ "averageValue": format_milli(average) })));
    }
    let target = parse_target(source.target.value.as_ref())?
        .context("the target has neither value nor averageValue")?;
    let ratio = to_f64(total) / to_f64(target);
    let current = json!({ "value": format_milli(total) });
    if inputs.spec_replicas == 0 {
        return Ok((ceil(ratio), current));
    }
    if inputs.tolerances.contains_ratio(ratio) {
        return Ok((inputs.spec_replicas, current));
    }
    if inputs.pods.is_empty() {
        return Err(CalculationError::NoPods.into());
    }
    let ready = inputs
        .pods
        .iter()
        .filter(|pod| pod.status.phase == PodPhase::Running && pod.is_ready())
        .count();
    Ok((ceil(ratio * to_f64(calculator::count_to_i64(ready))), current))
}

/// Parses an optional target quantity into milli-units. It must be positive.
fn parse_target(text: Option<&String>) -> Result<Option<i64>> {
    let Some(text) = text else { return Ok(None) };
    let parsed = text.parse::<Quantity>().ok().map(Quantity::milli).filter(|milli| *milli > 0);
    parsed.map(Some).with_context(|| format!("invalid target value {text:?}"))
}

fn format_milli(milli: i64) -> String {
    Quantity::from_milli(milli).to_string()
}

fn selector_query(metric: &MetricIdentifier) -> String {
    metric
        .selector
        .as_ref()
        .map(|selector| LabelSelector::from_value(selector).to_string())
        .unwrap_or_default()
}

/// Fetches a custom metric with the adapter's preferred API version. Returns at least one value.
async fn fetch_custom_values(
    inputs: &MetricInputs<'_>,
    subpath: &str,
    query: &[(&str, String)],
) -> Result<Vec<MetricValue>> {
    let group: ApiGroup = get(inputs, CUSTOM_METRICS_PATH, "custom").await?;
    fetch_values(
        inputs,
        &format!("{CUSTOM_METRICS_PATH}/{}/{subpath}", group.preferred_version.version),
        query,
        "custom",
    )
    .await
}

async fn fetch_values(
    inputs: &MetricInputs<'_>,
    path: &str,
    query: &[(&str, String)],
    api: &str,
) -> Result<Vec<MetricValue>> {
    let parameters = query.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<_> = parameters
        .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)))
        .collect();
    let list: MetricValueList = get(inputs, &format!("{path}?{}", query.join("&")), api).await?;
    if list.items.is_empty() {
        bail!("no metrics returned from {api} metrics API");
    }
    Ok(list.items)
}

async fn get<T: DeserializeOwned>(inputs: &MetricInputs<'_>, path: &str, api: &str) -> Result<T> {
    let error_context = || format!("unable to fetch metrics from {api} metrics API");
    let body = inputs.client.request(Method::GET, path.to_owned(), "", Bytes::new()).await;
    serde_json::from_slice(&body.with_context(error_context)?).with_context(error_context)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// Runs the controller on a Deployment with two ready pods until the HPA's status has
    /// `replicas` and `current`.
    async fn assert_scales_to(
        metric: Value,
        documents: [(&'static str, Value); 2],
        replicas: i64,
        current: Value,
    ) {
        let metadata = |name: &str| {
            json!({
                "name": name,
                "namespace": "n",
                "uid": name,
                "labels": {"app": "web"},
            })
        };
        let pod = |name: &str| {
            let status =
                json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata(name), "status": status})
        };
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": metadata("web"),
            "spec": {"replicas": 2},
        });
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2",
            "kind": "HorizontalPodAutoscaler",
            "metadata": metadata("web"),
            "spec": {"scaleTargetRef": target, "maxReplicas": 9, "metrics": [metric]},
        });
        let scale =
            json!({"spec": {"replicas": 2}, "status": {"replicas": 2, "selector": "app=web"}});
        let scale = ("/apis/apps/v1/namespaces/n/deployments/web/scale", scale);
        let is_reported = |hpa: &Value| {
            let metric_status =
                hpa["status"]["currentMetrics"][0].as_object().and_then(|metric_status| {
                    metric_status
                        .iter()
                        .find(|(name, _)| *name != "type")
                        .map(|(_, source)| source["current"] == current)
                });
            hpa["status"]["desiredReplicas"] == replicas && metric_status == Some(true)
        };
        let objects = [autoscaler, deployment, pod("a"), pod("b")];
        let autoscalers = ("autoscaling/v2/horizontalpodautoscalers", "n/web");
        testing::run_until_object_matches(
            &[super::super::start],
            objects,
            documents.into_iter().chain([scale]),
            autoscalers,
            is_reported,
        )
        .await;
    }

    #[test]
    fn metric_selectors_are_formatted_like_upstream() {
        assert_eq!(format_selector(None), "nil");
        let selector = json!({
            "matchLabels": {"a": "b"},
            "matchExpressions": [{"key": "c", "operator": "In", "values": ["d", "e"]}],
        });
        let expected = "&LabelSelector{MatchLabels:map[string]string{a: b,},\
                      MatchExpressions:[]LabelSelectorRequirement{LabelSelectorRequirement{Key:c,\
                      Operator:In,Values:[d e],},},}";
        assert_eq!(format_selector(Some(&selector)), expected);
    }

    fn value(value: &str, name: &str) -> Value {
        json!({
            "describedObject": {"name": name},
            "timestamp": "2026-01-01T00:00:00Z",
            "value": value,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn scales_on_external_metrics() {
        let path = "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/jobs";
        let values = json!({"items": [value("30", ""), value("10500m", "")]});
        let metric = |target: Value| {
            json!({
                "type": "External",
                "external": {"metric": {"name": "jobs"}, "target": target},
            })
        };
        let average_target = metric(json!({"type": "AverageValue", "averageValue": "15"}));
        assert_scales_to(
            average_target,
            [(path, values.clone()), ("/", Value::Null)],
            3,
            json!({"averageValue": "20250m"}),
        )
        .await;
        let total_target = metric(json!({"type": "Value", "value": "27"}));
        assert_scales_to(
            total_target,
            [(path, values), ("/", Value::Null)],
            3,
            json!({"value": "40500m"}),
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn scales_on_pods_and_object_metrics() {
        let group =
            ("/apis/custom.metrics.k8s.io", json!({"preferredVersion": {"version": "v1beta2"}}));
        let path = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/n/pods/*/requests";
        let values = json!({"items": [value("15", "a"), value("25", "b")]});
        let target = json!({"type": "AverageValue", "averageValue": "10"});
        let metric =
            json!({"type": "Pods", "pods": {"metric": {"name": "requests"}, "target": target}});
        assert_scales_to(metric, [group.clone(), (path, values)], 4, json!({"averageValue": "20"}))
            .await;
        let path = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/n/ingresses.networking.k8s.io/main/requests";
        let object =
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "main"});
        let metric = json!({
            "metric": {"name": "requests"},
            "describedObject": object,
            "target": {"type": "Value", "value": "10"},
        });
        let metric = json!({"type": "Object", "object": metric});
        assert_scales_to(
            metric,
            [group, (path, json!({"items": [value("20", "main")]}))],
            4,
            json!({"value": "20"}),
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn metric_name_is_escaped_in_request_path() {
        let path = "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/queue%7Cjobs%3Fa%20b";
        let target = json!({"type": "Value", "value": "10"});
        let metric = json!({
            "type": "External",
            "external": {"metric": {"name": "queue|jobs?a b"}, "target": target},
        });
        assert_scales_to(
            metric,
            [(path, json!({"items": [value("20", "")]})), ("/", Value::Null)],
            4,
            json!({"value": "20"}),
        )
        .await;
    }
}

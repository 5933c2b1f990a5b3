//! Replica proposals from custom and external metrics: the `Pods`, `Object` and `External` metric
//! types.
//!
//! The values come from `custom.metrics.k8s.io` and `external.metrics.k8s.io`, which metrics
//! adapters register and serve.
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#support-for-metrics-apis>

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
    sync::{Failure, Observed, Proposal},
    usage::{self, Resource, Sample, Target, ceil, float},
};
use crate::{discovery, model::PodPhase};

/// API path for metrics of Kubernetes objects.
const CUSTOM: &str = "/apis/custom.metrics.k8s.io";
/// API path for metrics that belong to no Kubernetes object.
const EXTERNAL: &str = "/apis/external.metrics.k8s.io/v1beta1";
/// Sample window if the adapter reports none.
const WINDOW: SignedDuration = SignedDuration::from_secs(60);

#[derive(Deserialize)]
struct Values {
    items: Vec<Measurement>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Measurement {
    #[serde(default)]
    described_object: TargetReference,
    timestamp: Timestamp,
    #[serde(default, alias = "window")]
    window_seconds: Option<i64>,
    value: String,
}

impl Measurement {
    fn milli(&self) -> Result<i64, String> {
        self.value
            .parse::<Quantity>()
            .map(Quantity::milli)
            .map_err(|_| format!("{:?} is not a valid quantity", self.value))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Group {
    preferred_version: Version,
}

#[derive(Deserialize)]
struct Version {
    version: String,
}

/// Computes a metric's replica proposal. Returns `None` for resource metrics, which need no
/// adapter.
pub async fn propose(seen: &Observed<'_>, metric: &Metric) -> Option<Result<Proposal, Failure>> {
    let namespace = &seen.autoscaler.metadata.namespace;
    let unable = |what: &str, error: String| format!("unable to get {what}: {error}");
    Some(match (&metric.pods, &metric.object, &metric.external) {
        (Some(own), _, _) => {
            let what = format!("metric {}", own.metric.name);
            of_pods(seen, own).await.map_err(|error| ("FailedGetPodsMetric", unable(&what, error)))
        }
        (_, Some(own), _) => {
            let what = format!("metric {}", own.metric.name);
            let object = &own.described_object;
            let whose = format!("on {} {namespace}/{}", object.kind, object.name);
            of_object(seen, own).await.map_err(|error| {
                ("FailedGetObjectMetric", format!("{} {whose}", unable(&what, error)))
            })
        }
        (_, _, Some(own)) => {
            let what = format!(
                "external metric {namespace}/{}/{}",
                own.metric.name,
                format_selector(own.metric.selector.as_ref())
            );
            of_external(seen, own)
                .await
                .map_err(|error| ("FailedGetExternalMetric", unable(&what, error)))
        }
        _ => return None,
    })
}

/// The error prefix for a custom or external metric that could not be fetched.
pub fn missing(metric: &Metric) -> String {
    let is_shared = |own: &CustomMetric| own.target.average_value.is_some();
    match (&metric.object, &metric.external) {
        (Some(own), _) if is_shared(own) => {
            format!(
                "failed to get object metric value: failed to get {} object metric",
                own.metric.name
            )
        }
        (Some(_), _) => "failed to get object metric value".to_owned(),
        (_, Some(own)) => {
            let name = &own.metric.name;
            let what = if is_shared(own) {
                format!("{name} external metric")
            } else {
                format!("external metric {name}")
            };
            format!("failed to get {name} external metric value: failed to get {what}")
        }
        _ => "failed to get pods metric value".to_owned(),
    }
}

/// Formats a metric selector as upstream's messages do.
fn format_selector(selector: Option<&Value>) -> String {
    selector.map_or_else(|| "nil".to_owned(), kontiki_api::selector::quoted)
}

/// `Pods` metric: per-pod values, averaged like resource usage.
async fn of_pods(seen: &Observed<'_>, own: &CustomMetric) -> Result<Proposal, String> {
    let wanted =
        quantity(own.target.average_value.as_ref())?.ok_or("the target has no averageValue")?;
    let place = format!(
        "namespaces/{}/pods/*/{}",
        seen.autoscaler.metadata.namespace,
        path_segment(&own.metric.name)?
    );
    let query =
        [("labelSelector", seen.selector.to_owned()), ("metricLabelSelector", labels(&own.metric))];
    let mut samples = std::collections::BTreeMap::new();
    for one in custom(seen, &place, &query).await? {
        let window = one.window_seconds.map_or(WINDOW, SignedDuration::from_secs);
        let sample = Sample { milli: one.milli()?, at: one.timestamp, window };
        samples.insert(one.described_object.name, sample);
    }
    let any = Resource { name: "", container: None };
    let target = Target::Average(wanted);
    let answer = usage::replicas(
        seen.spec_replicas,
        seen.pods,
        &samples,
        any,
        target,
        seen.tolerances,
        seen.now,
    )?;
    let current = json!({ "averageValue": text(answer.average) });
    Ok(Proposal {
        replicas: answer.replicas,
        name: format!("pods metric {}", own.metric.name),
        status: json!({ "type": "Pods", "pods": { "metric": own.metric, "current": current } }),
    })
}

/// `Object` metric: a single value from one object, such as an Ingress.
async fn of_object(seen: &Observed<'_>, own: &CustomMetric) -> Result<Proposal, String> {
    let object = &own.described_object;
    let namespace = &seen.autoscaler.metadata.namespace;
    let metric = path_segment(&own.metric.name)?;
    let place = if object.kind == "Namespace" && !object.api_version.contains('/') {
        format!("namespaces/{namespace}/metrics/{metric}")
    } else {
        let found = discovery::resolve_kind(seen.client, &object.api_version, &object.kind).await;
        let key = found.map_err(|error| error.to_string())?;
        let resource = if key.group.is_empty() {
            key.plural.to_owned()
        } else {
            format!("{}.{}", key.plural, key.group)
        };
        format!("namespaces/{namespace}/{resource}/{}/{metric}", path_segment(&object.name)?)
    };
    let values = custom(seen, &place, &[("metricLabelSelector", labels(&own.metric))]).await?;
    let (replicas, current) = replicas_for_total(seen, own, values[0].milli()?)?;
    let name = match own.target.average_value {
        Some(_) => format!(
            "external metric {}({})",
            own.metric.name,
            format_selector(own.metric.selector.as_ref())
        ),
        None => format!("{} metric {}", object.kind, own.metric.name),
    };
    Ok(Proposal {
        replicas,
        name,
        status: json!({
            "type": "Object",
            "object": { "metric": own.metric, "describedObject": object, "current": current },
        }),
    })
}

/// `External` metric: the sum of the series from a source outside the cluster, such as a queue.
async fn of_external(seen: &Observed<'_>, own: &CustomMetric) -> Result<Proposal, String> {
    let path = format!(
        "{EXTERNAL}/namespaces/{}/{}",
        seen.autoscaler.metadata.namespace,
        path_segment(&own.metric.name)?
    );
    let values = values(seen, &path, &[("labelSelector", labels(&own.metric))], "external").await?;
    let total = values
        .iter()
        .try_fold(0_i64, |sum, one| Ok::<_, String>(sum.saturating_add(one.milli()?)))?;
    let (replicas, current) = replicas_for_total(seen, own, total)?;
    Ok(Proposal {
        replicas,
        name: format!(
            "external metric {}({})",
            own.metric.name,
            format_selector(own.metric.selector.as_ref())
        ),
        status: json!({
            "type": "External",
            "external": { "metric": own.metric, "current": current },
        }),
    })
}

/// Returns the replica count and the `current` status for a workload-wide value `total`, in
/// milli-units.
fn replicas_for_total(
    seen: &Observed<'_>,
    own: &CustomMetric,
    total: i64,
) -> Result<(i64, Value), String> {
    if let Some(wanted) = quantity(own.target.average_value.as_ref())? {
        let ratio = float(total) / (float(wanted) * float(seen.status_replicas));
        let replicas = if seen.tolerances.accept(ratio) {
            seen.status_replicas
        } else {
            ceil(float(total) / float(wanted))
        };
        let each = ceil(float(total) / float(seen.status_replicas.max(1)));
        return Ok((replicas, json!({ "averageValue": text(each) })));
    }
    let wanted = quantity(own.target.value.as_ref())?
        .ok_or("the target has neither value nor averageValue")?;
    let ratio = float(total) / float(wanted);
    let current = json!({ "value": text(total) });
    if seen.spec_replicas == 0 {
        return Ok((ceil(ratio), current));
    }
    if seen.tolerances.accept(ratio) {
        return Ok((seen.spec_replicas, current));
    }
    if seen.pods.is_empty() {
        return Err("no pods returned by selector while calculating replica count".to_owned());
    }
    let ready = seen
        .pods
        .iter()
        .filter(|pod| pod.status.phase == PodPhase::Running && pod.is_ready())
        .count();
    Ok((ceil(ratio * float(usage::length(ready))), current))
}

/// Parses an optional target quantity into milli-units. It must be positive.
fn quantity(text: Option<&String>) -> Result<Option<i64>, String> {
    let Some(text) = text else { return Ok(None) };
    let found = text.parse::<Quantity>().ok().map(Quantity::milli).filter(|milli| *milli > 0);
    found.map(Some).ok_or_else(|| format!("invalid target value {text:?}"))
}

fn text(milli: i64) -> String {
    Quantity::from_milli(milli).to_string()
}

fn labels(metric: &MetricIdentifier) -> String {
    metric
        .selector
        .as_ref()
        .map(|selector| LabelSelector::from_value(selector).to_string())
        .unwrap_or_default()
}

/// Fetches a custom metric with the adapter's preferred API version. Returns at least one value.
async fn custom(
    seen: &Observed<'_>,
    place: &str,
    query: &[(&str, String)],
) -> Result<Vec<Measurement>, String> {
    let group: Group = get(seen, CUSTOM, "custom").await?;
    values(seen, &format!("{CUSTOM}/{}/{place}", group.preferred_version.version), query, "custom")
        .await
}

async fn values(
    seen: &Observed<'_>,
    path: &str,
    query: &[(&str, String)],
    api: &str,
) -> Result<Vec<Measurement>, String> {
    let given = query.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<_> = given
        .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)))
        .collect();
    let found: Values = get(seen, &format!("{path}?{}", query.join("&")), api).await?;
    if found.items.is_empty() {
        Err(format!("no metrics returned from {api} metrics API"))
    } else {
        Ok(found.items)
    }
}

async fn get<T: DeserializeOwned>(seen: &Observed<'_>, path: &str, api: &str) -> Result<T, String> {
    let failed = |error: String| format!("unable to fetch metrics from {api} metrics API: {error}");
    let body = seen.client.request(Method::GET, path.to_owned(), "", Bytes::new()).await;
    serde_json::from_slice(&body.map_err(|error| failed(error.to_string()))?)
        .map_err(|error| failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// Runs the controller on a Deployment with two ready pods until the HPA's status has
    /// `replicas` and `current`.
    async fn follows(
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
        let is_reported = |one: &Value| {
            let shown = one["status"]["currentMetrics"][0].as_object().and_then(|shown| {
                shown
                    .iter()
                    .find(|(name, _)| *name != "type")
                    .map(|(_, own)| own["current"] == current)
            });
            one["status"]["desiredReplicas"] == replicas && shown == Some(true)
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
        let wanted = "&LabelSelector{MatchLabels:map[string]string{a: b,},\
                      MatchExpressions:[]LabelSelectorRequirement{LabelSelectorRequirement{Key:c,\
                      Operator:In,Values:[d e],},},}";
        assert_eq!(format_selector(Some(&selector)), wanted);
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
        let of_each = metric(json!({"type": "AverageValue", "averageValue": "15"}));
        follows(
            of_each,
            [(path, values.clone()), ("/", Value::Null)],
            3,
            json!({"averageValue": "20250m"}),
        )
        .await;
        let of_all = metric(json!({"type": "Value", "value": "27"}));
        follows(of_all, [(path, values), ("/", Value::Null)], 3, json!({"value": "40500m"})).await;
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
        follows(metric, [group.clone(), (path, values)], 4, json!({"averageValue": "20"})).await;
        let path = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/n/ingresses.networking.k8s.io/main/requests";
        let object =
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "main"});
        let metric = json!({
            "metric": {"name": "requests"},
            "describedObject": object,
            "target": {"type": "Value", "value": "10"},
        });
        let metric = json!({"type": "Object", "object": metric});
        follows(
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
        follows(
            metric,
            [(path, json!({"items": [value("20", "")]})), ("/", Value::Null)],
            4,
            json!({"value": "20"}),
        )
        .await;
    }
}

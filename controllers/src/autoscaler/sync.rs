//! The HorizontalPodAutoscaler sync loop: reads the target's scale and its metrics, and rescales
//! the target.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::{quantity::Quantity, resources::ResourceKey, selector::LabelSelector};
use kontiki_client::{Client, Error, Patch, events::EventType, reflector::ObjectKey};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    HorizontalPodAutoscaler, Metric,
    behavior::{Bounds, History, Rules},
    custom,
    report::{Outcome, Report},
    resource,
    usage::Tolerances,
};
use crate::{
    autoscaler::Context,
    discovery,
    metrics::autoscaler_reconciled,
    model::{Pod, conditions},
    run::{self, ReconcileResult},
    scale::{self, Scale},
};

/// Sync period of each HPA.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// Default relative deviation from the target below which no scaling happens.
const TOLERANCE: f64 = 0.1;

/// Per-HPA state that is kept between syncs.
type HpaStates = Arc<Mutex<HashMap<ObjectKey, HpaState>>>;

#[derive(Default)]
struct HpaState {
    past: History,
    /// The label selector of the scale target's pods.
    selector: Option<LabelSelector>,
}

/// A failure: the reason of a condition and its message.
pub(super) type Failure = (&'static str, String);

pub(super) fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("horizontalpodautoscaling");
    let add = Arc::clone(&queue);
    context.autoscalers.on_change(move |change| {
        let project = |one: &Arc<HorizontalPodAutoscaler>| one.spec.clone();
        // Ignore status updates, which this controller writes itself.
        if change.old.as_ref().map(project) != change.new.as_ref().map(project) {
            add.add(change.key.clone());
        }
    });
    let context = Arc::clone(context);
    let memory = HpaStates::default();
    Box::pin(async move {
        run::run(queue, "horizontalpodautoscaling", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&memory), key)
        })
        .await;
    })
}

/// Resolves `scaleTargetRef` to its API resource.
async fn target(
    context: &Context,
    autoscaler: &HorizontalPodAutoscaler,
) -> Result<ResourceKey, Error> {
    let reference = &autoscaler.spec.scale_target_ref;
    let group = reference.api_version.split_once('/').map_or("", |(group, _)| group);
    let is = |key: &ResourceKey| key.kind == reference.kind && key.group == group;
    if let Some(known) = discovery::built_in().into_iter().map(|served| served.key).find(is) {
        return Ok(known);
    }
    let missing = || {
        Error::Configuration(format!("no matches for kind {:?} in group {group:?}", reference.kind))
    };
    discovery::find(context.client(), group, is).await?.ok_or_else(missing)
}

async fn reconcile(context: Arc<Context>, memory: HpaStates, key: ObjectKey) -> ReconcileResult {
    let Some(autoscaler) = context.autoscalers.get(&key.namespace, &key.name) else {
        memory.lock().remove(&key);
        return Ok(None);
    };
    let (now, began) = (Timestamp::now(), Instant::now());
    let mut report = Report {
        conditions: conditions(&autoscaler.status),
        now,
        autoscaler: &autoscaler,
        context: &context,
    };
    let name = &autoscaler.spec.scale_target_ref.name;
    let scale = async {
        let resource = target(&context, &autoscaler).await?;
        Ok::<_, Error>((
            resource,
            scale::read(context.client(), resource, &key.namespace, name).await?,
        ))
    };
    let (resource, scale) = match scale.await {
        Ok(found) => found,
        Err(error) => {
            report.record_event(EventType::Warning, "FailedGetScale", error.to_string());
            let words =
                format!("the HPA controller was unable to get the target's current scale: {error}");
            report.set("AbleToScale", false, "FailedGetScale", words);
            report.write(None).await?;
            autoscaler_reconciled(0, true, began);
            return Ok(Some(SYNC_PERIOD));
        }
    };
    report.set(
        "AbleToScale",
        true,
        "SucceededGetScale",
        "the HPA controller was able to get the target's current scale".into(),
    );
    let current = scale.spec.replicas;
    let least = autoscaler.spec.min_replicas.unwrap_or(1);
    if current == 0 && least != 0 {
        let words = "scaling is disabled since the replica count of the target is zero".to_owned();
        report.set("ScalingActive", false, "ScalingDisabled", words);
        report
            .write(Some(Outcome { current, desired: Some(current), ..Outcome::default() }))
            .await?;
        return Ok(Some(SYNC_PERIOD));
    }
    // Work on a copy, so that a cancelled sync does not lose the history.
    let mut past =
        memory.lock().get(&key).map(|remembered| remembered.past.clone()).unwrap_or_default();
    let DesiredScale { replicas: wanted, why, metrics } =
        decide(&mut report, &memory, &scale, &mut past).await;
    let change = wanted.map_or(0, |wanted| wanted - current);
    let scaled = change != 0 && rescale(&mut report, resource, current + change, &why).await;
    if scaled {
        past.changed(change, now);
    }
    memory.lock().entry(key).or_default().past = past;
    autoscaler_reconciled(if scaled { change } else { 0 }, wanted.is_none(), began);
    let outcome =
        Outcome { current, desired: wanted.filter(|_| scaled || change == 0), metrics, scaled };
    report.write(Some(outcome)).await?;
    Ok(Some(SYNC_PERIOD))
}

#[derive(Default)]
struct DesiredScale {
    /// `None` if the metrics are unavailable.
    replicas: Option<i64>,
    /// Human-readable reason, for the rescale event.
    why: String,
    /// `status.currentMetrics`.
    metrics: Vec<Value>,
}

async fn decide(
    report: &mut Report<'_>,
    memory: &HpaStates,
    scale: &Scale,
    past: &mut History,
) -> DesiredScale {
    let current = scale.spec.replicas;
    let spec = &report.autoscaler.spec;
    let least = spec.min_replicas.unwrap_or(1);
    let most = spec.max_replicas;
    let bound = |replicas: i64, why: &str| DesiredScale {
        replicas: Some(replicas),
        why: why.to_owned(),
        metrics: Vec::new(),
    };
    if current > most {
        return bound(most, "Current number of replicas above Spec.MaxReplicas");
    }
    if current < least {
        return bound(least, "Current number of replicas below Spec.MinReplicas");
    }
    match measure(report, memory, scale).await {
        Ok(found) => {
            let words = format!(
                "the HPA was able to successfully calculate a replica count from {}",
                found.name
            );
            report.set("ScalingActive", true, "ValidMetricFound", words);
            let decision = past.decide(
                current,
                found.replicas,
                Bounds {
                    min_replicas: least,
                    max_replicas: most,
                    behavior: spec.behavior.as_ref(),
                },
                report.now,
            );
            report.apply_decision(&decision);
            let why = match found.replicas > current {
                true => format!("{} above target", found.name),
                false => "All metrics below target".to_owned(),
            };
            DesiredScale { replicas: Some(decision.replicas), why, metrics: found.status }
        }
        Err(unknown) => {
            let (reason, words) = unknown.condition;
            report.set("ScalingActive", false, reason, words);
            report.record_event(
                EventType::Warning,
                "FailedComputeMetricsReplicas",
                unknown.summary,
            );
            DesiredScale { metrics: unknown.status, ..DesiredScale::default() }
        }
    }
}

/// Patches the target's scale. Returns whether that succeeded.
async fn rescale(report: &mut Report<'_>, resource: ResourceKey, replicas: i64, why: &str) -> bool {
    let autoscaler = report.autoscaler;
    let patch = Patch::Merge(json!({ "spec": { "replicas": replicas } }));
    let namespace = &autoscaler.metadata.namespace;
    let name = &autoscaler.spec.scale_target_ref.name;
    match report.context.client().patch::<()>(resource, namespace, name, Some("scale"), patch).await
    {
        Ok(_) => {
            report.record_event(
                EventType::Normal,
                "SuccessfulRescale",
                format!("New size: {replicas}; reason: {why}"),
            );
            let words =
                format!("the HPA controller was able to update the target scale to {replicas}");
            report.set("AbleToScale", true, "SucceededRescale", words);
            true
        }
        Err(error) => {
            report.record_event(
                EventType::Warning,
                "FailedRescale",
                format!("New size: {replicas}; reason: {why}; error: {error}"),
            );
            let words =
                format!("the HPA controller was unable to update the target scale: {error}");
            report.set("AbleToScale", false, "FailedUpdateScale", words);
            false
        }
    }
}

/// The highest proposal, and the status of every metric.
struct Measured {
    replicas: i64,
    name: String,
    status: Vec<Value>,
}

/// The replica count that one metric proposes.
pub(super) struct Proposal {
    pub replicas: i64,
    /// Description of the metric, for events and conditions.
    pub name: String,
    /// The metric's entry in `status.currentMetrics`.
    pub status: Value,
}

/// The inputs of a replica proposal.
pub(super) struct Observed<'a> {
    pub client: &'a Client,
    pub autoscaler: &'a HorizontalPodAutoscaler,
    /// Selects the target's pods.
    pub selector: &'a str,
    /// The pods that match `selector`.
    pub pods: &'a [Arc<Pod>],
    /// The scale's `spec.replicas`.
    pub spec_replicas: i64,
    /// The scale's `status.replicas`.
    pub status_replicas: i64,
    pub tolerances: Tolerances,
    pub now: Timestamp,
}

/// A failure to compute a replica count from the metrics.
struct MetricsError {
    /// Reason and message of the ScalingActive condition.
    condition: (&'static str, String),
    /// One-line message for the warning event.
    summary: String,
    /// `status.currentMetrics`.
    status: Vec<Value>,
}

/// The error prefix for a metric that could not be fetched.
fn missing(metric: &Metric) -> String {
    match (&metric.resource, &metric.container_resource) {
        (Some(own), _) => format!("failed to get {} resource metric value", own.name),
        (_, Some(own)) => format!("failed to get {} container metric value", own.container),
        _ => custom::missing(metric),
    }
}

/// Returns the highest proposal of all metrics. If any metric fails, scaling down is blocked.
async fn measure(
    report: &Report<'_>,
    memory: &HpaStates,
    scale: &Scale,
) -> Result<Measured, MetricsError> {
    let context = report.context;
    let autoscaler = report.autoscaler;
    let current = scale.spec.replicas;
    let pods = own_pods(report, memory, &autoscaler.metadata.key(), &scale.status.selector)?;
    let seen = Observed {
        client: context.client(),
        autoscaler,
        selector: &scale.status.selector,
        pods: &pods,
        spec_replicas: current,
        status_replicas: scale.status.replicas,
        tolerances: tolerances(autoscaler),
        now: report.now,
    };
    let mut best = None;
    let mut first = None;
    let mut failures = 0;
    let mut status = Vec::new();
    for metric in &autoscaler.spec.metrics {
        let found = match custom::propose(&seen, metric).await {
            Some(found) => found,
            None => resource::propose(&seen, metric).await,
        };
        match found {
            Ok(proposal) => {
                status.push(proposal.status);
                if best.as_ref().is_none_or(|(replicas, _)| proposal.replicas > *replicas) {
                    best = Some((proposal.replicas, proposal.name));
                }
            }
            Err((reason, words)) => {
                // Add a placeholder: clients match status entries to `spec.metrics` by index.
                status.push(json!({ "type": "" }));
                failures += 1;
                report.record_event(EventType::Warning, reason, words.clone());
                first.get_or_insert_with(|| {
                    (reason, format!("{}: {words}", missing(metric)), words)
                });
            }
        }
    }
    match (best, first) {
        (Some((replicas, name)), None) => Ok(Measured { replicas, name, status }),
        (Some((replicas, name)), Some(_)) if replicas >= current => {
            Ok(Measured { replicas, name, status })
        }
        (_, first) => {
            let (reason, error, words) = first.unwrap_or_default();
            let all = autoscaler.spec.metrics.len();
            let summary = format!(
                "invalid metrics ({failures} invalid out of {all}), first error is: {error}"
            );
            Err(MetricsError {
                condition: (
                    reason,
                    format!("the HPA was unable to compute the replica count: {words}"),
                ),
                summary,
                status,
            })
        }
    }
}

/// Returns the target's pods. Fails if another HPA selects any of them, because the two would undo
/// each other's scaling.
fn own_pods(
    report: &Report<'_>,
    memory: &HpaStates,
    key: &ObjectKey,
    selector: &str,
) -> Result<Vec<Arc<Pod>>, MetricsError> {
    let refuse =
        |event: &'static str, reason: &'static str, words: String, reported: Option<&str>| {
            report.record_event(EventType::Warning, event, words.clone());
            let condition = (reason, reported.map_or_else(|| words.clone(), str::to_owned));
            Err(MetricsError { condition, summary: words, status: Vec::new() })
        };
    if selector.is_empty() {
        let reported = "the HPA target's scale is missing a selector";
        return refuse(
            "SelectorRequired",
            "InvalidSelector",
            "selector is required".to_owned(),
            Some(reported),
        );
    }
    let parsed = match LabelSelector::parse(selector) {
        Ok(parsed) => parsed,
        Err(error) => {
            let words = format!(
                "couldn't convert selector into a corresponding internal selector object: {error}"
            );
            return refuse("InvalidSelector", "InvalidSelector", words, None);
        }
    };
    let mut pods = report.context.pods.in_namespace(&key.namespace);
    pods.retain(|pod| parsed.matches(&pod.metadata.labels));
    let mut remembered = memory.lock();
    remembered.entry(key.clone()).or_default().selector = Some(parsed);
    let selects = |one: &HpaState| {
        one.selector
            .as_ref()
            .is_some_and(|selector| pods.iter().any(|pod| selector.matches(&pod.metadata.labels)))
    };
    let near =
        remembered.iter().filter(|(other, one)| other.namespace == key.namespace && selects(one));
    let mut names: Vec<String> = near.map(|(other, _)| other.to_string()).collect();
    if names.len() > 1 {
        names.sort();
        let words = format!(
            "pods by selector {selector} are controlled by multiple HPAs: [{}]",
            names.join(" ")
        );
        return refuse("AmbiguousSelector", "AmbiguousSelector", words, None);
    }
    Ok(pods)
}

fn tolerances(autoscaler: &HorizontalPodAutoscaler) -> Tolerances {
    let behavior = autoscaler.spec.behavior.as_ref();
    let of = |rules: Option<&Rules>| {
        rules.and_then(|rules| rules.tolerance.as_ref()?.parse::<Quantity>().ok())
    };
    // A tolerance in milli-units is small enough for an exact conversion.
    #[allow(clippy::cast_precision_loss)]
    let float = |quantity: Option<Quantity>| {
        quantity.map_or(TOLERANCE, |quantity| quantity.milli() as f64 / 1000.0)
    };
    Tolerances {
        down: float(of(behavior.and_then(|behavior| behavior.scale_down.as_ref()))),
        up: float(of(behavior.and_then(|behavior| behavior.scale_up.as_ref()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn hpas_selecting_the_same_pods_both_report_ambiguous_selector() {
        let autoscaler = |name: &str| {
            let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
            json!({
                "apiVersion": "autoscaling/v2",
                "kind": "HorizontalPodAutoscaler",
                "metadata": {"name": name, "namespace": "n"},
                "spec": {"scaleTargetRef": target, "minReplicas": 1, "maxReplicas": 5},
            })
        };
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n", "labels": {"app": "web"}},
        });
        let scale = json!({
            "metadata": {"name": "web"},
            "spec": {"replicas": 1},
            "status": {"replicas": 1, "selector": "app=web"},
        });
        let is_reported = |one: &Value| {
            let mut conditions = one["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| {
                condition["type"] == "ScalingActive" && condition["reason"] == "AmbiguousSelector"
            })
        };
        for name in ["a", "b"] {
            let documents = [("/apis/apps/v1/namespaces/n/deployments/web/scale", scale.clone())];
            let all = [autoscaler("a"), autoscaler("b"), pod.clone()];
            let name = format!("n/{name}");
            let wanted = ("autoscaling/v2/horizontalpodautoscalers", name.as_str());
            testing::run_until_object_matches(&[start], all, documents, wanted, is_reported).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn desired_replicas_is_kept_when_metrics_are_unavailable() {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let cpu = json!({
            "type": "Resource",
            "resource": {
                "name": "cpu",
                "target": {"type": "Utilization", "averageUtilization": 50},
            },
        });
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2",
            "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "a", "namespace": "n"},
            "spec": {
                "scaleTargetRef": target,
                "minReplicas": 1,
                "maxReplicas": 5,
                "metrics": [cpu],
            },
            "status": {"desiredReplicas": 4},
        });
        let scale = json!({
            "metadata": {"name": "web"},
            "spec": {"replicas": 3},
            "status": {"replicas": 2, "selector": "app=web"},
        });
        let words = "the HPA was unable to compute the replica count: failed to get cpu \
                     utilization: unable to get metrics for resource cpu: no metrics returned from \
                     resource metrics API";
        let is_reported = |one: &Value| {
            let status = &one["status"];
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            let has_words = conditions.any(|condition| condition["message"] == words);
            has_words && status["desiredReplicas"] == 4 && status["currentReplicas"] == 3
        };
        let documents = [
            ("/apis/apps/v1/namespaces/n/deployments/web/scale", scale),
            ("/apis/metrics.k8s.io/v1beta1/namespaces/n/pods", json!({"items": []})),
        ];
        let wanted = ("autoscaling/v2/horizontalpodautoscalers", "n/a");
        testing::run_until_object_matches(&[start], [autoscaler], documents, wanted, is_reported)
            .await;
    }

    #[tokio::test(start_paused = true)]
    async fn terminating_hpa_keeps_scaling() {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let metadata =
            json!({"name": "a", "namespace": "n", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2",
            "kind": "HorizontalPodAutoscaler",
            "metadata": metadata,
            "spec": {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 5},
        });
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "web", "namespace": "n"},
            "spec": {"replicas": 1},
        });
        let has_grown = |one: &Value| one["spec"]["replicas"] == 3;
        testing::run_until_object_matches(
            &[start],
            [autoscaler, deployment],
            [],
            ("apps/v1/deployments", "n/web"),
            has_grown,
        )
        .await;
    }
}

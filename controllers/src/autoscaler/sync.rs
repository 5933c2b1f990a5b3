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
    behavior::{Constraints, History, ScalingRules},
    calculator::Tolerances,
    custom,
    report::{Reporter, SyncResult},
    resource,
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
const DEFAULT_TOLERANCE: f64 = 0.1;

/// Per-HPA state that is kept between syncs.
type HpaStates = Arc<Mutex<HashMap<ObjectKey, HpaState>>>;

#[derive(Default)]
struct HpaState {
    history: History,
    /// The label selector of the scale target's pods.
    selector: Option<LabelSelector>,
}

/// Why a metric proposes no replica count, as the reason and message of a condition.
#[derive(Default)]
pub(super) struct MetricFailure {
    pub reason: &'static str,
    pub message: String,
}

pub(super) fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("horizontalpodautoscaling");
    let enqueue = Arc::clone(&queue);
    context.autoscalers.on_change(move |change| {
        let project = |object: &Arc<HorizontalPodAutoscaler>| object.spec.clone();
        // Ignore status updates, which this controller writes itself.
        if change.old.as_ref().map(project) != change.new.as_ref().map(project) {
            enqueue.add(change.key.clone());
        }
    });
    let context = Arc::clone(context);
    let states = HpaStates::default();
    Box::pin(async move {
        run::run(queue, "horizontalpodautoscaling", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&states), key)
        })
        .await;
    })
}

/// Resolves `scaleTargetRef` to its API resource.
async fn resolve_target(
    context: &Context,
    autoscaler: &HorizontalPodAutoscaler,
) -> Result<ResourceKey, Error> {
    let reference = &autoscaler.spec.scale_target_ref;
    let group = reference.api_version.split_once('/').map_or("", |(group, _)| group);
    let is_target = |key: &ResourceKey| key.kind == reference.kind && key.group == group;
    if let Some(built_in) =
        discovery::built_in().into_iter().map(|served| served.key).find(is_target)
    {
        return Ok(built_in);
    }
    let missing = || {
        Error::Configuration(format!("no matches for kind {:?} in group {group:?}", reference.kind))
    };
    discovery::find(context.client(), group, is_target).await?.ok_or_else(missing)
}

async fn reconcile(context: Arc<Context>, states: HpaStates, key: ObjectKey) -> ReconcileResult {
    let Some(autoscaler) = context.autoscalers.get(&key.namespace, &key.name) else {
        states.lock().remove(&key);
        return Ok(None);
    };
    let now = Timestamp::now();
    let started_at = Instant::now();
    let mut reporter = Reporter {
        conditions: conditions(&autoscaler.status),
        now,
        autoscaler: &autoscaler,
        context: &context,
    };
    let name = &autoscaler.spec.scale_target_ref.name;
    let scale = async {
        let resource = resolve_target(&context, &autoscaler).await?;
        Ok::<_, Error>((
            resource,
            scale::read(context.client(), resource, &key.namespace, name).await?,
        ))
    };
    let (resource, scale) = match scale.await {
        Ok(resolved) => resolved,
        Err(error) => {
            reporter.record_event(EventType::Warning, "FailedGetScale", error.to_string());
            let message =
                format!("the HPA controller was unable to get the target's current scale: {error}");
            reporter.set_condition("AbleToScale", false, "FailedGetScale", message);
            reporter.write(None).await?;
            autoscaler_reconciled(0, true, started_at);
            return Ok(Some(SYNC_PERIOD));
        }
    };
    reporter.set_condition(
        "AbleToScale",
        true,
        "SucceededGetScale",
        "the HPA controller was able to get the target's current scale".into(),
    );
    let current = scale.spec.replicas;
    let min_replicas = autoscaler.spec.min_replicas.unwrap_or(1);
    if current == 0 && min_replicas != 0 {
        let message =
            "scaling is disabled since the replica count of the target is zero".to_owned();
        reporter.set_condition("ScalingActive", false, "ScalingDisabled", message);
        reporter
            .write(Some(SyncResult { current, desired: Some(current), ..SyncResult::default() }))
            .await?;
        return Ok(Some(SYNC_PERIOD));
    }
    // Work on a copy, so that a cancelled sync does not lose the history.
    let mut history =
        states.lock().get(&key).map(|state| state.history.clone()).unwrap_or_default();
    let DesiredScale { replicas: desired, rescale_reason, metrics } =
        compute_desired_scale(&mut reporter, &states, &scale, &mut history).await;
    let change = desired.map_or(0, |desired| desired - current);
    let scaled =
        change != 0 && rescale(&mut reporter, resource, current + change, &rescale_reason).await;
    if scaled {
        history.record_scale_event(change, now);
    }
    states.lock().entry(key).or_default().history = history;
    autoscaler_reconciled(if scaled { change } else { 0 }, desired.is_none(), started_at);
    let outcome =
        SyncResult { current, desired: desired.filter(|_| scaled || change == 0), metrics, scaled };
    reporter.write(Some(outcome)).await?;
    Ok(Some(SYNC_PERIOD))
}

#[derive(Default)]
struct DesiredScale {
    /// `None` if the metrics are unavailable.
    replicas: Option<i64>,
    /// Human-readable reason, for the rescale event.
    rescale_reason: String,
    /// `status.currentMetrics`.
    metrics: Vec<Value>,
}

async fn compute_desired_scale(
    reporter: &mut Reporter<'_>,
    states: &HpaStates,
    scale: &Scale,
    history: &mut History,
) -> DesiredScale {
    let current = scale.spec.replicas;
    let spec = &reporter.autoscaler.spec;
    let min_replicas = spec.min_replicas.unwrap_or(1);
    let max_replicas = spec.max_replicas;
    let clamp_to = |replicas: i64, rescale_reason: &str| DesiredScale {
        replicas: Some(replicas),
        rescale_reason: rescale_reason.to_owned(),
        metrics: Vec::new(),
    };
    if current > max_replicas {
        return clamp_to(max_replicas, "Current number of replicas above Spec.MaxReplicas");
    }
    if current < min_replicas {
        return clamp_to(min_replicas, "Current number of replicas below Spec.MinReplicas");
    }
    match propose_for_all_metrics(reporter, states, scale).await {
        Ok(proposal) => {
            let message = format!(
                "the HPA was able to successfully calculate a replica count from {}",
                proposal.name
            );
            reporter.set_condition("ScalingActive", true, "ValidMetricFound", message);
            let decision = history.decide(
                current,
                proposal.replicas,
                Constraints { min_replicas, max_replicas, behavior: spec.behavior.as_ref() },
                reporter.now,
            );
            reporter.apply_decision(&decision);
            let rescale_reason = match proposal.replicas > current {
                true => format!("{} above target", proposal.name),
                false => "All metrics below target".to_owned(),
            };
            DesiredScale {
                replicas: Some(decision.replicas),
                rescale_reason,
                metrics: proposal.status,
            }
        }
        Err(error) => {
            let MetricFailure { reason, message } = error.condition;
            reporter.set_condition("ScalingActive", false, reason, message);
            reporter.record_event(
                EventType::Warning,
                "FailedComputeMetricsReplicas",
                error.summary,
            );
            DesiredScale { metrics: error.status, ..DesiredScale::default() }
        }
    }
}

/// Patches the target's scale. Returns whether that succeeded.
async fn rescale(
    reporter: &mut Reporter<'_>,
    resource: ResourceKey,
    replicas: i64,
    rescale_reason: &str,
) -> bool {
    let autoscaler = reporter.autoscaler;
    let patch = Patch::Merge(json!({ "spec": { "replicas": replicas } }));
    let namespace = &autoscaler.metadata.namespace;
    let name = &autoscaler.spec.scale_target_ref.name;
    match reporter
        .context
        .client()
        .patch::<()>(resource, namespace, name, Some("scale"), patch)
        .await
    {
        Ok(_) => {
            reporter.record_event(
                EventType::Normal,
                "SuccessfulRescale",
                format!("New size: {replicas}; reason: {rescale_reason}"),
            );
            let message =
                format!("the HPA controller was able to update the target scale to {replicas}");
            reporter.set_condition("AbleToScale", true, "SucceededRescale", message);
            true
        }
        Err(error) => {
            reporter.record_event(
                EventType::Warning,
                "FailedRescale",
                format!("New size: {replicas}; reason: {rescale_reason}; error: {error}"),
            );
            let message =
                format!("the HPA controller was unable to update the target scale: {error}");
            reporter.set_condition("AbleToScale", false, "FailedUpdateScale", message);
            false
        }
    }
}

/// The highest proposal, and the status of every metric.
struct CombinedProposal {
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
pub(super) struct MetricInputs<'a> {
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
    /// For the ScalingActive condition.
    condition: MetricFailure,
    /// One-line message for the warning event.
    summary: String,
    /// `status.currentMetrics`.
    status: Vec<Value>,
}

/// The error prefix for a metric that could not be fetched.
fn error_prefix(metric: &Metric) -> String {
    match (&metric.resource, &metric.container_resource) {
        (Some(source), _) => format!("failed to get {} resource metric value", source.name),
        (_, Some(source)) => format!("failed to get {} container metric value", source.container),
        _ => custom::error_prefix(metric),
    }
}

/// Returns the highest proposal of all metrics. If any metric fails, scaling down is blocked.
async fn propose_for_all_metrics(
    reporter: &Reporter<'_>,
    states: &HpaStates,
    scale: &Scale,
) -> Result<CombinedProposal, MetricsError> {
    let context = reporter.context;
    let autoscaler = reporter.autoscaler;
    let current = scale.spec.replicas;
    let pods =
        select_target_pods(reporter, states, &autoscaler.metadata.key(), &scale.status.selector)?;
    let inputs = MetricInputs {
        client: context.client(),
        autoscaler,
        selector: &scale.status.selector,
        pods: &pods,
        spec_replicas: current,
        status_replicas: scale.status.replicas,
        tolerances: tolerances(autoscaler),
        now: reporter.now,
    };
    let mut best = None;
    let mut first_failure = None;
    let mut failures = 0;
    let mut status = Vec::new();
    for metric in &autoscaler.spec.metrics {
        let result = match custom::propose(&inputs, metric).await {
            Some(result) => result,
            None => resource::propose(&inputs, metric).await,
        };
        match result {
            Ok(proposal) => {
                status.push(proposal.status);
                if best.as_ref().is_none_or(|(replicas, _)| proposal.replicas > *replicas) {
                    best = Some((proposal.replicas, proposal.name));
                }
            }
            Err(failure) => {
                // Add a placeholder: clients match status entries to `spec.metrics` by index.
                status.push(json!({ "type": "" }));
                failures += 1;
                reporter.record_event(EventType::Warning, failure.reason, failure.message.clone());
                first_failure.get_or_insert_with(|| {
                    (format!("{}: {}", error_prefix(metric), failure.message), failure)
                });
            }
        }
    }
    match (best, first_failure) {
        (Some((replicas, name)), None) => Ok(CombinedProposal { replicas, name, status }),
        (Some((replicas, name)), Some(_)) if replicas >= current => {
            Ok(CombinedProposal { replicas, name, status })
        }
        (_, first_failure) => {
            let (error, MetricFailure { reason, message }) = first_failure.unwrap_or_default();
            let metric_count = autoscaler.spec.metrics.len();
            let summary = format!(
                "invalid metrics ({failures} invalid out of {metric_count}), first error is: \
                 {error}"
            );
            Err(MetricsError {
                condition: MetricFailure {
                    reason,
                    message: format!("the HPA was unable to compute the replica count: {message}"),
                },
                summary,
                status,
            })
        }
    }
}

/// Returns the target's pods. Fails if another HPA selects any of them, because the two would undo
/// each other's scaling.
fn select_target_pods(
    reporter: &Reporter<'_>,
    states: &HpaStates,
    key: &ObjectKey,
    selector: &str,
) -> Result<Vec<Arc<Pod>>, MetricsError> {
    let fail = |event_reason: &'static str,
                reason: &'static str,
                message: String,
                condition_message: Option<&str>| {
        reporter.record_event(EventType::Warning, event_reason, message.clone());
        let condition = MetricFailure {
            reason,
            message: condition_message.map_or_else(|| message.clone(), str::to_owned),
        };
        Err(MetricsError { condition, summary: message, status: Vec::new() })
    };
    if selector.is_empty() {
        let condition_message = "the HPA target's scale is missing a selector";
        return fail(
            "SelectorRequired",
            "InvalidSelector",
            "selector is required".to_owned(),
            Some(condition_message),
        );
    }
    let parsed = match LabelSelector::parse(selector) {
        Ok(parsed) => parsed,
        Err(error) => {
            let message = format!(
                "couldn't convert selector into a corresponding internal selector object: {error}"
            );
            return fail("InvalidSelector", "InvalidSelector", message, None);
        }
    };
    let mut pods = reporter.context.pods.in_namespace(&key.namespace);
    pods.retain(|pod| parsed.matches(&pod.metadata.labels));
    let mut by_key = states.lock();
    by_key.entry(key.clone()).or_default().selector = Some(parsed);
    let selects = |state: &HpaState| {
        state
            .selector
            .as_ref()
            .is_some_and(|selector| pods.iter().any(|pod| selector.matches(&pod.metadata.labels)))
    };
    let overlapping =
        by_key.iter().filter(|(other, state)| other.namespace == key.namespace && selects(state));
    let mut names: Vec<String> = overlapping.map(|(other, _)| other.to_string()).collect();
    if names.len() > 1 {
        names.sort();
        let message = format!(
            "pods by selector {selector} are controlled by multiple HPAs: [{}]",
            names.join(" ")
        );
        return fail("AmbiguousSelector", "AmbiguousSelector", message, None);
    }
    Ok(pods)
}

fn tolerances(autoscaler: &HorizontalPodAutoscaler) -> Tolerances {
    let behavior = autoscaler.spec.behavior.as_ref();
    let tolerance = |rules: Option<&ScalingRules>| {
        rules.and_then(|rules| rules.tolerance.as_ref()?.parse::<Quantity>().ok())
    };
    // A tolerance in milli-units is small enough for an exact conversion.
    #[allow(clippy::cast_precision_loss)]
    let to_ratio = |quantity: Option<Quantity>| {
        quantity.map_or(DEFAULT_TOLERANCE, |quantity| quantity.milli() as f64 / 1000.0)
    };
    Tolerances {
        down: to_ratio(tolerance(behavior.and_then(|behavior| behavior.scale_down.as_ref()))),
        up: to_ratio(tolerance(behavior.and_then(|behavior| behavior.scale_up.as_ref()))),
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
        let is_reported = |object: &Value| {
            let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| {
                condition["type"] == "ScalingActive" && condition["reason"] == "AmbiguousSelector"
            })
        };
        for name in ["a", "b"] {
            let documents = [("/apis/apps/v1/namespaces/n/deployments/web/scale", scale.clone())];
            let objects = [autoscaler("a"), autoscaler("b"), pod.clone()];
            let name = format!("n/{name}");
            let watched = ("autoscaling/v2/horizontalpodautoscalers", name.as_str());
            testing::run_until_object_matches(&[start], objects, documents, watched, is_reported)
                .await;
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
        let message = "the HPA was unable to compute the replica count: failed to get cpu \
                     utilization: unable to get metrics for resource cpu: no metrics returned from \
                     resource metrics API";
        let is_reported = |object: &Value| {
            let status = &object["status"];
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            let has_message = conditions.any(|condition| condition["message"] == message);
            has_message && status["desiredReplicas"] == 4 && status["currentReplicas"] == 3
        };
        let documents = [
            ("/apis/apps/v1/namespaces/n/deployments/web/scale", scale),
            ("/apis/metrics.k8s.io/v1beta1/namespaces/n/pods", json!({"items": []})),
        ];
        let watched = ("autoscaling/v2/horizontalpodautoscalers", "n/a");
        testing::run_until_object_matches(&[start], [autoscaler], documents, watched, is_reported)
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
        let has_grown = |object: &Value| object["spec"]["replicas"] == 3;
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

//! The disruption controller: computes how many of a PodDisruptionBudget's pods may be evicted.
//!
//! Reads budgets, their pods and the pods' workloads; writes the budget's status, which the
//! Eviction API checks. <https://kubernetes.io/docs/tasks/run-application/configure-pdb/>

mod status;
#[cfg(test)]
mod tests;
mod workloads;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::resources::{POD_DISRUPTION_BUDGETS, PODS};
use kontiki_client::{events::EventType, reflector::ObjectKey};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::{
    status::{
        DisruptedPods, classify_disrupted_pods, desired_counts, set_observed_generation, status,
    },
    workloads::{read_uncached_scales, workload_scale},
};
use crate::{
    conditional_write::write_status,
    context::context,
    model::{
        Condition, ConditionStatus, IntOrString, Meta, Object, Pod, Selector, condition_type,
        is_zero, objects, or_default, skip_malformed,
    },
    pod_control::reference,
    run::{self, ReconcileResult},
    shared_informer::SharedInformer,
};

context!(Context reads budgets, deployments, replica_sets, replication_controllers, stateful_sets, pods);

/// Retry delay after a workload's replica count could not be determined.
const SCALE_RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct PodDisruptionBudget {
    pub metadata: Meta,
    pub spec: BudgetSpec,
    #[serde(deserialize_with = "or_default")]
    pub status: BudgetStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BudgetSpec {
    #[serde(deserialize_with = "or_default")]
    pub min_available: Option<IntOrString>,
    #[serde(deserialize_with = "or_default")]
    pub max_unavailable: Option<IntOrString>,
    /// `None` selects no pods.
    pub selector: Option<Selector>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BudgetStatus {
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub observed_generation: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub current_healthy: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub desired_healthy: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub disruptions_allowed: i64,
    /// `None` until the pods are first counted.
    #[serde(deserialize_with = "or_default")]
    pub expected_pods: Option<i64>,
    /// When the Eviction API granted each pod's eviction, by pod name.
    #[serde(deserialize_with = "or_default")]
    pub disrupted_pods: BTreeMap<String, Option<Timestamp>>,
    #[serde(deserialize_with = "skip_malformed", skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

objects!(PodDisruptionBudget);

impl BudgetSpec {
    /// Whether the budget depends on the replica counts of the pods' workloads.
    fn needs_workload_scale(&self) -> bool {
        self.max_unavailable.is_some() || matches!(self.min_available, Some(IntOrString::String(_)))
    }
}

/// Starts the disruption controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("disruption");
    run::enqueue_changed(&context.budgets, &queue);
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let budget_inputs = |pod: &Pod| {
            (
                pod.metadata.labels.clone(),
                pod.metadata.is_terminating(),
                pod.is_ready(),
                pod.metadata.controller().cloned(),
            )
        };
        if change.old.as_deref().map(budget_inputs) == change.new.as_deref().map(budget_inputs) {
            return;
        }
        let budgets = handler_context.budgets.in_namespace(&change.key.namespace);
        for pod in change.old.iter().chain(&change.new) {
            budgets
                .iter()
                .filter(|budget| selects(budget, &pod.metadata))
                .for_each(|budget| handler_queue.add(budget.metadata.key()));
        }
        if let Some((pod, message)) = change
            .new
            .as_ref()
            .and_then(|pod| Some((pod, multiple_budgets_warning(&budgets, &pod.metadata)?)))
        {
            let object = reference(&pod.metadata, PODS);
            handler_context.recorder.for_component("controllermanager").event(
                &object,
                EventType::Warning,
                "MultiplePodDisruptionBudgets",
                message,
            );
        }
    });
    enqueue_on_scale(context, &queue, &context.replica_sets, |set| set.spec.replicas);
    enqueue_on_scale(context, &queue, &context.deployments, |deployment| deployment.spec.replicas);
    enqueue_on_scale(context, &queue, &context.stateful_sets, |set| set.spec.replicas);
    enqueue_on_scale(context, &queue, &context.replication_controllers, |controller| {
        controller.0.spec.replicas
    });
    run::controller(context, &queue, "disruption", cancel, reconcile)
}

/// Enqueues every PDB in a workload's namespace when its replica count changes. There are usually
/// few.
fn enqueue_on_scale<T: Object + DeserializeOwned>(
    context: &Arc<Context>,
    queue: &run::Queue,
    workloads: &SharedInformer<T>,
    replicas: fn(&T) -> i64,
) {
    let context = Arc::clone(context);
    let queue = Arc::clone(queue);
    workloads.on_change(move |change| {
        if change.old.as_deref().map(replicas) != change.new.as_deref().map(replicas) {
            let budgets = context.budgets.in_namespace(&change.key.namespace);
            budgets.iter().for_each(|budget| queue.add(budget.metadata.key()));
        }
    });
}

fn selects(budget: &PodDisruptionBudget, pod: &Meta) -> bool {
    budget.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
}

/// Returns a warning if more than one PDB selects the pod, which prevents its eviction.
fn multiple_budgets_warning(budgets: &[Arc<PodDisruptionBudget>], pod: &Meta) -> Option<String> {
    let mut matching = budgets.iter().filter(|budget| selects(budget, pod));
    let first = matching.next()?;
    matching.next()?;
    let namespace = &pod.namespace;
    let name = &pod.name;
    let chosen = &first.metadata.name;
    Some(format!(
        "Pod {namespace:?}/{name:?} matches multiple PodDisruptionBudgets.  Chose {chosen:?} \
         arbitrarily."
    ))
}

/// Upstream's warning about pods without a controller, with the selector in Go's formatting.
fn unmanaged_pods_warning(selector: &Selector) -> String {
    let labels: String =
        selector.match_labels.iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let expressions = selector.match_expressions.iter().map(|requirement| {
        let values = requirement.values.join(" ");
        format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            requirement.key, requirement.operator
        )
    });
    let expressions: String = expressions.collect();
    format!(
        "Pods selected by this PodDisruptionBudget (selector: &\
         LabelSelector{{MatchLabels:map[string]string{{{labels}}},\
         MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}) were found to be \
         unmanaged. As a result, the status of the PDB cannot be calculated correctly, which may \
         result in undefined behavior. To account for these pods please set \".spec.minAvailable\" \
         field of the PDB to an integer value."
    )
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(budget) = context.budgets.get(&key.namespace, &key.name) else { return Ok(None) };
    let now = Timestamp::now();
    let mut pods = budget.spec.selector.as_ref().map_or_else(Vec::new, |selector| {
        context.pods.candidates(&key.namespace, &selector.match_labels)
    });
    pods.retain(|pod| selects(&budget, &pod.metadata));
    let object = reference(&budget.metadata, POD_DISRUPTION_BUDGETS);
    if pods.is_empty() && budget.status.expected_pods.is_none() {
        context.recorder.for_component("controllermanager").event(
            &object,
            EventType::Normal,
            "NoPods",
            "No matching pods found",
        );
    }
    let DisruptedPods { pending, timed_out, mut requeue_after } =
        classify_disrupted_pods(&budget.status, &pods, now);
    for pod in timed_out {
        let message = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
        context.recorder.for_component("controllermanager").event(
            &reference(&pod.metadata, PODS),
            EventType::Warning,
            "NotDeleted",
            message,
        );
    }
    let uncached_scales = if budget.spec.needs_workload_scale() {
        read_uncached_scales(&context, &pods).await
    } else {
        BTreeMap::new()
    };
    let desired = match desired_counts(&budget.spec, &pods, &|pod| {
        workload_scale(&context, &uncached_scales, pod)
    }) {
        Ok(counts) => {
            let is_unmanaged = pods.iter().any(|pod| pod.metadata.controller().is_none());
            if let Some(selector) = budget
                .spec
                .selector
                .as_ref()
                .filter(|_| is_unmanaged && budget.spec.needs_workload_scale())
            {
                context.recorder.for_component("controllermanager").event(
                    &object,
                    EventType::Warning,
                    "UnmanagedPods",
                    unmanaged_pods_warning(selector),
                );
            }
            status(&budget, &pods, counts, &pending, now)
        }
        Err(error) => {
            let message = format!("Failed to calculate the number of expected pods: {error}");
            context.recorder.for_component("controllermanager").event(
                &object,
                EventType::Warning,
                "CalculateExpectedPodCountFailed",
                message,
            );
            let mut conditions = budget.status.conditions.clone();
            Condition::set(
                &mut conditions,
                condition_type::DISRUPTION_ALLOWED,
                ConditionStatus::False,
                "SyncFailed",
                error.to_string(),
                now,
            );
            set_observed_generation(&mut conditions, budget.metadata.generation);
            requeue_after = run::min_delay(requeue_after, Some(SCALE_RETRY_DELAY));
            json!({
                "disruptionsAllowed": 0,
                "observedGeneration": budget.metadata.generation,
                "conditions": conditions,
            })
        }
    };
    write_status(
        &context,
        POD_DISRUPTION_BUDGETS,
        &budget.metadata,
        &json!(budget.status),
        &desired,
    )
    .await?;
    Ok(requeue_after)
}

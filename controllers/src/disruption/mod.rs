//! The disruption controller: computes how many of a PodDisruptionBudget's pods may be evicted.
//!
//! Reads budgets, their pods and the pods' workloads; writes the budget's status, which the
//! Eviction API checks. <https://kubernetes.io/docs/tasks/run-application/configure-pdb/>

mod allowance;
#[cfg(test)]
mod tests;
mod workloads;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::resources::{POD_DISRUPTION_BUDGETS, PODS};
use kontiki_client::{events::EventType, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::{
    allowance::{granted, observe, status, wanted},
    workloads::{other_sizes, size},
};
use crate::{
    conditional_write::write_status,
    context::context,
    model::{Condition, Meta, Pod, Selector, conditions, objects},
    pod_control::reference,
    run::{self, Reconciled},
};

context!(Context reads budgets, deployments, replica_sets, replication_controllers, stateful_sets, pods);

/// Retry delay after a workload's replica count could not be determined.
const SIZE_RETRY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct PodDisruptionBudget {
    pub metadata: Meta,
    pub spec: BudgetSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BudgetSpec {
    /// An integer or a percentage; null if unset.
    pub min_available: Value,
    /// An integer or a percentage; null if unset.
    pub max_unavailable: Value,
    /// `None` selects no pods.
    pub selector: Option<Selector>,
}

objects!(PodDisruptionBudget);

impl BudgetSpec {
    /// Whether the budget depends on the replica counts of the pods' workloads.
    fn counts_workloads(&self) -> bool {
        !self.max_unavailable.is_null() || self.min_available.is_string()
    }
}

/// Starts the disruption controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("disruption");
    run::enqueue_changed(&context.budgets, &queue);
    let all = Arc::clone(context);
    let add = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let last_reported = |pod: &Pod| {
            (
                pod.metadata.labels.clone(),
                pod.metadata.is_deleted(),
                pod.is_ready(),
                pod.metadata.controller().cloned(),
            )
        };
        if change.old.as_deref().map(last_reported) == change.new.as_deref().map(last_reported) {
            return;
        }
        let budgets = all.budgets.in_namespace(&change.key.namespace);
        for pod in change.old.iter().chain(&change.new) {
            budgets
                .iter()
                .filter(|budget| selects(budget, &pod.metadata))
                .for_each(|budget| add.add(budget.metadata.key()));
        }
        if let Some((pod, words)) = change
            .new
            .as_ref()
            .and_then(|pod| Some((pod, multiple_budgets_warning(&budgets, &pod.metadata)?)))
        {
            let object = reference(&pod.metadata, PODS);
            all.recorder.by("controllermanager").event(
                &object,
                EventType::Warning,
                "MultiplePodDisruptionBudgets",
                words,
            );
        }
    });
    // Scaling a workload also affects PDBs. Requeue every PDB in the namespace, since there are
    // usually few.
    let wake = |context: &Arc<Context>| {
        let all = Arc::clone(context);
        let add = Arc::clone(&queue);
        move |namespace: &str| {
            all.budgets
                .in_namespace(namespace)
                .iter()
                .for_each(|budget| add.add(budget.metadata.key()))
        }
    };
    let sets = wake(context);
    let deployments = wake(context);
    let stateful = wake(context);
    let controllers = wake(context);
    let resized = |old: Option<i64>, new: Option<i64>| old != new;
    context.replica_sets.on_change(move |change| {
        if resized(
            change.old.as_ref().map(|set| set.spec.replicas),
            change.new.as_ref().map(|set| set.spec.replicas),
        ) {
            sets(&change.key.namespace);
        }
    });
    context.deployments.on_change(move |change| {
        if resized(
            change.old.as_ref().map(|one| one.spec.replicas),
            change.new.as_ref().map(|one| one.spec.replicas),
        ) {
            deployments(&change.key.namespace);
        }
    });
    context.stateful_sets.on_change(move |change| {
        if resized(
            change.old.as_ref().map(|set| set.spec.replicas),
            change.new.as_ref().map(|set| set.spec.replicas),
        ) {
            stateful(&change.key.namespace);
        }
    });
    context.replication_controllers.on_change(move |change| {
        if resized(
            change.old.as_ref().map(|one| one.0.spec.replicas),
            change.new.as_ref().map(|one| one.0.spec.replicas),
        ) {
            controllers(&change.key.namespace);
        }
    });
    run::controller(context, &queue, "disruption", cancel, reconcile)
}

fn selects(budget: &PodDisruptionBudget, pod: &Meta) -> bool {
    budget.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
}

/// Returns a warning if more than one PDB selects the pod, which prevents its eviction.
fn multiple_budgets_warning(budgets: &[Arc<PodDisruptionBudget>], pod: &Meta) -> Option<String> {
    let mut own = budgets.iter().filter(|budget| selects(budget, pod));
    let (first, _) = (own.next()?, own.next()?);
    let namespace = &pod.namespace;
    let name = &pod.name;
    let chosen = &first.metadata.name;
    Some(format!(
        "Pod {namespace:?}/{name:?} matches multiple PodDisruptionBudgets.  Chose {chosen:?} \
         arbitrarily."
    ))
}

/// Upstream's warning about pods without a controller, with the selector in Go's formatting.
fn unmanaged(selector: &Selector) -> String {
    let labels: String =
        selector.match_labels.iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let expressions = selector.match_expressions.iter().map(|one| {
        let values = one.values.join(" ");
        format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            one.key, one.operator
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

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> Reconciled {
    let Some(budget) = context.budgets.get(&key.namespace, &key.name) else { return Ok(None) };
    let now = Timestamp::now();
    let mut pods = budget.spec.selector.as_ref().map_or_else(Vec::new, |selector| {
        context.pods.candidates(&key.namespace, &selector.match_labels)
    });
    pods.retain(|pod| selects(&budget, &pod.metadata));
    let object = reference(&budget.metadata, POD_DISRUPTION_BUDGETS);
    if pods.is_empty() && budget.status.get("expectedPods").is_none() {
        context.recorder.by("controllermanager").event(
            &object,
            EventType::Normal,
            "NoPods",
            "No matching pods found",
        );
    }
    let (kept, late, mut again) = granted(&budget.status, &pods, now);
    for pod in late {
        let words = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
        context.recorder.by("controllermanager").event(
            &reference(&pod.metadata, PODS),
            EventType::Warning,
            "NotDeleted",
            words,
        );
    }
    let others = if budget.spec.counts_workloads() {
        other_sizes(&context, &pods).await
    } else {
        BTreeMap::new()
    };
    let want = match wanted(&budget.spec, &pods, &|pod| size(&context, &others, pod)) {
        Ok(wanted) => {
            let is_unmanaged = pods.iter().any(|pod| pod.metadata.controller().is_none());
            if let Some(selector) = budget
                .spec
                .selector
                .as_ref()
                .filter(|_| is_unmanaged && budget.spec.counts_workloads())
            {
                context.recorder.by("controllermanager").event(
                    &object,
                    EventType::Warning,
                    "UnmanagedPods",
                    unmanaged(selector),
                );
            }
            status(&budget, &pods, wanted, &kept, now)
        }
        Err(error) => {
            let words = format!("Failed to calculate the number of expected pods: {error}");
            context.recorder.by("controllermanager").event(
                &object,
                EventType::Warning,
                "CalculateExpectedPodCountFailed",
                words,
            );
            let mut found = conditions(&budget.status);
            Condition::set(&mut found, "DisruptionAllowed", "False", "SyncFailed", error, now);
            observe(&mut found, budget.metadata.generation);
            again = run::sooner(again, Some(SIZE_RETRY));
            json!({
                "disruptionsAllowed": 0,
                "observedGeneration": budget.metadata.generation,
                "conditions": found,
            })
        }
    };
    write_status(&context, POD_DISRUPTION_BUDGETS, &budget.metadata, &budget.status, &want).await?;
    Ok(again)
}

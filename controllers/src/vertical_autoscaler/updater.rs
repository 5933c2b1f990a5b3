//! The updater's loop: resizes and evicts the pods that the plan selects, within disruption budgets
//! and quotas.
//!
//! Invariant: a pod is evicted only if its replacement can be expected to get the recommended
//! resources.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use kontiki_api::resources::{LIMIT_RANGES, PODS, RESOURCE_QUOTAS};
use kontiki_client::{
    Error, ListParams, Patch,
    events::{EventType, ObjectReference},
    reflector::ObjectKey,
};
use kontiki_vpa::{
    amounts::Amounts,
    api::{Autoscaler, UpdateMode},
    quota, sizing, target, validation,
};
use serde_json::{Value, json};

use super::{
    Controller,
    budget::Budget,
    plan::{self, Pod, Update, UpdateMethod},
    pods,
};
use crate::run::ReconcileResult;

/// How long evictions pause after a replacement pod did not get the recommended resources. The
/// pause ends early if the recommendation or the autoscaler's spec changes.
const EVICTION_BACKOFF: Duration = Duration::from_hours(1);

/// An autoscaler's most recent eviction. The updater uses it to detect that replacement pods do not
/// get the recommended resources.
pub struct LastEviction {
    at: Instant,
    /// The recommendation at the time of the eviction.
    recommendation: RecommendationSnapshot,
    /// UIDs of the pods that existed at the time of the eviction. Any other pod was admitted later.
    pods: HashSet<String>,
}

#[derive(PartialEq)]
struct RecommendationSnapshot {
    /// The autoscaler's generation.
    generation: i64,
    /// The recommended target of each container.
    targets: Vec<Amounts>,
}

fn recommendation(autoscaler: &Autoscaler) -> RecommendationSnapshot {
    RecommendationSnapshot {
        generation: autoscaler.metadata.generation,
        targets: autoscaler.recommendations().iter().map(|container| container.target).collect(),
    }
}

/// Runs one round for one autoscaler.
pub(super) async fn reconcile(controller: Arc<Controller>, key: ObjectKey) -> ReconcileResult {
    let Some(autoscaler) = controller.autoscalers.get(&key.namespace, &key.name) else {
        controller.evictions.lock().remove(&key);
        return Ok(None);
    };
    let settings = &controller.settings;
    let client = controller.context.client();
    let is_updating =
        !matches!(autoscaler.spec.update_policy.update_mode, UpdateMode::Off | UpdateMode::Initial);
    if is_updating
        && controller.standby.reason().is_none()
        && validation::validate(&autoscaler.spec).is_empty()
    {
        let pods = controlled_pods(&controller, &autoscaler).await?;
        let limit_ranges =
            client.list::<Value>(LIMIT_RANGES, &key.namespace, &ListParams::default()).await?.items;
        let updates = plan::updates(&autoscaler, &pods, &limit_ranges, settings, Timestamp::now());
        let mut round = Round {
            controller: &controller,
            autoscaler: &autoscaler,
            pods: &pods,
            budgets: HashMap::new(),
            quotas: None,
            has_restarted: false,
            unadjusted_replacement: unadjusted_replacement(&controller, &autoscaler, &updates),
            warnings: HashMap::new(),
        };
        for update in &updates {
            match round.apply(update).await {
                Err(error)
                    if error.is_not_found() || error.is_conflict() || error.is_replaced() => {}
                Err(error) => round.warn(
                    "FailedUpdate",
                    format!("Cannot update Pod {}: {error}", update.pod.metadata.name),
                ),
                Ok(()) => {}
            }
        }
        round
            .warnings
            .into_iter()
            .for_each(|(reason, message)| controller.warn(&autoscaler, reason, message));
    }
    Ok(Some(settings.updater_interval))
}

/// The active pods of this autoscaler's target, excluding pods that an older autoscaler controls.
/// Bypasses the cache, so that the previous round's evictions are reflected.
async fn controlled_pods(
    controller: &Controller,
    autoscaler: &Autoscaler,
) -> Result<Vec<Pod>, Error> {
    let context = &controller.context;
    let metadata = &autoscaler.metadata;
    let cached = pods::list_target_pods(context, autoscaler);
    if cached.is_empty() {
        return Ok(Vec::new());
    }
    let params =
        ListParams { label_selector: pods::common_labels(&cached), ..ListParams::default() };
    let mut live_pods =
        context.client().list::<Pod>(PODS, &metadata.namespace, &params).await?.items;
    let autoscalers = controller.autoscalers.in_namespace(&metadata.namespace);
    live_pods.retain(|pod| {
        let owners = pods::owners(context, &pod.metadata);
        let Some(controlling) =
            target::find_controlling_autoscaler(autoscalers.iter().map(Arc::as_ref), &owners)
        else {
            return false;
        };
        let is_controlled = controlling.metadata.uid == metadata.uid;
        if !is_controlled && autoscaler.spec.target_ref.is_among(&owners) {
            let message = format!(
                "The older VerticalPodAutoscaler {} controls the same pods",
                controlling.metadata.name
            );
            controller.warn(autoscaler, "TargetConflict", message);
        }
        is_controlled && pod.is_active()
    });
    Ok(live_pods)
}

/// The name of a pod that was admitted after the last eviction and already needs an update,
/// although the recommendation has not changed.
fn unadjusted_replacement(
    controller: &Controller,
    autoscaler: &Autoscaler,
    updates: &[Update<'_>],
) -> Option<String> {
    let evictions = controller.evictions.lock();
    let last = evictions.get(&super::key(autoscaler))?;
    if last.at.elapsed() >= EVICTION_BACKOFF || last.recommendation != recommendation(autoscaler) {
        return None;
    }
    updates
        .iter()
        .map(|update| &update.pod.metadata)
        .find(|pod| !last.pods.contains(&pod.uid))
        .map(|pod| pod.name.clone())
}

/// The state of one round of updates.
struct Round<'a> {
    controller: &'a Controller,
    autoscaler: &'a Autoscaler,
    pods: &'a [Pod],
    /// Disruption budgets, keyed by the UID of the pods' controller.
    budgets: HashMap<String, Budget>,
    /// The namespace's ResourceQuotas, loaded on first use and charged for the replacement of each
    /// evicted pod whose requests grow.
    quotas: Option<Vec<Value>>,
    has_restarted: bool,
    unadjusted_replacement: Option<String>,
    /// The first warning of each reason.
    warnings: HashMap<&'static str, String>,
}

impl Round<'_> {
    async fn apply(&mut self, update: &Update<'_>) -> Result<(), Error> {
        let pod = update.pod;
        if update.method == UpdateMethod::Evict {
            return self.evict(update).await;
        }
        let restarts = update.method == UpdateMethod::ResizeWithRestart;
        if restarts {
            // A dry-run eviction checks the PodDisruptionBudget without consuming it, so only one
            // restart is allowed per round.
            if self.has_restarted || !self.may_disrupt(pod) {
                return Ok(());
            }
            self.request_eviction(pod, &["All"]).await?;
        }
        let containers: Vec<Value> =
            pod.spec.containers.iter().map(|container| json!({ "name": container.name })).collect();
        let mut patch = json!({
            "metadata": { "uid": pod.metadata.uid },
            "spec": { "containers": containers },
        });
        sizing::apply(&mut patch, &update.sizes);
        let client = self.controller.context.client();
        let metadata = &pod.metadata;
        match client
            .patch::<()>(
                PODS,
                &metadata.namespace,
                &metadata.name,
                Some("resize"),
                Patch::Strategic(patch),
            )
            .await
        {
            Ok(_) => {
                if restarts {
                    self.has_restarted = true;
                    self.budget(pod).record_disruption(pod);
                }
                self.record(
                    &pod_reference(pod),
                    "InPlaceResizedByVPA",
                    "Pod was resized in place by VPA Updater.".to_owned(),
                );
                Ok(())
            }
            Err(error)
                if self.autoscaler.spec.update_policy.update_mode
                    == UpdateMode::InPlaceOrRecreate
                    && is_infeasible(&error) =>
            {
                self.evict(update).await
            }
            Err(error) => Err(error),
        }
    }

    async fn evict(&mut self, update: &Update<'_>) -> Result<(), Error> {
        let pod = update.pod;
        let name = &update.pod.metadata.name;
        if let Some(replacement) = self.unadjusted_replacement.clone() {
            let causes =
                "check the VerticalPodAutoscaler admission plugin, mutating webhooks and quotas";
            self.warn(
                "EvictionsPaused",
                format!(
                    "The new Pod {replacement} did not get the recommended resources; {causes}"
                ),
            );
            return Ok(());
        }
        if !self.may_disrupt(pod) {
            return Ok(());
        }
        if update.increases_request()
            && let Err(reason) = self.charge_replacement(update).await?
        {
            self.warn(
                "ExceededQuota",
                format!(
                    "Pod {name} is not evicted, because its replacement would be rejected: {reason}"
                ),
            );
            return Ok(());
        }
        self.request_eviction(pod, &[]).await?;
        self.budget(pod).record_disruption(pod);
        let pods = self.pods.iter().map(|pod| pod.metadata.uid.clone()).collect();
        let last = LastEviction {
            at: Instant::now(),
            recommendation: recommendation(self.autoscaler),
            pods,
        };
        self.controller.evictions.lock().insert(super::key(self.autoscaler), last);
        let purpose = "to apply resource recommendation.";
        self.record(
            &pod_reference(pod),
            "EvictedByVPA",
            format!("Pod was evicted by VPA Updater {purpose}"),
        );
        self.record(
            &super::reference(self.autoscaler),
            "EvictedPod",
            format!("VPA Updater evicted Pod {name} {purpose}"),
        );
        Ok(())
    }

    async fn request_eviction(&self, pod: &Pod, dry_run: &[&str]) -> Result<(), Error> {
        let metadata = &pod.metadata;
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": metadata.name },
            "deleteOptions": { "preconditions": { "uid": metadata.uid }, "dryRun": dry_run },
        });
        let client = self.controller.context.client();
        client
            .create_subresource::<()>(
                PODS,
                &metadata.namespace,
                &metadata.name,
                "eviction",
                &eviction,
            )
            .await
    }

    /// Charges the quotas for the replacement pod's full resources, because the evicted pod still
    /// counts towards quota until it has terminated. The inner error is a quota's rejection.
    async fn charge_replacement(
        &mut self,
        update: &Update<'_>,
    ) -> Result<anyhow::Result<()>, Error> {
        let client = self.controller.context.client();
        let metadata = &update.pod.metadata;
        if self.quotas.is_none() {
            self.quotas = Some(
                client
                    .list(RESOURCE_QUOTAS, &metadata.namespace, &ListParams::default())
                    .await?
                    .items,
            );
        }
        let Some(quotas) = self.quotas.as_mut().filter(|quotas| !quotas.is_empty()) else {
            return Ok(Ok(()));
        };
        let mut pod: Value = client.get(PODS, &metadata.namespace, &metadata.name).await?;
        if pod["metadata"]["uid"] != metadata.uid {
            // The pod was recreated, so the eviction will fail its UID precondition.
            return Ok(Ok(()));
        }
        let mut replacement = json!({ "spec": pod["spec"].take() });
        sizing::apply(&mut replacement, &update.sizes);
        Ok(quota::charge(quotas, &replacement, Timestamp::now()).map_err(anyhow::Error::from))
    }

    fn may_disrupt(&mut self, pod: &Pod) -> bool {
        let budget = *self.budget(pod);
        let settings = &self.controller.settings;
        let required =
            self.autoscaler.spec.update_policy.min_replicas.unwrap_or(settings.min_replicas);
        if pod.is_running() && budget.live < required {
            let name = &pod.metadata.name;
            let live = budget.live;
            let message = format!(
                "Pod {name} is not updated: {live} replicas are live, but \
                 updatePolicy.minReplicas is {required}"
            );
            self.warn("TooFewReplicas", message);
            return false;
        }
        budget.allows(pod, settings.eviction_tolerance)
    }

    fn budget(&mut self, pod: &Pod) -> &mut Budget {
        let uid = pod.metadata.controller().map_or("", |owner| owner.uid.as_str());
        self.budgets.entry(uid.to_owned()).or_insert_with(|| {
            let siblings = self.pods.iter().filter(|other| other.metadata.is_controlled_by(uid));
            Budget::new(siblings, pods::replicas(&self.controller.context, &pod.metadata))
        })
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.warnings.entry(reason).or_insert(message);
    }

    fn record(&self, object: &ObjectReference, reason: &str, message: String) {
        self.controller.context.recorder.for_component("vpa-updater").event(
            object,
            EventType::Normal,
            reason,
            message,
        );
    }
}

/// Whether a resize was rejected for a reason that does not apply to a recreated pod, such as a
/// change of QoS class or insufficient node capacity.
fn is_infeasible(error: &Error) -> bool {
    let Some(status) = error.status().filter(|_| !error.is_replaced()) else { return false };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 422
        || causes
            .any(|cause| matches!(cause.reason.as_str(), "NodeCapacity" | "UnsupportedPlatform"))
}

fn pod_reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: PODS.api_version(),
        kind: PODS.kind.to_owned(),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

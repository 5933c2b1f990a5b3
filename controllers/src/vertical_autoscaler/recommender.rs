//! The recommender's loop: samples the usage of an autoscaler's pods, then writes its checkpoints
//! and its status.

use std::{collections::HashMap, sync::Arc};

use jiff::Timestamp;
use kontiki_api::resources::ResourceKey;
use kontiki_client::{DeleteOptions, Error, ListParams, Patch, reflector::ObjectKey};
use kontiki_vpa::{
    AUTOSCALERS, CHECKPOINTS,
    amounts::{Amounts, Resource},
    api::{Autoscaler, Recommendation, UpdateMode},
    validation,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    AutoscalerHistory, Controller, checkpoint, estimate,
    history::{self, History, Observation, Sample},
    pods,
};
use crate::{
    conditional_write::write_status,
    model::{Condition, ConditionStatus, Container, Meta, Pod, PodPhase, conditions, or_default},
    pagination,
    run::{ReconcileResult, ignore_not_found},
};

const POD_METRICS: ResourceKey = ResourceKey {
    group: "metrics.k8s.io",
    version: "v1beta1",
    plural: "pods",
    kind: "PodMetrics",
    namespaced: true,
};
/// The type of the condition, and the reason of the event, that report a conflict with a
/// HorizontalPodAutoscaler.
const HPA_CONFLICT: &str = "HorizontalAutoscalerConflict";

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Meta,
    timestamp: Timestamp,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: Amounts,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Checkpoint {
    metadata: Meta,
    #[serde(deserialize_with = "or_default")]
    spec: CheckpointSpec,
    /// Decoded separately, so that an invalid checkpoint does not fail the list.
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CheckpointSpec {
    #[serde(deserialize_with = "or_default")]
    vpa_object_name: String,
    #[serde(deserialize_with = "or_default")]
    container_name: String,
}

/// Runs one round for one autoscaler.
pub(super) async fn reconcile(controller: Arc<Controller>, key: ObjectKey) -> ReconcileResult {
    let Some(autoscaler) = controller.autoscalers.get(&key.namespace, &key.name) else {
        controller.histories.lock().remove(&key);
        controller.warnings.lock().remove(&key);
        return Ok(None);
    };
    let context = &controller.context;
    let settings = &controller.settings;
    let spec = &autoscaler.spec;
    let standby = controller.standby.reason();
    let conflict = hpa_conflict(&controller, &autoscaler);
    match (&standby, &conflict) {
        (Some(reason), _) => controller.warn(&autoscaler, "Standby", reason.clone()),
        (None, Some(conflict)) => controller.warn(&autoscaler, HPA_CONFLICT, conflict.clone()),
        (None, None) => {}
    }
    if standby.is_some() || !spec.uses_default_recommender() {
        controller.histories.lock().remove(&key);
        return Ok(Some(settings.recommender_interval));
    }
    if controller
        .histories
        .lock()
        .get(&key)
        .is_none_or(|entry| entry.uid != autoscaler.metadata.uid)
    {
        let history = read_checkpoints(&controller, &autoscaler).await?;
        controller.histories.lock().insert(
            key.clone(),
            AutoscalerHistory { uid: autoscaler.metadata.uid.clone(), history },
        );
    }

    let pods = pods::list_target_pods(context, &autoscaler);
    // OOM kills are recorded even while metrics are unavailable.
    let metrics = read_metrics(&controller, &key.namespace, &pods).await;
    let observations = observations(&pods, metrics.as_deref().unwrap_or_default());
    let now = Timestamp::now();
    let (recommendations, checkpoints) = {
        let mut histories = controller.histories.lock();
        let Some(AutoscalerHistory { history, .. }) = histories.get_mut(&key) else {
            return Ok(Some(settings.recommender_interval));
        };
        let expired = history::record(history, &observations, spec, settings, now);
        let observed = history.iter().filter(|(_, usage)| !usage.instances.is_empty());
        let stored =
            observed.map(|(name, usage)| (name.clone(), Some(checkpoint::save(usage, settings))));
        let checkpoints: Vec<_> =
            stored.chain(expired.into_iter().map(|name| (name, None))).collect();
        (estimate::recommend(history, spec, settings), checkpoints)
    };
    for (container, status) in checkpoints {
        if let Err(error) = write_checkpoint(&controller, &autoscaler, &container, status).await {
            controller.warn(
                &autoscaler,
                "FailedCheckpoint",
                format!("Cannot write the checkpoint of container {container}: {error}"),
            );
        }
    }
    if let Err(error) = &metrics {
        controller.warn(
            &autoscaler,
            "FailedGetMetrics",
            format!("Cannot read pod metrics: {error}"),
        );
    }
    let status = desired_status(&autoscaler, &recommendations, !pods.is_empty(), conflict, now);
    let metadata = autoscaler.metadata.clone();
    let meta = Meta {
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        resource_version: metadata.resource_version,
        ..Meta::default()
    };
    write_status(context, AUTOSCALERS, &meta, &autoscaler.status, &status).await?;
    Ok(Some(settings.recommender_interval))
}

async fn read_metrics(
    controller: &Controller,
    namespace: &str,
    pods: &[Arc<Pod>],
) -> Result<Vec<PodMetrics>, Error> {
    if !pods.iter().any(|pod| pod.status.phase == PodPhase::Running) {
        return Ok(Vec::new());
    }
    let params = ListParams { label_selector: pods::common_labels(pods), ..ListParams::default() };
    Ok(controller.context.client().list(POD_METRICS, namespace, &params).await?.items)
}

fn observations(pods: &[Arc<Pod>], metrics: &[PodMetrics]) -> Vec<Observation> {
    let metrics: HashMap<&str, &PodMetrics> =
        metrics.iter().map(|pod| (pod.metadata.name.as_str(), pod)).collect();
    let observe = |pod: &Pod, container: &Container| {
        let sample = metrics.get(pod.metadata.name.as_str()).and_then(|pod| {
            let usage = pod.containers.iter().find(|metrics| metrics.name == container.name)?.usage;
            Some(Sample {
                at: pod.timestamp,
                cpu: usage[Resource::Cpu]?,
                memory: usage[Resource::Memory]?,
            })
        });
        let statuses =
            pod.status.container_statuses.iter().filter(|status| status.name == container.name);
        let terminations = statuses.flat_map(|status| {
            status.state.terminated.iter().chain(status.last_state.terminated.as_deref())
        });
        let request = container
            .resources
            .requests
            .get("memory")
            .and_then(|request| Resource::Memory.parse(&json!(request)));
        Observation {
            pod_uid: pod.metadata.uid.clone(),
            container: container.name.clone(),
            memory_request: request.unwrap_or(0),
            oom_kill: terminations
                .filter(|terminated| terminated.reason == "OOMKilled")
                .filter_map(|terminated| terminated.finished_at)
                .max(),
            sample,
        }
    };
    pods.iter()
        .flat_map(|pod| pod.spec.containers.iter().map(|container| observe(pod, container)))
        .collect()
}

/// Describes a HorizontalPodAutoscaler that scales the same workload on a resource whose requests
/// this autoscaler changes.
fn hpa_conflict(controller: &Controller, autoscaler: &Autoscaler) -> Option<String> {
    let spec = &autoscaler.spec;
    let target = &autoscaler.spec.target_ref;
    if spec.update_policy.update_mode == UpdateMode::Off {
        return None;
    }
    let recommendations = autoscaler.recommendations();
    let is_scaled = |container: &str, resource: &str| {
        let matching = recommendations.iter().filter(|recommendation| {
            container.is_empty() || recommendation.container_name == container
        });
        matching
            .flat_map(|recommendation| recommendation.target.entries())
            .any(|(scaled, _)| scaled.name() == resource)
    };
    controller.context.autoscalers.in_namespace(&autoscaler.metadata.namespace).iter().find_map(
        |hpa| {
            let name = &hpa.metadata.name;
            let hpa_target = &hpa.spec.scale_target_ref;
            let metrics = hpa
                .spec
                .metrics
                .iter()
                .filter(|_| hpa_target.kind == target.kind && hpa_target.name == target.name);
            let mut metrics = metrics.filter_map(|metric| {
                metric.resource.as_ref().or(metric.container_resource.as_ref())
            });
            let resource = &metrics.find(|metric| is_scaled(&metric.container, &metric.name))?.name;
            let advice = "remove it from that autoscaler's metrics or from controlledResources";
            Some(format!("HorizontalPodAutoscaler {name} also scales on {resource}; {advice}"))
        },
    )
}

fn desired_status(
    autoscaler: &Autoscaler,
    recommendations: &[Recommendation],
    has_pods: bool,
    conflict: Option<String>,
    now: Timestamp,
) -> Value {
    let errors: Vec<String> =
        validation::validate(&autoscaler.spec).iter().map(ToString::to_string).collect();
    let target = &autoscaler.spec.target_ref;
    let no_pods =
        (!has_pods).then(|| format!("No pods are controlled by {} {}", target.kind, target.name));
    let (provided, reason, message) = match (recommendations.is_empty(), &no_pods) {
        (false, _) => (ConditionStatus::True, "", ""),
        (true, Some(message)) => (ConditionStatus::False, "NoPodsMatched", message.as_str()),
        (true, None) => (
            ConditionStatus::False,
            "NoSamples",
            "No usage of a controlled resource has been observed yet",
        ),
    };
    let mut list = conditions(&autoscaler.status);
    Condition::set(&mut list, "RecommendationProvided", provided, reason, message, now);
    let invalid = (!errors.is_empty())
        .then(|| format!("Recommendations are not applied: {}", errors.join("; ")));
    for (kind, message) in
        [("NoPodsMatched", no_pods), ("ConfigUnsupported", invalid), (HPA_CONFLICT, conflict)]
    {
        match message {
            Some(message) => {
                Condition::set(&mut list, kind, ConditionStatus::True, kind, message, now);
            }
            None => list.retain(|condition| condition.r#type != kind),
        }
    }
    let recommendation = (!recommendations.is_empty())
        .then(|| json!({ "containerRecommendations": recommendations }));
    json!({ "recommendation": recommendation, "conditions": list })
}

async fn read_checkpoints(
    controller: &Controller,
    autoscaler: &Autoscaler,
) -> Result<History, Error> {
    let mut history = History::new();
    let metadata = &autoscaler.metadata;
    let now = Timestamp::now();
    let restore = |stored: Checkpoint| {
        // The garbage collector is about to delete the checkpoints of a previous autoscaler of this
        // name.
        let is_stale =
            stored.metadata.owner_references.iter().any(|owner| owner.uid != metadata.uid);
        if stored.spec.vpa_object_name != metadata.name || is_stale {
            return;
        }
        match checkpoint::restore(&stored.status, now) {
            Ok(usage) => drop(history.insert(stored.spec.container_name, usage)),
            Err(error) => {
                controller.warn(
                    autoscaler,
                    "InvalidCheckpoint",
                    format!("Ignoring checkpoint {}: {error:#}", stored.metadata.name),
                );
            }
        }
    };
    // NotFound means that the checkpoint CRD is absent. Ignore it here, because a failed checkpoint
    // write records a warning.
    ignore_not_found(
        pagination::for_each(
            controller.context.client(),
            CHECKPOINTS,
            &metadata.namespace,
            "",
            restore,
        )
        .await,
    )?;
    Ok(history)
}

/// Creates or replaces the checkpoint of a container; deletes it if there is no `status`.
async fn write_checkpoint(
    controller: &Controller,
    autoscaler: &Autoscaler,
    container: &str,
    status: Option<Value>,
) -> Result<(), Error> {
    let client = controller.context.client();
    let metadata = &autoscaler.metadata;
    let namespace = &metadata.namespace;
    let name = format!("{}-{container}", metadata.name);
    let Some(status) = status else {
        return ignore_not_found(
            client.delete(CHECKPOINTS, namespace, &name, &DeleteOptions::default()).await,
        );
    };
    let api_version = AUTOSCALERS.api_version();
    let owners = json!([{
        "apiVersion": api_version,
        "kind": AUTOSCALERS.kind,
        "name": metadata.name,
        "uid": metadata.uid,
    }]);
    let spec = json!({ "vpaObjectName": metadata.name, "containerName": container });
    let fields = [("/metadata/ownerReferences", &owners), ("/spec", &spec), ("/status", &status)];
    let patch =
        json!(fields.map(|(path, value)| json!({ "op": "add", "path": path, "value": value })));
    match client.patch::<()>(CHECKPOINTS, namespace, &name, None, Patch::Json(patch)).await {
        Err(error) if error.is_not_found() => {
            let metadata = json!({ "name": name, "ownerReferences": owners });
            let object = json!({
                "apiVersion": api_version,
                "kind": CHECKPOINTS.kind,
                "metadata": metadata,
                "spec": spec,
                "status": status,
            });
            client.create::<()>(CHECKPOINTS, namespace, &object).await
        }
        result => result.map(drop),
    }
}

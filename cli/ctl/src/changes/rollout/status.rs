//! The messages of `rollout status`, identical to kubectl's. Performs no I/O.

use anyhow::{Result, bail, ensure};
use kontiki_api::object::{field, meta, text};
use serde_json::Value;

use crate::changes::readiness::{self, count, is_observed};

/// The state of a rollout.
pub struct RolloutStatus {
    pub message: String,
    pub is_complete: bool,
}

impl RolloutStatus {
    fn waiting(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_complete: false }
    }

    fn complete(message: String) -> Self {
        Self { message, is_complete: true }
    }
}

/// Fails if the rollout has failed. A nonzero `revision` must match the Deployment's revision.
pub fn describe(workload: &Value, revision: i64) -> Result<RolloutStatus> {
    let kind = text(workload, "/kind");
    if kind == "Deployment" {
        return deployment_status(workload, revision);
    }
    ensure!(revision == 0, "--revision is only available for Deployments");
    let is_rolling = field(workload, "spec.updateStrategy.type") == "RollingUpdate";
    ensure!(is_rolling, "rollout status is only available for RollingUpdate strategy type");
    Ok(if kind == "DaemonSet" {
        daemon_set_status(workload)
    } else {
        stateful_set_status(workload)
    })
}

fn deployment_status(deployment: &Value, revision: i64) -> Result<RolloutStatus> {
    let name = meta::name(deployment);
    if !is_observed(deployment) {
        return Ok(RolloutStatus::waiting("Waiting for deployment spec update to be observed..."));
    }
    if let Some(message) = readiness::rollback_message(deployment) {
        bail!("deployment {name:?} failed: {message}");
    }
    let running = readiness::revision(deployment).unwrap_or(0);
    ensure!(
        revision == 0 || revision == running,
        "desired revision ({revision}) is different from the running revision ({running})"
    );
    ensure!(
        !readiness::exceeded_deadline(deployment),
        "deployment {name:?} exceeded its progress deadline"
    );
    let [desired, total, updated, available] =
        ["spec.replicas", "status.replicas", "status.updatedReplicas", "status.availableReplicas"]
            .map(|path| count(deployment, path));
    let state = if updated < desired {
        format!("{updated} out of {desired} new replicas have been updated")
    } else if total > updated {
        format!("{} old replicas are pending termination", total - updated)
    } else if available < updated {
        format!("{available} of {updated} updated replicas are available")
    } else {
        return Ok(RolloutStatus::complete(format!("deployment {name:?} successfully rolled out")));
    };
    Ok(RolloutStatus::waiting(format!(
        "Waiting for deployment {name:?} rollout to finish: {state}..."
    )))
}

fn daemon_set_status(set: &Value) -> RolloutStatus {
    let name = meta::name(set);
    let [desired, updated, available] = [
        "status.desiredNumberScheduled",
        "status.updatedNumberScheduled",
        "status.numberAvailable",
    ]
    .map(|path| count(set, path));
    let state = if !is_observed(set) {
        return RolloutStatus::waiting("Waiting for daemon set spec update to be observed...");
    } else if updated < desired {
        format!("{updated} out of {desired} new pods have been updated")
    } else if available < desired {
        format!("{available} of {desired} updated pods are available")
    } else {
        return RolloutStatus::complete(format!("daemon set {name:?} successfully rolled out"));
    };
    RolloutStatus::waiting(format!("Waiting for daemon set {name:?} rollout to finish: {state}..."))
}

fn stateful_set_status(set: &Value) -> RolloutStatus {
    let [desired, ready, updated, current] = [
        "spec.replicas",
        "status.readyReplicas",
        "status.updatedReplicas",
        "status.currentReplicas",
    ]
    .map(|path| count(set, path));
    let required = desired - count(set, "spec.updateStrategy.rollingUpdate.partition");
    let is_partitioned = field(set, "spec.updateStrategy.rollingUpdate").is_object();
    let revision = text(set, "/status/updateRevision");
    if !is_observed(set) {
        RolloutStatus::waiting("Waiting for statefulset spec update to be observed...")
    } else if ready < desired {
        RolloutStatus::waiting(format!("Waiting for {} pods to be ready...", desired - ready))
    } else if is_partitioned && updated < required {
        RolloutStatus::waiting(format!(
            "Waiting for partitioned roll out to finish: {updated} out of {required} new pods \
                 have been updated..."
        ))
    } else if is_partitioned {
        RolloutStatus::complete(format!(
            "partitioned roll out complete: {updated} new pods have been updated..."
        ))
    } else if revision != text(set, "/status/currentRevision") {
        RolloutStatus::waiting(format!(
            "waiting for statefulset rolling update to complete {updated} pods at revision \
                 {revision}..."
        ))
    } else {
        RolloutStatus::complete(format!(
            "statefulset rolling update complete {current} pods at revision {revision}..."
        ))
    }
}

//! The binding cycle of one pod: first its volumes and devices, then the binding to the selected
//! node.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use kontiki_api::resources::{NODES, PODS};
use kontiki_client::{
    Client,
    events::{EventType, series::SeriesRecorder},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    bind::{self, BindError},
    cancellation::BindCancellation,
    claims, report,
};
use crate::{
    devices::result::Plan as DevicePlan,
    metrics::{self, ExtensionPoint, Outcome, StatusCode},
    model::{Node, Pod},
    plugins::volume_binding::Plan as VolumePlan,
};

/// The binding cycle of one pod, with its reserved node, volumes and devices.
pub struct BindingCycle {
    pub client: Client,
    pub recorder: SeriesRecorder,
    pub pod: Arc<Pod>,
    /// Name of the selected node.
    pub node: String,
    /// Volumes to bind or provision first.
    pub volumes: VolumePlan,
    /// Devices to allocate first.
    pub devices: DevicePlan,
    /// Limits how many bindings make API requests concurrently.
    pub permits: Arc<Semaphore>,
    /// Serializes writes to each ResourceClaim.
    pub claim_locks: Arc<claims::ClaimLocks>,
    /// Claims whose allocations have been written so far.
    pub written_claims: claims::WrittenClaims,
    /// Cancels this binding.
    pub cancellation: Arc<BindCancellation>,
}

impl BindingCycle {
    /// Whether the pod must wait for storage or DRA drivers, which may take minutes or never
    /// finish.
    pub fn waits_for_drivers(&self) -> bool {
        !self.volumes.is_empty() || self.devices.has_binding_conditions()
    }

    /// Runs PreBind and Bind. If the pod does not wait for drivers, the caller holds
    /// [`Self::outer_permit`]. Otherwise permits are acquired per step and not held while waiting.
    pub async fn run(&self) -> Result<(), BindError> {
        let result = match self.pre_bind().await {
            Ok(()) => self.bind().await,
            failed => failed,
        };
        self.finish(result).await
    }

    /// Releases the devices of a failed binding, and reports the failure.
    pub async fn finish(&self, mut result: Result<(), BindError>) -> Result<(), BindError> {
        if result.is_err() && self.devices.create.is_some() {
            delete_extended_claims(&self.client, &self.pod).await;
        }
        if matches!(result, Err(BindError::Cancelled | BindError::Gang(_))) {
            // Release the devices allocated for this node, because they would make the pod
            // unschedulable on all other nodes.
            claims::release_all(&self.client, &self.pod).await;
            let node = self.client.get::<Node>(NODES, "", &self.node).await;
            if node.is_err_and(|error| error.is_not_found()) {
                result = Err(BindError::NodeNotFound(self.node.clone()));
            }
        }
        if let Err(error) = &result {
            self.report_failure(error).await;
        }
        result
    }

    /// Reports a binding failure, unless the pod is already bound or deleted.
    async fn report_failure(&self, error: &BindError) {
        let client = &self.client;
        let pod = &self.pod;
        let meta = &self.pod.metadata;
        if error.is_conflict_or_not_found() && !self.waits_for_drivers() {
            return;
        }
        let _permit = self.step_permit().await;
        if error.is_conflict_or_not_found() {
            // The conflict or NotFound error may be about a claim or volume while the pod is still
            // pending, so clear the pod's nominated node.
            report::write_status(client, pod, report::nomination_patch(pod, None)).await;
            return;
        }
        match client.get::<Pod>(PODS, &meta.namespace, &meta.name).await {
            // The binding may have succeeded even though its response was lost.
            Ok(current) if !current.spec.node_name.is_empty() => return,
            Err(error) if error.is_not_found() => return,
            _ => {}
        }
        tracing::warn!(
            pod = meta.name,
            namespace = meta.namespace,
            %error,
            "cannot bind the pod; retrying",
        );
        metrics::count_attempt(pod.scheduler(), Outcome::Error, Duration::ZERO);
        let message = match error {
            BindError::Api(_) | BindError::Gang(_) => format!("binding rejected: {error}"),
            BindError::ClaimChanged(_) | BindError::BindingConditions(_) => {
                format!("running PreBind plugin \"DynamicResources\": {error}")
            }
            BindError::Cancelled | BindError::NodeNotFound(_) if self.volumes.is_empty() => {
                format!("running PreBind plugin \"DynamicResources\": {error}")
            }
            _ => format!("running PreBind plugin \"VolumeBinding\": binding volumes: {error}"),
        };
        self.recorder.record(report::pod_event(
            pod,
            EventType::Warning,
            "FailedScheduling",
            "Scheduling",
            &message,
        ));
        report::write_status(
            client,
            pod,
            report::scheduler_error_patch(pod, &message, Timestamp::now()),
        )
        .await;
    }

    async fn step_permit(&self) -> Option<OwnedSemaphorePermit> {
        if self.waits_for_drivers() {
            Arc::clone(&self.permits).acquire_owned().await.ok()
        } else {
            None
        }
    }

    /// The permit that the caller holds. A binding that waits for drivers takes none, so that it
    /// cannot block other bindings.
    pub async fn outer_permit(&self) -> Option<OwnedSemaphorePermit> {
        if self.waits_for_drivers() {
            None
        } else {
            Arc::clone(&self.permits).acquire_owned().await.ok()
        }
    }

    pub async fn pre_bind(&self) -> Result<(), BindError> {
        if self.waits_for_drivers() || !self.devices.is_empty() {
            self.timed(ExtensionPoint::PreBind, self.prepare_volumes_and_devices()).await?;
        }
        Ok(())
    }

    pub async fn bind(&self) -> Result<(), BindError> {
        let _permit = self.step_permit().await;
        if !self.cancellation.commit() {
            return Err(BindError::Cancelled);
        }
        self.timed(ExtensionPoint::Bind, bind::bind_pod(&self.client, &self.pod, &self.node)).await
    }

    /// PreBind: binds the pod's volumes and allocates its devices.
    async fn prepare_volumes_and_devices(&self) -> Result<(), BindError> {
        let client = &self.client;
        let pod = &self.pod;
        let node = &self.node;
        if self.waits_for_drivers() && pod.status.nominated_node_name != *node {
            let _permit = self.step_permit().await;
            report::write_status(client, pod, report::nomination_patch(pod, Some(node))).await;
        }
        if !self.volumes.is_empty() {
            let started_at = Instant::now();
            let permit = self.step_permit().await;
            bind::request_volumes(client, node, &self.volumes).await?;
            drop(permit);
            self.unless_cancelled(bind::wait_for_volumes(client, node, &self.volumes)).await?;
            metrics::observe_volumes(started_at.elapsed());
        }
        let permit = self.step_permit().await;
        let with_conditions =
            claims::allocate(client, pod, &self.devices, &self.claim_locks, &self.written_claims)
                .await?;
        drop(permit);
        if !with_conditions.is_empty() {
            let note = format!("waiting for binding conditions for device on node {node}");

            self.recorder.record(report::pod_event(
                pod,
                EventType::Normal,
                "BindingConditionsPending",
                "Scheduling",
                &note,
            ));
            self.unless_cancelled(claims::wait_for_binding_conditions(
                client,
                pod,
                &with_conditions,
            ))
            .await?;
        }
        Ok(())
    }

    /// Awaits `wait`, unless the binding is cancelled first.
    async fn unless_cancelled(
        &self,
        wait: impl Future<Output = Result<(), BindError>>,
    ) -> Result<(), BindError> {
        tokio::select! {
            result = wait => result,
            () = self.cancellation.cancelled() => Err(BindError::Cancelled),
        }
    }

    /// Records the latency of an extension point, whether it succeeds or fails.
    async fn timed(
        &self,
        point: ExtensionPoint,
        step: impl Future<Output = Result<(), BindError>>,
    ) -> Result<(), BindError> {
        let started_at = Instant::now();
        let result = step.await;
        metrics::observe_extension_point(
            point,
            self.pod.scheduler(),
            StatusCode::from_result(&result),
            started_at.elapsed(),
        );
        result
    }
}

/// Deletes an unbound pod's extended resource claim. If that fails, the pod's next scheduling
/// attempt retries it.
pub async fn delete_extended_claims(client: &Client, pod: &Pod) {
    if let Err(error) = claims::delete_extended_claims(client, pod).await {
        tracing::debug!(
            pod = pod.metadata.name,
            %error,
            "cannot delete the pod's extended resource claim",
        );
    }
}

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
    devices::result::Plan as Devices,
    metrics::{self, ExtensionPoint, Outcome, StepStatus},
    model::{Node, Pod},
    plugins::volume_binding::Plan as Volumes,
};

/// The binding cycle of one pod, with its reserved node, volumes and devices.
pub struct Attempt {
    pub client: Client,
    pub recorder: SeriesRecorder,
    pub pod: Arc<Pod>,
    /// Name of the selected node.
    pub node: String,
    /// Volumes to bind or provision first.
    pub volumes: Volumes,
    /// Devices to allocate first.
    pub devices: Devices,
    /// Limits how many bindings make API requests concurrently.
    pub permits: Arc<Semaphore>,
    /// Serializes writes to each ResourceClaim.
    pub claims: Arc<claims::ClaimLocks>,
    /// Claims whose allocations have been written so far.
    pub given: claims::Given,
    /// Cancels this binding.
    pub cancellation: Arc<BindCancellation>,
}

impl Attempt {
    /// Whether the pod must wait for storage or DRA drivers, which may take minutes or never
    /// finish.
    pub fn waits(&self) -> bool {
        !self.volumes.is_empty() || self.devices.waits()
    }

    /// Runs PreBind and Bind. If the pod does not wait for drivers, the caller holds
    /// [`Self::outer_permit`]. Otherwise permits are acquired per step and not held while waiting.
    pub async fn run(&self) -> Result<(), BindError> {
        let result = match self.pre_bind().await {
            Ok(()) => self.bind().await,
            failed => failed,
        };
        self.conclude(result).await
    }

    /// Releases the devices of a failed binding, and reports the failure.
    pub async fn conclude(&self, mut result: Result<(), BindError>) -> Result<(), BindError> {
        if result.is_err() && self.devices.make.is_some() {
            withdraw(&self.client, &self.pod).await;
        }
        if matches!(result, Err(BindError::Cancelled | BindError::Gang(_))) {
            // Release the devices allocated for this node, because they would make the pod
            // unschedulable on all other nodes.
            claims::give_back(&self.client, &self.pod).await;
            let node = self.client.get::<Node>(NODES, "", &self.node).await;
            if node.is_err_and(|error| error.is_not_found()) {
                result = Err(BindError::NodeGone(self.node.clone()));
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
        if error.is_settled() && !self.waits() {
            return;
        }
        let _turn = self.permit().await;
        if error.is_settled() {
            // The conflict or NotFound error may be about a claim or volume while the pod is still
            // pending, so clear the pod's nominated node.
            report::write(client, pod, report::expected(pod, None)).await;
            return;
        }
        match client.get::<Pod>(PODS, &meta.namespace, &meta.name).await {
            // The binding may have succeeded even though its response was lost.
            Ok(now) if !now.spec.node_name.is_empty() => return,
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
            BindError::Devices(_) | BindError::Preparation(_) => {
                format!("running PreBind plugin \"DynamicResources\": {error}")
            }
            BindError::Cancelled | BindError::NodeGone(_) if self.volumes.is_empty() => {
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
        report::write(client, pod, report::failed(pod, &message, Timestamp::now())).await;
    }

    async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        if self.waits() { Arc::clone(&self.permits).acquire_owned().await.ok() } else { None }
    }

    /// The permit that the caller holds. A binding that waits for drivers takes none, so that it
    /// cannot block other bindings.
    pub async fn outer_permit(&self) -> Option<OwnedSemaphorePermit> {
        if self.waits() { None } else { Arc::clone(&self.permits).acquire_owned().await.ok() }
    }

    pub async fn pre_bind(&self) -> Result<(), BindError> {
        if self.waits() || !self.devices.is_empty() {
            self.timed(ExtensionPoint::PreBind, self.prepare()).await?;
        }
        Ok(())
    }

    pub async fn bind(&self) -> Result<(), BindError> {
        let _turn = self.permit().await;
        if !self.cancellation.commit() {
            return Err(BindError::Cancelled);
        }
        self.timed(ExtensionPoint::Bind, bind::pod(&self.client, &self.pod, &self.node)).await
    }

    /// PreBind: binds the pod's volumes and allocates its devices.
    async fn prepare(&self) -> Result<(), BindError> {
        let client = &self.client;
        let pod = &self.pod;
        let node = &self.node;
        if self.waits() && pod.status.nominated_node_name != *node {
            let _turn = self.permit().await;
            report::write(client, pod, report::expected(pod, Some(node))).await;
        }
        if !self.volumes.is_empty() {
            let began = Instant::now();
            let turn = self.permit().await;
            bind::request_volumes(client, node, &self.volumes).await?;
            drop(turn);
            self.unless_recalled(bind::volumes(client, node, &self.volumes)).await?;
            metrics::observe_volumes(began.elapsed());
        }
        let turn = self.permit().await;
        let prepare =
            claims::allocate(client, pod, &self.devices, &self.claims, &self.given).await?;
        drop(turn);
        if !prepare.is_empty() {
            let note = format!("waiting for binding conditions for device on node {node}");

            self.recorder.record(report::pod_event(
                pod,
                EventType::Normal,
                "BindingConditionsPending",
                "Scheduling",
                &note,
            ));
            self.unless_recalled(claims::ready(client, pod, &prepare)).await?;
        }
        Ok(())
    }

    /// Awaits `wait`, unless the binding is cancelled first.
    async fn unless_recalled(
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
        let began = Instant::now();
        let result = step.await;
        metrics::observe_step(
            point,
            self.pod.scheduler(),
            StepStatus::of(&result),
            began.elapsed(),
        );
        result
    }
}

/// Deletes an unbound pod's extended resource claim. If that fails, the pod's next scheduling
/// attempt retries it.
pub async fn withdraw(client: &Client, pod: &Pod) {
    if let Err(error) = claims::withdraw(client, pod).await {
        tracing::debug!(
            pod = pod.metadata.name,
            %error,
            "cannot delete the pod's extended resource claim",
        );
    }
}

//! Carries out the decisions of [`crate::gang`], with one task at a time for each gang.

use super::bind::GangError;
use crate::model::condition::{ConditionReason, ConditionStatus};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use jiff::Timestamp;
use kontiki_api::{kinds::gang::SCHEDULED, resources::POD_GROUPS};
use kontiki_client::{
    Client, Error, Patch,
    events::{EventType, ObjectReference, series::SeriesRecorder},
};
use serde_json::json;
use tokio::{sync::Semaphore, task::JoinError};

use super::{
    BATCH_TIME, BindResult, Driver, REPORTS_MAX,
    bind::BindError,
    binding_cycle::{BindingCycle, delete_extended_claims},
    claims, report,
};
use crate::{
    cluster::GroupKey,
    gang::{Action, Report},
    metrics::{self, Outcome},
    model::{Pod, pod_group::PodGroup},
    plugins::default_preemption::Preemption,
};

/// The pause after planning gangs is this multiple of its duration, which leaves the rest of the
/// time to other pods.
const DELAY_FACTOR: u32 = 9;
/// Mean backoff after a failed action.
const BACKOFF: Duration = Duration::from_secs(2);

/// One action on a gang, and its result.
pub struct GangTask {
    client: Client,
    recorder: SeriesRecorder,
    report_permits: Arc<Semaphore>,
    key: GroupKey,
    /// Includes the task's own writes.
    group: Option<Arc<PodGroup>>,
    /// Each with its node.
    bindings: Vec<(BindResult, String)>,
    needs_backoff: bool,
}

impl Driver {
    /// Plans gangs for one batch time. A new leader plans all, so that no other pod takes the
    /// capacity of an interrupted binding.
    pub(super) fn plan_gangs(&mut self, is_new_leader: bool) {
        let started_at = Instant::now();
        while let Some(key) = self.gangs.pop(&mut self.cluster, &self.queue, started_at) {
            let now = Instant::now();
            if let Some(action) =
                self.gangs.step(&key, &mut self.cluster, &mut self.queue, &self.schedulers, now)
            {
                self.start_gang_task(key, action, now);
            }
            self.gang_time += now.elapsed();
            if self.gang_time > BATCH_TIME && !is_new_leader {
                self.gangs
                    .pause(Instant::now() + std::mem::take(&mut self.gang_time) * DELAY_FACTOR);
            }
        }
    }

    fn start_gang_task(&mut self, key: GroupKey, action: Action, started_at: Instant) {
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let report_permits = Arc::clone(&self.report_permits);
        let group = self.cluster.groups.get(&key).cloned();
        let first_seen = self.gangs.first_seen(&key).unwrap_or(started_at);
        let task = GangTask {
            client,
            recorder,
            report_permits,
            key,
            group,
            bindings: Vec::new(),
            needs_backoff: false,
        };
        match action {
            Action::Confirm => self.gang_tasks.spawn(task.confirm()),
            Action::RollBack(pods) => self.gang_tasks.spawn(task.roll_back(pods)),
            Action::Bind { pods, is_initial } => {
                let time_per_pod = started_at.elapsed().div_f64(pods.len() as f64);
                let cycles: Vec<_> =
                    pods.into_iter().map(|assumed| self.new_binding_cycle(assumed)).collect();
                let mut stale = Vec::new();
                for (BindingCycle { pod, cancellation, .. }, _) in &cycles {
                    metrics::count_attempt(pod.scheduler(), Outcome::Scheduled, time_per_pod);
                    self.cancellations.insert(pod.metadata.uid.clone(), Arc::clone(cancellation));
                    stale.extend(self.has_stale_claim(pod).then(|| Arc::clone(pod)));
                }
                self.gang_tasks.spawn(task.bind(cycles, stale, is_initial, first_seen))
            }
            Action::Wait(waiting) => {
                let pod = &waiting.pending[0];
                metrics::count_attempt(
                    pod.scheduler(),
                    Outcome::Unschedulable,
                    started_at.elapsed(),
                );
                if !waiting.victims.is_empty() {
                    metrics::count_preemption(Some(waiting.victims.len()));
                }
                let preemptions = waiting
                    .victims
                    .iter()
                    .cloned()
                    .map(|(victim, node)| Preemption { node, victims: vec![victim] });
                let preemptions = preemptions
                    .map(|preemption| self.cancel_waiting_victims(pod, preemption))
                    .collect();
                let stale = waiting
                    .pending
                    .iter()
                    .filter(|pod| self.has_stale_claim(pod))
                    .cloned()
                    .collect();
                self.gang_tasks.spawn(task.report_waiting(waiting, preemptions, stale))
            }
        };
    }

    pub(super) fn on_gang_done(&mut self, result: Result<GangTask, JoinError>, now: Instant) {
        let Ok(GangTask { key, group, bindings, needs_backoff, .. }) = result else { return };
        let mut unbound = Vec::new();
        for (bind_result, node) in bindings {
            self.on_bind_done(&bind_result, now);
            if bind_result.failed && self.cluster.groups.is_unbound(&bind_result.pod) {
                unbound.push((bind_result.pod, node));
            }
        }
        let backoff = needs_backoff.then(|| BACKOFF.mul_f64(rand::random_range(0.75..1.25)));
        self.gangs.finish(&key, unbound, backoff, &mut self.cluster, now);
        if group.is_some() && self.cluster.groups.get(&key).is_some() {
            self.cluster.groups.set(key, group);
        }
    }
}

impl GangTask {
    /// Writes the PodGroup's condition. Fails if the decision was based on an outdated PodGroup.
    async fn set_condition(
        &mut self,
        status: ConditionStatus,
        reason: ConditionReason,
        message: &str,
    ) -> Result<(), Error> {
        let Some(group) = self.group.clone() else { return Ok(()) };
        let meta = &group.metadata;
        let previous = &group.scheduled_condition;
        let since = previous.last_transition_time.clone().filter(|_| previous.status == status);
        let condition = json!({
            "type": SCHEDULED, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": since.unwrap_or_else(|| report::format_time(Timestamp::now())),
        });
        let metadata =
            json!({ "uid": meta.uid, "resourceVersion": meta.resource_version.to_string() });
        let patch = Patch::Strategic(
            json!({ "metadata": metadata, "status": { "conditions": [condition] } }),
        );
        let _permit = self.report_permits.acquire().await;
        let written = self
            .client
            .patch::<PodGroup>(POD_GROUPS, &meta.namespace, &meta.name, Some("status"), patch)
            .await;
        if let Err(error) = &written {
            tracing::info!(
                group = meta.name,
                namespace = meta.namespace,
                %error,
                "cannot write the PodGroup's status; retrying",
            );
            self.needs_backoff = true;
        }
        self.group = Some(Arc::new(written?));
        Ok(())
    }

    /// Records a warning on the PodGroup, from the scheduler of `pod`.
    fn warn(&self, pod: &Pod, reason: &'static str, message: &str) {
        let Some(group) = &self.group else { return };
        let mut event = report::pod_event(pod, EventType::Warning, reason, "Scheduling", message);
        let name = group.metadata.name.clone();
        let uid = group.metadata.uid.clone();
        event.regarding = ObjectReference {
            api_version: POD_GROUPS.api_version(),
            kind: POD_GROUPS.kind.to_owned(),
            name,
            uid,
            ..event.regarding
        };
        self.recorder.record(event);
    }

    async fn confirm(mut self) -> Self {
        drop(
            self.set_condition(
                ConditionStatus::True,
                ConditionReason::Scheduled,
                "The group's minimum is placed.",
            )
            .await,
        );
        self
    }

    /// Binds no pod until the volumes and devices of all are ready. `stale` are the pods with a
    /// claim from an earlier attempt.
    async fn bind(
        mut self,
        cycles: Vec<(BindingCycle, BindResult)>,
        stale: Vec<Arc<Pod>>,
        is_initial: bool,
        first_seen: Instant,
    ) -> Self {
        for pod in &stale {
            delete_extended_claims(&self.client, pod).await;
        }
        let (cycles, results): (Vec<_>, Vec<_>) = cycles.into_iter().unzip();
        let prepared = join_all(cycles.iter().map(|cycle| pre_bind(cycle, &cycles))).await;
        let is_ready = prepared.iter().all(Result::is_ok)
            && cycles.iter().all(|cycle| cycle.cancellation.commit());
        let mut gang_error = (!is_ready).then_some(GangError::Incomplete);
        if is_ready && is_initial {
            let marked = self
                .set_condition(
                    ConditionStatus::False,
                    ConditionReason::Binding,
                    "The pods are being bound.",
                )
                .await;
            gang_error = marked.err().map(|error| GangError::StatusWrite(Arc::new(error)));
        }
        let bound = join_all(
            cycles
                .iter()
                .zip(prepared)
                .map(|(cycle, prepared)| finish_binding(cycle, prepared, gang_error.clone())),
        )
        .await;
        for ((cycle, result), is_bound) in cycles.into_iter().zip(results).zip(bound) {
            let node = cycle.node.clone();
            self.bindings.push((result.complete(cycle, is_bound, first_seen, 1), node));
            self.needs_backoff |= !is_bound;
        }
        if self.needs_backoff { self } else { self.confirm().await }
    }

    async fn report_waiting(
        mut self,
        waiting: Report,
        preemptions: Vec<Preemption>,
        stale: Vec<Arc<Pod>>,
    ) -> Self {
        let first_pod = &waiting.pending[0];
        let message = &waiting.message;
        self.warn(first_pod, "FailedScheduling", message);
        let reason = if waiting.is_interrupted {
            ConditionReason::Binding
        } else {
            ConditionReason::Unschedulable
        };
        drop(self.set_condition(ConditionStatus::False, reason, message).await);
        // Half of the permits stay available to the scheduling loop, which waits for them.
        for pods in waiting.pending.chunks(REPORTS_MAX / 2) {
            join_all(pods.iter().map(|pod| self.mark_unschedulable(pod, &waiting))).await;
        }
        for pod in &stale {
            delete_extended_claims(&self.client, pod).await;
        }
        if let Some((pod, claim)) = &waiting.claim_to_deallocate {
            self.needs_backoff |= claims::release(&self.client, pod, claim).await.is_err();
        }
        for preemption in &preemptions {
            self.needs_backoff |=
                !report::evict_victims(&self.client, &self.recorder, first_pod, preemption).await;
        }
        self
    }

    async fn mark_unschedulable(&self, pod: &Pod, waiting: &Report) {
        self.recorder.record(report::pod_event(
            pod,
            EventType::Warning,
            "FailedScheduling",
            "Scheduling",
            &waiting.message,
        ));
        let nominated = waiting.nominated.get(&pod.metadata.uid).map(String::as_str);
        if let Some(patch) =
            report::unschedulable_patch(pod, &waiting.message, Some(nominated), Timestamp::now())
        {
            let _permit = self.report_permits.acquire().await;
            report::write_status(&self.client, pod, patch).await;
        }
    }

    async fn roll_back(mut self, pods: Vec<Arc<Pod>>) -> Self {
        let message = format!(
            "Evicting {} pod(s), because the rest of PodGroup {} could not be bound; see their \
             events",
            pods.len(),
            self.key.1
        );
        // The backoff lets the cache observe the deletions.
        self.needs_backoff = true;
        if self
            .set_condition(ConditionStatus::False, ConditionReason::Binding, &message)
            .await
            .is_ok()
        {
            self.warn(&pods[0], "RolledBack", &message);
            for pod in &pods {
                if let Err(error) = report::evict(&self.client, pod, &message).await {
                    tracing::warn!(
                        pod = pod.metadata.name,
                        %error,
                        "cannot evict a pod of an incomplete gang",
                    );
                }
            }
        }
        self
    }
}

/// Runs PreBind. A failure ends the waiting of the whole gang.
async fn pre_bind(cycle: &BindingCycle, gang: &[BindingCycle]) -> Result<(), BindError> {
    let _permit = cycle.outer_permit().await;
    cycle.pre_bind().await.inspect_err(|_| {
        for other in gang {
            other.cancellation.cancel();
        }
    })
}

/// Binds a pod, or reports why its gang cannot be bound. Returns whether it is bound.
async fn finish_binding(
    cycle: &BindingCycle,
    prepared: Result<(), BindError>,
    gang_error: Option<GangError>,
) -> bool {
    let _permit = cycle.outer_permit().await;
    let result = match (prepared, gang_error) {
        (Ok(()), None) => cycle.bind().await,
        (Ok(()) | Err(BindError::Cancelled), Some(gang_error)) => Err(BindError::Gang(gang_error)),
        (Err(error), _) => Err(error),
    };
    cycle.finish(result).await.is_ok()
}

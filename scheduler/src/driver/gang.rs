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
    attempt::{Attempt, withdraw},
    bind::BindError,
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
const PAUSE_FACTOR: u32 = 9;
/// Mean backoff after a failed action.
const BACKOFF: Duration = Duration::from_secs(2);

/// One action on a gang, and its result.
pub struct GangTask {
    client: Client,
    recorder: SeriesRecorder,
    reports: Arc<Semaphore>,
    key: GroupKey,
    /// Includes the task's own writes.
    group: Option<Arc<PodGroup>>,
    /// Each with its node.
    bindings: Vec<(BindResult, String)>,
    backs_off: bool,
}

impl Driver {
    /// Plans gangs for one batch time. A new leader plans all, so that no other pod takes the
    /// capacity of an interrupted binding.
    pub(super) fn plan_gangs(&mut self, is_new_leader: bool) {
        let began = Instant::now();
        while let Some(key) = self.gangs.pop(&mut self.cluster, &self.queue, began) {
            let now = Instant::now();
            if let Some(action) =
                self.gangs.step(&key, &mut self.cluster, &mut self.queue, &self.schedulers, now)
            {
                self.start_gang_task(key, action, now);
            }
            self.gang_time += now.elapsed();
            if self.gang_time > BATCH_TIME && !is_new_leader {
                self.gangs
                    .pause(Instant::now() + std::mem::take(&mut self.gang_time) * PAUSE_FACTOR);
            }
        }
    }

    fn start_gang_task(&mut self, key: GroupKey, action: Action, began: Instant) {
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let reports = Arc::clone(&self.reports);
        let group = self.cluster.groups.get(&key).cloned();
        let first = self.gangs.first_seen(&key).unwrap_or(began);
        let task = GangTask {
            client,
            recorder,
            reports,
            key,
            group,
            bindings: Vec::new(),
            backs_off: false,
        };
        match action {
            Action::Confirm => self.gang_tasks.spawn(task.confirm()),
            Action::RollBack(pods) => self.gang_tasks.spawn(task.roll_back(pods)),
            Action::Bind { pods, is_start } => {
                let each = began.elapsed().div_f64(pods.len() as f64);
                let attempts: Vec<_> =
                    pods.into_iter().map(|assumed| self.attempt(assumed)).collect();
                let mut stale = Vec::new();
                for (Attempt { pod, cancellation, .. }, _) in &attempts {
                    metrics::count_attempt(pod.scheduler(), Outcome::Scheduled, each);
                    self.cancellations.insert(pod.metadata.uid.clone(), Arc::clone(cancellation));
                    stale.extend(self.has_stale_claim(pod).then(|| Arc::clone(pod)));
                }
                self.gang_tasks.spawn(task.bind(attempts, stale, is_start, first))
            }
            Action::Wait(waiting) => {
                let pod = &waiting.pending[0];
                metrics::count_attempt(pod.scheduler(), Outcome::Unschedulable, began.elapsed());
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
                self.gang_tasks.spawn(task.wait(waiting, preemptions, stale))
            }
        };
    }

    pub(super) fn on_gang_done(&mut self, result: Result<GangTask, JoinError>, now: Instant) {
        let Ok(GangTask { key, group, bindings, backs_off, .. }) = result else { return };
        let mut unbound = Vec::new();
        for (ended, node) in bindings {
            self.end(&ended, now);
            if ended.failed && self.cluster.groups.is_unbound(&ended.pod) {
                unbound.push((ended.pod, node));
            }
        }
        let backoff = backs_off.then(|| BACKOFF.mul_f64(rand::random_range(0.75..1.25)));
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
        let before = &group.scheduled;
        let since = before.last_transition_time.clone().filter(|_| before.status == status);
        let condition = json!({
            "type": SCHEDULED, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": since.unwrap_or_else(|| report::time(Timestamp::now())),
        });
        let metadata =
            json!({ "uid": meta.uid, "resourceVersion": meta.resource_version.to_string() });
        let patch = Patch::Strategic(
            json!({ "metadata": metadata, "status": { "conditions": [condition] } }),
        );
        let _permit = self.reports.acquire().await;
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
            self.backs_off = true;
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
        attempts: Vec<(Attempt, BindResult)>,
        stale: Vec<Arc<Pod>>,
        is_start: bool,
        first: Instant,
    ) -> Self {
        for pod in &stale {
            withdraw(&self.client, pod).await;
        }
        let (attempts, results): (Vec<_>, Vec<_>) = attempts.into_iter().unzip();
        let prepared = join_all(attempts.iter().map(|attempt| prepare(attempt, &attempts))).await;
        let is_ready = prepared.iter().all(Result::is_ok)
            && attempts.iter().all(|attempt| attempt.cancellation.commit());
        let mut obstacle = (!is_ready).then_some(GangError::Incomplete);
        if is_ready && is_start {
            let marked = self
                .set_condition(
                    ConditionStatus::False,
                    ConditionReason::Binding,
                    "The pods are being bound.",
                )
                .await;
            obstacle = marked.err().map(|error| GangError::StatusWrite(Arc::new(error)));
        }
        let bound = join_all(
            attempts
                .iter()
                .zip(prepared)
                .map(|(attempt, prepared)| complete(attempt, prepared, obstacle.clone())),
        )
        .await;
        for ((attempt, result), is_bound) in attempts.into_iter().zip(results).zip(bound) {
            let node = attempt.node.clone();
            self.bindings.push((result.of(attempt, is_bound, first, 1), node));
            self.backs_off |= !is_bound;
        }
        if self.backs_off { self } else { self.confirm().await }
    }

    async fn wait(
        mut self,
        waiting: Report,
        preemptions: Vec<Preemption>,
        stale: Vec<Arc<Pod>>,
    ) -> Self {
        let first = &waiting.pending[0];
        let message = &waiting.message;
        self.warn(first, "FailedScheduling", message);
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
            withdraw(&self.client, pod).await;
        }
        if let Some((pod, claim)) = &waiting.release {
            self.backs_off |= claims::release(&self.client, pod, claim).await.is_err();
        }
        for preemption in &preemptions {
            self.backs_off |=
                !report::evict_victims(&self.client, &self.recorder, first, preemption).await;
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
            report::unschedulable(pod, &waiting.message, Some(nominated), Timestamp::now())
        {
            let _permit = self.reports.acquire().await;
            report::write(&self.client, pod, patch).await;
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
        self.backs_off = true;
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
async fn prepare(attempt: &Attempt, gang: &[Attempt]) -> Result<(), BindError> {
    let _permit = attempt.outer_permit().await;
    attempt.pre_bind().await.inspect_err(|_| {
        for other in gang {
            other.cancellation.cancel();
        }
    })
}

/// Binds a pod, or reports why its gang cannot be bound. Returns whether it is bound.
async fn complete(
    attempt: &Attempt,
    prepared: Result<(), BindError>,
    obstacle: Option<GangError>,
) -> bool {
    let _permit = attempt.outer_permit().await;
    let result = match (prepared, obstacle) {
        (Ok(()), None) => attempt.bind().await,
        (Ok(()) | Err(BindError::Cancelled), Some(obstacle)) => Err(BindError::Gang(obstacle)),
        (Err(error), _) => Err(error),
    };
    attempt.conclude(result).await.is_ok()
}

//! The scheduling loop: applies watch events, schedules the next pod in the queue, binds in the
//! background and reports failures.

mod bind;
mod binding_cycle;
mod cancellation;
mod claims;
pub(crate) mod event_handlers;
mod gang;
mod informer;
mod preemption;
mod report;
#[cfg(test)]
mod tests;

use crate::model::condition::ConditionType;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use kontiki_client::{
    Client,
    events::{EventType, series::SeriesRecorder},
};
use tokio::{
    sync::{Notify, Semaphore, mpsc},
    task::{JoinError, JoinSet},
};
use tokio_util::sync::CancellationToken;

use self::{
    binding_cycle::{BindingCycle, delete_extended_claims},
    cancellation::BindCancellation,
    event_handlers::Informers,
    preemption::PendingPreemption,
};
use crate::{
    Options,
    cluster::{AssumedPod, AssumedVolume, Cluster},
    cycle::{Decision, Scheduler, SchedulingFailure},
    devices::{self, result::Plan as DevicePlan},
    gang::Gangs,
    hints::Event,
    metrics::{self, ExtensionPoint, Outcome, StatusCode},
    model::{Meta, Pod, storage::Claim},
    plugins::{
        default_preemption::Preemption, dynamic_resources, node_resources_fit, volume_binding::Plan,
    },
    queue::{Queue, QueuedPod},
};

/// Maximum number of concurrent bindings: enough for the store to batch them into few log entries.
const BINDS_MAX: usize = 256;
/// Maximum number of scheduling cycles in a batch. `BATCH_TIME` limits the batch's duration. Watch
/// events are applied between batches.
const BATCH_SIZE: usize = 128;
const BATCH_TIME: Duration = Duration::from_millis(10);
/// Maximum number of concurrent status updates and evictions.
const REPORTS_MAX: usize = 32;
/// Minimum interval for recounting pending pods for metrics. There may be thousands of pods, and
/// events every millisecond.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum sleep when there are no events.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a binding cycle.
struct BindResult {
    pod: Arc<Pod>,
    failed: bool,
    assumed_volumes: Vec<AssumedVolume>,
    /// PVCs that were to be provisioned for the pod's node.
    provisioned_claims: Vec<Arc<Claim>>,
    /// Keys of the assumed device allocations: claim UIDs, or the pod's UID for a generated claim.
    claims: Vec<String>,
    /// The claims whose allocations were written, with their new resource versions.
    written_claims: Vec<Meta>,
}

impl BindResult {
    /// Completes the result of a finished binding cycle, and records a success. `enqueued_at` is
    /// when the pod started to wait.
    fn complete(
        self,
        cycle: BindingCycle,
        is_bound: bool,
        enqueued_at: Instant,
        attempts: u32,
    ) -> Self {
        let BindingCycle { recorder, pod, node, written_claims, .. } = cycle;
        if is_bound {
            let note = format!(
                "Successfully assigned {}/{} to {node}",
                pod.metadata.namespace, pod.metadata.name
            );
            recorder.record(report::pod_event(
                &pod,
                EventType::Normal,
                "Scheduled",
                "Binding",
                &note,
            ));
            metrics::observe_bound(enqueued_at.elapsed(), attempts);
        }
        Self { failed: !is_bound, written_claims: written_claims.into_inner(), ..self }
    }
}

struct Driver {
    client: Client,
    recorder: SeriesRecorder,
    schedulers: Vec<String>,
    cluster: Cluster,
    queue: Queue,
    scheduler: Scheduler,
    bind_permits: Arc<Semaphore>,
    report_permits: Arc<Semaphore>,
    /// Tasks that report unschedulable pods and evict victims. A task returns the preemptor's UID
    /// if an eviction failed.
    report_tasks: JoinSet<Option<String>>,
    claim_locks: Arc<claims::ClaimLocks>,
    bind_result_sender: mpsc::Sender<BindResult>,
    /// Cancellation handles of the bindings that wait for volumes or devices, by pod UID.
    cancellations: HashMap<String, Arc<BindCancellation>>,
    /// Preemptions in progress, by preemptor UID.
    preemptions: HashMap<String, PendingPreemption>,
    gangs: Gangs,
    gang_tasks: JoinSet<gang::GangTask>,
    /// Time spent on planning gangs since the last pause.
    gang_time: Duration,
}

/// Runs the scheduling loop until `cancel` fires.
pub async fn lead(options: Options, cancel: CancellationToken) {
    let changed = Arc::new(Notify::new());
    let mut informers = Informers::start(&options.client, &changed, &cancel);
    let (mut driver, mut bind_results) = Driver::new(options, &cancel);
    let mut metrics_timer = MetricsTimer(Instant::now());
    let work = async {
        informers.synced().await;
        let mut is_new_leader = true;
        loop {
            let now = Instant::now();
            if informers.apply(&mut driver.cluster, &mut driver.queue, &driver.schedulers, now) {
                driver.cancel_orphaned_bindings();
            }
            while let Ok(bind_result) = bind_results.try_recv() {
                driver.on_bind_done(&bind_result, now);
            }
            while let Some(result) = driver.report_tasks.try_join_next() {
                driver.on_report_done(result, now);
            }
            while let Some(result) = driver.gang_tasks.try_join_next() {
                driver.on_gang_done(result, now);
            }
            driver.queue.flush_unschedulable(now);
            driver.cluster.reorder();
            driver.plan_gangs(std::mem::take(&mut is_new_leader));
            if driver.schedule_batch(&cancel).await {
                tokio::task::yield_now().await;
                continue;
            }
            let metrics_delay = metrics_timer.time_until_due(Instant::now());
            if metrics_delay.is_none() {
                let in_gangs = |queue: &str| {
                    if queue == "unschedulable" {
                        driver.gangs.unschedulable_count() as i64
                    } else {
                        0
                    }
                };
                metrics::set_pending(
                    driver.queue.counts().map(|(queue, count)| (queue, count + in_gangs(queue))),
                );
                metrics::set_unschedulable_pods(driver.queue.unschedulable_by_plugin());
            }
            let due = driver.queue.next_due().into_iter().chain(driver.gangs.next_due()).min();
            let wait = due.map_or(IDLE_TIMEOUT, |due| {
                due.saturating_duration_since(Instant::now()).min(IDLE_TIMEOUT)
            });
            let wait = metrics_delay.map_or(wait, |metrics_delay| metrics_delay.min(wait));
            tokio::select! {
                () = changed.notified() => {}
                Some(bind_result) = bind_results.recv() => driver.on_bind_done(&bind_result, Instant::now()),
                Some(result) = driver.report_tasks.join_next() => driver.on_report_done(result, Instant::now()),
                Some(result) = driver.gang_tasks.join_next() => driver.on_gang_done(result, Instant::now()),
                () = tokio::time::sleep(wait.max(Duration::from_millis(1))) => {}
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = cancel.cancelled() => {}
    }
}

/// The earliest time for the next update of the queue metrics.
struct MetricsTimer(Instant);

impl MetricsTimer {
    /// Returns the time until the next update. If it is due, returns `None` and starts a new
    /// interval.
    fn time_until_due(&mut self, now: Instant) -> Option<Duration> {
        if now < self.0 {
            return Some(self.0 - now);
        }
        self.0 = now + METRICS_INTERVAL;
        None
    }
}

impl Driver {
    /// Returns a driver with an empty cache, and the receiver of its binding results.
    fn new(options: Options, cancel: &CancellationToken) -> (Self, mpsc::Receiver<BindResult>) {
        let host = options.identity.split('_').next().unwrap_or_default();
        let recorder = SeriesRecorder::start(options.client.clone(), host, cancel.clone());
        let (bind_result_sender, bind_results) = mpsc::channel(BINDS_MAX);
        let driver = Self {
            client: options.client,
            recorder,
            schedulers: options.scheduler_names,
            cluster: Cluster::default(),
            queue: Queue::default(),
            scheduler: Scheduler::default(),
            bind_permits: Arc::new(Semaphore::new(BINDS_MAX)),
            report_permits: Arc::new(Semaphore::new(REPORTS_MAX)),
            report_tasks: JoinSet::new(),
            claim_locks: Arc::default(),
            bind_result_sender,
            cancellations: HashMap::new(),
            preemptions: HashMap::new(),
            gangs: Gangs::default(),
            gang_tasks: JoinSet::new(),
            gang_time: Duration::ZERO,
        };
        (driver, bind_results)
    }

    /// Schedules one batch of pods from the queue. Returns whether more may be ready.
    async fn schedule_batch(&mut self, cancel: &CancellationToken) -> bool {
        let started_at = Instant::now();
        for _ in 0..BATCH_SIZE {
            let now = Instant::now();
            if now - started_at > BATCH_TIME {
                break;
            }
            let Some(next) = self.queue.pop(now) else { return false };
            if self
                .preemptions
                .get(&next.pod.metadata.uid)
                .is_some_and(|preemption| preemption.is_pending(&next.pod, &self.cluster, now))
            {
                self.queue.postpone(&next.pod.metadata.uid, now);
                continue;
            }
            if devices::has_missing_claims(&next.pod, &self.cluster.devices) {
                // Record no `FailedScheduling` event: the ResourceClaim controller reports its own
                // failures.
                self.queue.park(&next.pod.metadata.uid, dynamic_resources::NAME, Instant::now());
                continue;
            }
            if self.has_stale_claim(&next.pod) {
                self.delete_extended_claims(&next.pod).await;
                continue;
            }
            match self.decide(&next.pod) {
                Decision::Node { name, volumes, devices } => {
                    self.bind(next, name, volumes, devices, cancel).await;
                }
                Decision::Unschedulable(failure) => self.handle_failure(&next, *failure).await,
            }
        }
        true
    }

    fn has_stale_claim(&self, pod: &Pod) -> bool {
        !pod.extended_requests.is_empty()
            && self.cluster.devices.has_extended_claim(&pod.metadata.uid)
    }

    /// Deletes the extended resource claim of an earlier attempt, because the next attempt may need
    /// its devices.
    async fn delete_extended_claims(&mut self, pod: &Arc<Pod>) {
        self.queue.mark_failed(&pod.metadata.uid, Instant::now());
        let Ok(permit) = Arc::clone(&self.report_permits).acquire_owned().await else { return };
        let client = self.client.clone();
        let pod = Arc::clone(pod);
        tokio::spawn(async move {
            delete_extended_claims(&client, &pod).await;
            drop(permit);
        });
    }

    /// Runs a scheduling cycle and records its total and per-extension-point latency.
    fn decide(&mut self, pod: &Arc<Pod>) -> Decision {
        let started_at = Instant::now();
        let mut since = started_at;
        let mut on_extension_point = |point, status| {
            let now = Instant::now();
            metrics::observe_extension_point(point, pod.scheduler(), status, now - since);
            since = now;
        };
        let decision = self.scheduler.decide(pod, &self.cluster, &mut on_extension_point);
        let outcome = if matches!(decision, Decision::Node { .. }) {
            Outcome::Scheduled
        } else {
            Outcome::Unschedulable
        };
        metrics::count_attempt(pod.scheduler(), outcome, started_at.elapsed());
        decision
    }

    /// Assumes the pod in the cache, so that the next cycle accounts for it, and binds it in the
    /// background.
    async fn bind(
        &mut self,
        next: QueuedPod,
        node: String,
        plan: Plan,
        devices: DevicePlan,
        cancel: &CancellationToken,
    ) {
        let started_at = Instant::now();
        self.set_nomination(&next.pod, Some(&node));
        self.cluster.nominate(&next.pod, None);
        let assumed = self.cluster.assume(next.pod, node, plan, devices);
        metrics::observe_extension_point(
            ExtensionPoint::Reserve,
            assumed.pod.scheduler(),
            StatusCode::Success,
            started_at.elapsed(),
        );
        let (cycle, unfinished) = self.new_binding_cycle(assumed);
        if cycle.waits_for_drivers() {
            self.cancellations
                .insert(cycle.pod.metadata.uid.clone(), Arc::clone(&cycle.cancellation));
        }
        let permit = cycle.outer_permit().await;
        let sender = self.bind_result_sender.clone();
        let cancel = cancel.clone();
        tokio::spawn(async move {
            // Abort the binding if the leader Lease is lost.
            let result = tokio::select! {
                result = cycle.run() => result,
                () = cancel.cancelled() => return,
            };
            let result =
                unfinished.complete(cycle, result.is_ok(), next.enqueued_at, next.attempts);
            drop(permit);
            // The send fails only if the scheduling loop has stopped.
            let _ = sender.send(result).await;
        });
    }

    /// Returns the binding cycle of an assumed pod, and the result that [`BindResult::complete`]
    /// completes.
    fn new_binding_cycle(&self, assumed: AssumedPod) -> (BindingCycle, BindResult) {
        let AssumedPod { pod, node, volumes, devices, assumed_volumes, claims } = assumed;
        let provisioned_claims = volumes.provision.clone();
        let result = BindResult {
            pod: Arc::clone(&pod),
            failed: true,
            assumed_volumes,
            provisioned_claims,
            claims,
            written_claims: Vec::new(),
        };
        let cycle = BindingCycle {
            client: self.client.clone(),
            recorder: self.recorder.clone(),
            pod,
            node,
            volumes,
            devices,
            permits: Arc::clone(&self.bind_permits),
            claim_locks: Arc::clone(&self.claim_locks),
            written_claims: claims::WrittenClaims::default(),
            cancellation: Arc::default(),
        };
        (cycle, result)
    }

    /// Handles a binding result. A success is confirmed later by the pod watch. A failure reverts
    /// the assumed state and requeues the pods that were waiting for those resources.
    fn on_bind_done(&mut self, bind_result: &BindResult, now: Instant) {
        self.cancellations.remove(&bind_result.pod.metadata.uid);
        for claim in &bind_result.written_claims {
            if self.cluster.devices.confirm(claim) {
                self.cluster.invalidate();
                self.queue.on_event(&Event::Devices, now);
            }
        }
        if !bind_result.failed {
            return;
        }
        let mut events = Vec::new();
        for assumed_volume in &bind_result.assumed_volumes {
            self.cluster.forget_volume(assumed_volume);
            events.push(Event::Storage);
        }
        events.extend(
            bind_result
                .provisioned_claims
                .iter()
                .filter(|claim| self.cluster.forget_selected_node(claim, &bind_result.pod))
                .map(|_| Event::Storage),
        );
        // Allocations that were already written remain, even though the binding failed.
        for claim in bind_result
            .claims
            .iter()
            .filter(|uid| bind_result.written_claims.iter().all(|written| written.uid != **uid))
        {
            self.cluster.devices.forget(claim);
            self.cluster.invalidate();
            events.push(Event::Devices);
        }
        let uid = &bind_result.pod.metadata.uid;
        if self.queue.is_in_flight(uid) || self.cluster.groups.is_unbound(&bind_result.pod) {
            self.cluster.remove_pod(uid);
            self.queue.mark_failed(uid, now);
            events.push(Event::PodRemoved(Arc::clone(&bind_result.pod)));
        }
        events.iter().for_each(|event| self.queue.on_event(event, now));
    }

    /// Sets or clears a pod's nominated node, and requeues pods that may fit on the previously
    /// nominated node.
    fn set_nomination(&mut self, pod: &Arc<Pod>, node: Option<&str>) {
        self.preemptions.remove(&pod.metadata.uid);
        if self.cluster.nominate(pod, node) {
            self.queue.on_event(&Event::NominationRemoved(Arc::clone(pod)), Instant::now());
        }
    }

    /// Cancels the binding of victims that are still waiting for volumes or devices, so that they
    /// can be scheduled elsewhere. Returns the preemption with the remaining victims.
    fn cancel_waiting_victims(&self, preemptor: &Pod, mut preemption: Preemption) -> Preemption {
        preemption.victims.retain(|victim| {
            let is_cancelled = self
                .cancellations
                .get(&victim.metadata.uid)
                .is_some_and(|cancellation| cancellation.cancel());
            if is_cancelled {
                let preemptor_uid = &preemptor.metadata.uid;
                let node = &preemption.node;
                let note = format!(
                    "Preempted by pod {preemptor_uid} on node {node} (in kube-scheduler memory)."
                );
                self.recorder.record(report::preempted_event(victim, preemptor, &note));
            }
            !is_cancelled
        });
        preemption
    }

    /// Cancels waiting bindings whose pod or node has been deleted, since they can never complete.
    fn cancel_orphaned_bindings(&self) {
        let is_orphaned = |uid: &str| {
            self.cluster.node_name_of(uid).is_none_or(|node| self.cluster.node(node).is_none())
        };
        for (_, cancellation) in self.cancellations.iter().filter(|(uid, _)| is_orphaned(uid)) {
            cancellation.cancel();
        }
    }

    async fn handle_failure(&mut self, next: &QueuedPod, mut failure: SchedulingFailure) {
        let pod = Arc::clone(&next.pod);
        if failure.plugins.contains(node_resources_fit::NAME)
            && self.gangs.reserves_against(pod.spec.priority)
        {
            failure.message += " Some capacity is reserved for a waiting PodGroup.";
        }
        let ran_filters = !failure.is_error && !self.cluster.is_empty();
        let attempted = ran_filters && (failure.preemption.is_some() || failure.clears_nomination);
        if attempted {
            metrics::count_preemption(
                failure.preemption.as_ref().map(|preemption| preemption.victims.len()),
            );
        }
        self.queue.mark_unschedulable(&pod.metadata.uid, failure.plugins, Instant::now());

        self.recorder.record(report::pod_event(
            &pod,
            EventType::Warning,
            "FailedScheduling",
            "Scheduling",
            &failure.message,
        ));
        let mut lower_nominees = Vec::new();
        let nominated = match &failure.preemption {
            Some(preemption) => {
                let has_lower_priority = |other: &&Arc<Pod>| {
                    other.spec.priority < pod.spec.priority && other.spec.group.is_none()
                };
                lower_nominees = self
                    .cluster
                    .nominated(&preemption.node)
                    .iter()
                    .filter(has_lower_priority)
                    .cloned()
                    .collect();
                self.set_nomination(&pod, Some(&preemption.node));
                lower_nominees.iter().for_each(|other| self.set_nomination(other, None));
                let now = Instant::now();
                self.preemptions.retain(|_, pending| !pending.is_expired(now));
                self.preemptions
                    .insert(pod.metadata.uid.clone(), PendingPreemption::new(preemption, now));
                Some(Some(preemption.node.as_str()))
            }
            None if failure.clears_nomination => {
                self.set_nomination(&pod, None);
                Some(None)
            }
            None => None,
        };
        let patch = if failure.is_error {
            Some(report::scheduler_error_patch(&pod, &failure.message, Timestamp::now()))
        } else {
            report::unschedulable_patch(&pod, &failure.message, nominated, Timestamp::now())
        };
        if patch.is_none() && failure.preemption.is_none() && failure.claim_to_deallocate.is_none()
        {
            return;
        }
        let Ok(permit) = Arc::clone(&self.report_permits).acquire_owned().await else { return };
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let SchedulingFailure { message, preemption, claim_to_deallocate, .. } = failure;
        let preemption = preemption.map(|preemption| self.cancel_waiting_victims(&pod, preemption));
        self.report_tasks.spawn(async move {
            if let Some(patch) = patch {
                report::write_status(&client, &pod, patch).await;
            }
            for other in lower_nominees {
                if let Some(patch) = report::unschedulable_patch(
                    &other,
                    &scheduled_message(&other, &message),
                    Some(None),
                    Timestamp::now(),
                ) {
                    report::write_status(&client, &other, patch).await;
                }
            }
            if let Some(claim) = claim_to_deallocate
                && let Err(error) = claims::release(&client, &pod, &claim).await
            {
                tracing::debug!(
                    pod = pod.metadata.name,
                    claim,
                    %error,
                    "cannot release the claim's devices",
                );
            }
            let all_evicted = match preemption {
                Some(preemption) => {
                    report::evict_victims(&client, &recorder, &pod, &preemption).await
                }
                None => true,
            };
            drop(permit);
            (!all_evicted).then(|| pod.metadata.uid.clone())
        });
    }

    /// Handles a finished report task. If an eviction failed, requeues the preemptor, which would
    /// otherwise keep waiting for the victim to terminate.
    fn on_report_done(&mut self, result: Result<Option<String>, JoinError>, now: Instant) {
        if let Ok(Some(uid)) = result {
            self.queue.retry(&uid, now);
        }
    }
}

/// Returns the message of a pod's `PodScheduled` condition, or `default`.
fn scheduled_message(pod: &Pod, default: &str) -> String {
    pod.condition(ConditionType::PodScheduled)
        .map_or_else(|| default.to_owned(), |condition| condition.message.clone())
}

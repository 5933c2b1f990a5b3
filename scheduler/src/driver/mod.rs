//! The scheduling loop: applies watch events, schedules the next pod in the queue, binds in the
//! background and reports failures.

mod attempt;
mod bind;
mod cancellation;
mod claims;
mod gang;
mod inbox;
pub(crate) mod observe;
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
    attempt::{Attempt, withdraw},
    cancellation::BindCancellation,
    observe::Observed,
    preemption::PendingPreemption,
};
use crate::{
    Options,
    cluster::{Assumed, AssumedVolume, Cluster},
    cycle::{Decision, Refused, Scheduler},
    devices::{self, result::Plan as Devices},
    gang::Gangs,
    hints::Event,
    metrics::{self, ExtensionPoint, Outcome, StepStatus},
    model::{Meta, Pod, storage::Claim},
    plugins::{
        default_preemption::Preemption, dynamic_resources, node_resources_fit, volume_binding::Plan,
    },
    queue::{Next, Queue},
};

/// Maximum number of concurrent bindings: enough for the store to batch them into few log entries.
const BINDS_MAX: usize = 256;
/// Maximum number of scheduling cycles in a batch. `BATCH_TIME` limits the batch's duration. Watch
/// events are applied between batches.
const BATCH: usize = 128;
const BATCH_TIME: Duration = Duration::from_millis(10);
/// Maximum number of concurrent status updates and evictions.
const REPORTS_MAX: usize = 32;
/// Minimum interval for recounting pending pods for metrics. There may be thousands of pods, and
/// events every millisecond.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum sleep when there are no events.
const IDLE: Duration = Duration::from_secs(10);

/// The result of a binding cycle.
struct BindResult {
    pod: Arc<Pod>,
    failed: bool,
    assumed_volumes: Vec<AssumedVolume>,
    /// PVCs that were to be provisioned for the pod's node.
    selected: Vec<Arc<Claim>>,
    /// Keys of the assumed device allocations: claim UIDs, or the pod's UID for a generated claim.
    claims: Vec<String>,
    /// The claims whose allocations were written, with their new resource versions.
    given: Vec<Meta>,
}

impl BindResult {
    /// Completes the result of a finished binding cycle, and records a success. `first` is when the
    /// pod started to wait.
    fn of(self, attempt: Attempt, is_bound: bool, first: Instant, attempts: u32) -> Self {
        let Attempt { recorder, pod, node, given, .. } = attempt;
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
            metrics::observe_bound(first.elapsed(), attempts);
        }
        Self { failed: !is_bound, given: given.into_inner(), ..self }
    }
}

struct Driver {
    client: Client,
    recorder: SeriesRecorder,
    schedulers: Vec<String>,
    cluster: Cluster,
    queue: Queue,
    scheduler: Scheduler,
    binds: Arc<Semaphore>,
    reports: Arc<Semaphore>,
    /// Tasks that report unschedulable pods and evict victims. A task returns the preemptor's UID
    /// if an eviction failed.
    report_tasks: JoinSet<Option<String>>,
    claims: Arc<claims::ClaimLocks>,
    ended: mpsc::Sender<BindResult>,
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
    let mut observed = Observed::open(&options.client, &changed, &cancel);
    let (mut driver, mut endings) = Driver::new(options, &cancel);
    let mut pace = Pace(Instant::now());
    let work = async {
        observed.synced().await;
        let mut is_new_leader = true;
        loop {
            let now = Instant::now();
            if observed.apply(&mut driver.cluster, &mut driver.queue, &driver.schedulers, now) {
                driver.cancel_orphaned_bindings();
            }
            while let Ok(ended) = endings.try_recv() {
                driver.end(&ended, now);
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
            if driver.batch(&cancel).await {
                tokio::task::yield_now().await;
                continue;
            }
            let rest = pace.rest(Instant::now());
            if rest.is_none() {
                let in_gangs = |queue: &str| {
                    if queue == "unschedulable" { driver.gangs.unschedulable() as i64 } else { 0 }
                };
                metrics::set_pending(
                    driver.queue.counts().map(|(queue, count)| (queue, count + in_gangs(queue))),
                );
                metrics::set_refusing(driver.queue.refusing());
            }
            let due = driver.queue.due().into_iter().chain(driver.gangs.due()).min();
            let wait =
                due.map_or(IDLE, |due| due.saturating_duration_since(Instant::now()).min(IDLE));
            let wait = rest.map_or(wait, |rest| rest.min(wait));
            tokio::select! {
                () = changed.notified() => {}
                Some(ended) = endings.recv() => driver.end(&ended, Instant::now()),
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
struct Pace(Instant);

impl Pace {
    /// Returns the time until the next update. If it is due, returns `None` and starts a new
    /// interval.
    fn rest(&mut self, now: Instant) -> Option<Duration> {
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
        let (ended, endings) = mpsc::channel(BINDS_MAX);
        let driver = Self {
            client: options.client,
            recorder,
            schedulers: options.scheduler_names,
            cluster: Cluster::default(),
            queue: Queue::default(),
            scheduler: Scheduler::default(),
            binds: Arc::new(Semaphore::new(BINDS_MAX)),
            reports: Arc::new(Semaphore::new(REPORTS_MAX)),
            report_tasks: JoinSet::new(),
            claims: Arc::default(),
            ended,
            cancellations: HashMap::new(),
            preemptions: HashMap::new(),
            gangs: Gangs::default(),
            gang_tasks: JoinSet::new(),
            gang_time: Duration::ZERO,
        };
        (driver, endings)
    }

    /// Schedules one batch of pods from the queue. Returns whether more may be ready.
    async fn batch(&mut self, cancel: &CancellationToken) -> bool {
        let began = Instant::now();
        for _ in 0..BATCH {
            let now = Instant::now();
            if now - began > BATCH_TIME {
                break;
            }
            let Some(next) = self.queue.pop(now) else { return false };
            if self
                .preemptions
                .get(&next.pod.metadata.uid)
                .is_some_and(|room| room.is_pending(&next.pod, &self.cluster, now))
            {
                self.queue.postpone(&next.pod.metadata.uid, now);
                continue;
            }
            if devices::are_to_come(&next.pod, &self.cluster.devices) {
                // Record no `FailedScheduling` event: the ResourceClaim controller reports its own
                // failures.
                self.queue.set_aside(
                    &next.pod.metadata.uid,
                    dynamic_resources::NAME,
                    Instant::now(),
                );
                continue;
            }
            if self.has_stale_claim(&next.pod) {
                self.withdraw(&next.pod).await;
                continue;
            }
            match self.decide(&next.pod) {
                Decision::Node { name, volumes, devices } => {
                    self.bind(next, name, volumes, devices, cancel).await
                }
                Decision::Refused(refused) => self.refuse(&next, *refused).await,
            }
        }
        true
    }

    fn has_stale_claim(&self, pod: &Pod) -> bool {
        !pod.extended.is_empty() && self.cluster.devices.has_extended(&pod.metadata.uid)
    }

    /// Deletes the extended resource claim of an earlier attempt, because the next attempt may need
    /// its devices.
    async fn withdraw(&mut self, pod: &Arc<Pod>) {
        self.queue.failed(&pod.metadata.uid, Instant::now());
        let Ok(permit) = Arc::clone(&self.reports).acquire_owned().await else { return };
        let client = self.client.clone();
        let pod = Arc::clone(pod);
        tokio::spawn(async move {
            withdraw(&client, &pod).await;
            drop(permit);
        });
    }

    /// Runs a scheduling cycle and records its total and per-extension-point latency.
    fn decide(&mut self, pod: &Arc<Pod>) -> Decision {
        let began = Instant::now();
        let mut since = began;
        let mut ended = |point, status| {
            let now = Instant::now();
            metrics::observe_step(point, pod.scheduler(), status, now - since);
            since = now;
        };
        let decision = self.scheduler.decide(pod, &self.cluster, &mut ended);
        let outcome = if matches!(decision, Decision::Node { .. }) {
            Outcome::Scheduled
        } else {
            Outcome::Unschedulable
        };
        metrics::count_attempt(pod.scheduler(), outcome, began.elapsed());
        decision
    }

    /// Assumes the pod in the cache, so that the next cycle accounts for it, and binds it in the
    /// background.
    async fn bind(
        &mut self,
        next: Next,
        node: String,
        plan: Plan,
        devices: Devices,
        cancel: &CancellationToken,
    ) {
        let began = Instant::now();
        self.expect(&next.pod, Some(&node));
        self.cluster.nominate(&next.pod, None);
        let assumed = self.cluster.assume(next.pod, node, plan, devices);
        metrics::observe_step(
            ExtensionPoint::Reserve,
            assumed.pod.scheduler(),
            StepStatus::Success,
            began.elapsed(),
        );
        let (attempt, unfinished) = self.attempt(assumed);
        if attempt.waits() {
            self.cancellations
                .insert(attempt.pod.metadata.uid.clone(), Arc::clone(&attempt.cancellation));
        }
        let permit = attempt.outer_permit().await;
        let ended = self.ended.clone();
        let cancel = cancel.clone();
        tokio::spawn(async move {
            // Abort the binding if the leader Lease is lost.
            let result = tokio::select! {
                result = attempt.run() => result,
                () = cancel.cancelled() => return,
            };
            let result = unfinished.of(attempt, result.is_ok(), next.first, next.attempts);
            drop(permit);
            // The send fails only if the scheduling loop has stopped.
            let _ = ended.send(result).await;
        });
    }

    /// Returns the binding cycle of an assumed pod, and the result that [`BindResult::of`]
    /// completes.
    fn attempt(&self, assumed: Assumed) -> (Attempt, BindResult) {
        let Assumed { pod, node, volumes, devices, promises: assumed_volumes, claims } = assumed;
        let selected = volumes.provision.clone();
        let result = BindResult {
            pod: Arc::clone(&pod),
            failed: true,
            assumed_volumes,
            selected,
            claims,
            given: Vec::new(),
        };
        let attempt = Attempt {
            client: self.client.clone(),
            recorder: self.recorder.clone(),
            pod,
            node,
            volumes,
            devices,
            permits: Arc::clone(&self.binds),
            claims: Arc::clone(&self.claims),
            given: claims::Given::default(),
            cancellation: Arc::default(),
        };
        (attempt, result)
    }

    /// Handles a binding result. A success is confirmed later by the pod watch. A failure reverts
    /// the assumed state and requeues the pods that were waiting for those resources.
    fn end(&mut self, ended: &BindResult, now: Instant) {
        self.cancellations.remove(&ended.pod.metadata.uid);
        for claim in &ended.given {
            if self.cluster.devices.confirm(claim) {
                self.cluster.touch();
                self.queue.event(&Event::Devices, now);
            }
        }
        if !ended.failed {
            return;
        }
        let mut events = Vec::new();
        for promise in &ended.assumed_volumes {
            self.cluster.take_back(promise);
            events.push(Event::Storage);
        }
        events.extend(
            ended
                .selected
                .iter()
                .filter(|claim| self.cluster.deselect(claim, &ended.pod))
                .map(|_| Event::Storage),
        );
        // Allocations that were already written remain, even though the binding failed.
        for claim in
            ended.claims.iter().filter(|uid| ended.given.iter().all(|given| given.uid != **uid))
        {
            self.cluster.devices.take_back(claim);
            self.cluster.touch();
            events.push(Event::Devices);
        }
        let uid = &ended.pod.metadata.uid;
        if self.queue.is_in_flight(uid) || self.cluster.groups.is_unbound(&ended.pod) {
            self.cluster.displace(uid);
            self.queue.failed(uid, now);
            events.push(Event::PodLeft(Arc::clone(&ended.pod)));
        }
        events.iter().for_each(|event| self.queue.event(event, now));
    }

    /// Sets or clears a pod's nominated node, and requeues pods that may fit on the previously
    /// nominated node.
    fn expect(&mut self, pod: &Arc<Pod>, node: Option<&str>) {
        self.preemptions.remove(&pod.metadata.uid);
        if self.cluster.nominate(pod, node) {
            self.queue.event(&Event::PodUnawaited(Arc::clone(pod)), Instant::now());
        }
    }

    /// Cancels the binding of victims that are still waiting for volumes or devices, so that they
    /// can be scheduled elsewhere. Returns the preemption with the remaining victims.
    fn cancel_waiting_victims(&self, preemptor: &Pod, mut preemption: Preemption) -> Preemption {
        preemption.victims.retain(|victim| {
            let is_called =
                self.cancellations.get(&victim.metadata.uid).is_some_and(|recall| recall.cancel());
            if is_called {
                let by = &preemptor.metadata.uid;
                let node = &preemption.node;
                let note =
                    format!("Preempted by pod {by} on node {node} (in kube-scheduler memory).");
                self.recorder.record(report::preempted(victim, preemptor, &note));
            }
            !is_called
        });
        preemption
    }

    /// Cancels waiting bindings whose pod or node has been deleted, since they can never complete.
    fn cancel_orphaned_bindings(&self) {
        let is_lost = |uid: &str| {
            self.cluster.place_of(uid).is_none_or(|node| self.cluster.node(node).is_none())
        };
        for (_, recall) in self.cancellations.iter().filter(|(uid, _)| is_lost(uid)) {
            recall.cancel();
        }
    }

    async fn refuse(&mut self, next: &Next, mut refused: Refused) {
        let pod = Arc::clone(&next.pod);
        if refused.plugins.contains(node_resources_fit::NAME)
            && self.gangs.reserves_against(pod.spec.priority)
        {
            refused.message += " Some capacity is reserved for a waiting PodGroup.";
        }
        let looked = !refused.is_undecided && !self.cluster.is_empty();
        let attempted = looked && (refused.preemption.is_some() || refused.forgets_nomination);
        if attempted {
            metrics::count_preemption(
                refused.preemption.as_ref().map(|preemption| preemption.victims.len()),
            );
        }
        self.queue.refused(&pod.metadata.uid, refused.plugins, Instant::now());

        self.recorder.record(report::pod_event(
            &pod,
            EventType::Warning,
            "FailedScheduling",
            "Scheduling",
            &refused.message,
        ));
        let mut withdrawn = Vec::new();
        let nominated = match &refused.preemption {
            Some(preemption) => {
                let less = |other: &&Arc<Pod>| {
                    other.spec.priority < pod.spec.priority && other.spec.group.is_none()
                };
                withdrawn =
                    self.cluster.nominated(&preemption.node).iter().filter(less).cloned().collect();
                self.expect(&pod, Some(&preemption.node));
                withdrawn.iter().for_each(|other| self.expect(other, None));
                let now = Instant::now();
                self.preemptions.retain(|_, room| !room.is_over(now));
                self.preemptions
                    .insert(pod.metadata.uid.clone(), PendingPreemption::new(preemption, now));
                Some(Some(preemption.node.as_str()))
            }
            None if refused.forgets_nomination => {
                self.expect(&pod, None);
                Some(None)
            }
            None => None,
        };
        let patch = if refused.is_undecided {
            Some(report::failed(&pod, &refused.message, Timestamp::now()))
        } else {
            report::unschedulable(&pod, &refused.message, nominated, Timestamp::now())
        };
        if patch.is_none() && refused.preemption.is_none() && refused.release.is_none() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.reports).acquire_owned().await else { return };
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let Refused { message, preemption, release, .. } = refused;
        let preemption = preemption.map(|preemption| self.cancel_waiting_victims(&pod, preemption));
        self.report_tasks.spawn(async move {
            if let Some(patch) = patch {
                report::write(&client, &pod, patch).await;
            }
            for other in withdrawn {
                if let Some(patch) = report::unschedulable(
                    &other,
                    &message_of(&other, &message),
                    Some(None),
                    Timestamp::now(),
                ) {
                    report::write(&client, &other, patch).await;
                }
            }
            if let Some(claim) = release
                && let Err(error) = claims::release(&client, &pod, &claim).await
            {
                tracing::debug!(
                    pod = pod.metadata.name,
                    claim,
                    %error,
                    "cannot release the claim's devices",
                );
            }
            let all_go = match preemption {
                Some(preemption) => {
                    report::evict_victims(&client, &recorder, &pod, &preemption).await
                }
                None => true,
            };
            drop(permit);
            (!all_go).then(|| pod.metadata.uid.clone())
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

/// Returns the message of a pod's `PodScheduled` condition, or `otherwise`.
fn message_of(pod: &Pod, otherwise: &str) -> String {
    pod.condition(ConditionType::PodScheduled)
        .map_or_else(|| otherwise.to_owned(), |condition| condition.message.clone())
}

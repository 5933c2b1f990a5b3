//! The scheduling loop: applies watch events, schedules the next pod in the queue, binds in the background and reports failures.

mod attempt;
mod bind;
mod cancellation;
mod claims;
mod inbox;
pub(crate) mod observe;
mod preemption;
mod report;
#[cfg(test)]
mod tests;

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
    cluster::{AssumedVolume, Cluster},
    cycle::{Decision, Refused, Scheduler},
    devices::{self, result::Plan as Devices},
    hints::Event,
    metrics::{self, ExtensionPoint, Outcome, StepStatus},
    model::{Meta, Pod, storage::Claim},
    plugins::{default_preemption::Preemption, dynamic_resources, volume_binding::Plan},
    queue::{Next, Queue},
};

/// Bindings on their way at the same time: enough that the store groups them into few entries of its log.
const BINDS_MAX: usize = 256;
/// Decisions between two looks at the news, and how long they may take.
const BATCH: usize = 128;
const BATCH_TIME: Duration = Duration::from_millis(10);
/// Statuses and evictions on their way at the same time.
const REPORTS_MAX: usize = 32;
/// How often the pods that wait are counted for metrics: there may be many thousands, and news every millisecond.
const COUNT: Duration = Duration::from_secs(1);
/// Wait without any news.
const IDLE: Duration = Duration::from_secs(10);

/// How a binding went.
struct Ended {
    pod: Arc<Pod>,
    failed: bool,
    promises: Vec<AssumedVolume>,
    /// Claims whose volumes were to be made for the pod's node.
    selected: Vec<Arc<Claim>>,
    /// UIDs of claims that were promised devices, or of the pod for which one is made.
    claims: Vec<String>,
    /// Those of these claims that got their devices, as they were written.
    given: Vec<Meta>,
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
    /// Refusals that are being told. One ends with the UID of its pod if room could not be made for that.
    telling: JoinSet<Option<String>>,
    claims: Arc<claims::ClaimLocks>,
    ended: mpsc::Sender<Ended>,
    /// Pods that wait for volumes or devices, by UID: they can be called back.
    recalls: HashMap<String, Arc<BindCancellation>>,
    /// Room that is being made, by the UID of the pod that it is for.
    rooms: HashMap<String, PendingPreemption>,
}

/// Schedules until `cancel`.
pub async fn lead(options: Options, cancel: CancellationToken) {
    let changed = Arc::new(Notify::new());
    let mut observed = Observed::open(&options.client, &changed, &cancel);
    let (mut driver, mut endings) = Driver::new(options, &cancel);
    let mut pace = Pace(Instant::now());
    let work = async {
        observed.synced().await;
        loop {
            let now = Instant::now();
            if observed.apply(&mut driver.cluster, &mut driver.queue, &driver.schedulers, now) {
                driver.call_back_lost();
            }
            while let Ok(ended) = endings.try_recv() {
                driver.end(&ended, now);
            }
            while let Some(told) = driver.telling.try_join_next() {
                driver.told(told, now);
            }
            driver.queue.tire(now);
            driver.cluster.reorder();
            if driver.batch(&cancel).await {
                tokio::task::yield_now().await;
                continue;
            }
            let rest = pace.rest(Instant::now());
            if rest.is_none() {
                metrics::set_pending(driver.queue.counts());
                metrics::set_refusing(driver.queue.refusing());
            }
            let wait = driver.queue.due().map_or(IDLE, |due| due.saturating_duration_since(Instant::now()).min(IDLE));
            let wait = rest.map_or(wait, |rest| rest.min(wait));
            tokio::select! {
                () = changed.notified() => {}
                Some(ended) = endings.recv() => driver.end(&ended, Instant::now()),
                Some(told) = driver.telling.join_next() => driver.told(told, Instant::now()),
                () = tokio::time::sleep(wait.max(Duration::from_millis(1))) => {}
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = cancel.cancelled() => {}
    }
}

/// When pods may be counted next.
struct Pace(Instant);

impl Pace {
    /// How long counting has to wait; `None` where it is due, which it then is not for a while.
    fn rest(&mut self, now: Instant) -> Option<Duration> {
        if now < self.0 {
            return Some(self.0 - now);
        }
        self.0 = now + COUNT;
        None
    }
}

impl Driver {
    /// One that knows of nothing, and how it hears of bindings that have ended.
    fn new(options: Options, cancel: &CancellationToken) -> (Self, mpsc::Receiver<Ended>) {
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
            telling: JoinSet::new(),
            claims: Arc::default(),
            ended,
            recalls: HashMap::new(),
            rooms: HashMap::new(),
        };
        (driver, endings)
    }

    /// Decides on the pods whose turn it is; says whether there may be more.
    async fn batch(&mut self, cancel: &CancellationToken) -> bool {
        let began = Instant::now();
        for _ in 0..BATCH {
            let now = Instant::now();
            if now - began > BATCH_TIME {
                break;
            }
            let Some(next) = self.queue.pop(now) else { return false };
            if self.rooms.get(&next.pod.metadata.uid).is_some_and(|room| room.is_to_come(&next.pod, &self.cluster, now)) {
                self.queue.postpone(&next.pod.metadata.uid, now);
                continue;
            }
            if devices::are_to_come(&next.pod, &self.cluster.devices) {
                // Whoever makes them says so if he cannot.
                self.queue.set_aside(&next.pod.metadata.uid, dynamic_resources::NAME, Instant::now());
                continue;
            }
            if !next.pod.extended.is_empty() && self.cluster.devices.has_extended(&next.pod.metadata.uid) {
                self.withdraw(&next.pod).await;
                continue;
            }
            match self.decide(&next.pod) {
                Decision::Node { name, volumes, devices } => self.bind(next, name, volumes, devices, cancel).await,
                Decision::Refused(refused) => self.refuse(&next, *refused).await,
            }
        }
        true
    }

    /// Deletes the claim that an earlier attempt has left, whose devices the next may need.
    async fn withdraw(&mut self, pod: &Arc<Pod>) {
        self.queue.failed(&pod.metadata.uid, Instant::now());
        let Ok(permit) = Arc::clone(&self.reports).acquire_owned().await else { return };
        let (client, pod) = (self.client.clone(), Arc::clone(pod));
        tokio::spawn(async move {
            withdraw(&client, &pod).await;
            drop(permit);
        });
    }

    /// Decides, and takes note of how long that took, and each step of it.
    fn decide(&mut self, pod: &Arc<Pod>) -> Decision {
        let began = Instant::now();
        let mut since = began;
        let mut ended = |point, status| {
            let now = Instant::now();
            metrics::observe_step(point, pod.scheduler(), status, now - since);
            since = now;
        };
        let decision = self.scheduler.decide(pod, &self.cluster, &mut ended);
        let outcome = if matches!(decision, Decision::Node { .. }) { Outcome::Scheduled } else { Outcome::Unschedulable };
        metrics::count_attempt(pod.scheduler(), outcome, began.elapsed());
        decision
    }

    /// Binds in the background: the next decision counts on it.
    async fn bind(&mut self, next: Next, node: String, plan: Plan, devices: Devices, cancel: &CancellationToken) {
        let (pod, began) = (next.pod, Instant::now());
        self.cluster.place(Arc::clone(&pod), &node);
        self.expect(&pod, Some(&node));
        self.cluster.nominate(&pod, None);
        let promises: Vec<AssumedVolume> = plan.bind.iter().map(|(claim, volume)| self.cluster.promise(volume, claim)).collect();
        plan.provision.iter().for_each(|claim| self.cluster.select(claim, &node, &pod));
        let selected = plan.provision.clone();
        let mut claims = Vec::new();
        for (claim, devices, _) in &devices.allocate {
            self.cluster.devices.promise(&claim.metadata.uid, devices.clone());
            claims.push(claim.metadata.uid.clone());
        }
        if let Some(made) = &devices.make {
            self.cluster.devices.promise(&pod.metadata.uid, made.devices.clone());
            claims.push(pod.metadata.uid.clone());
        }
        if !claims.is_empty() {
            self.cluster.touch();
        }
        metrics::observe_step(ExtensionPoint::Reserve, pod.scheduler(), StepStatus::Success, began.elapsed());
        let (client, recorder, turns) = (self.client.clone(), self.recorder.clone(), Arc::clone(&self.binds));
        let recall = Arc::<BindCancellation>::default();
        let attempt = Attempt {
            client,
            recorder,
            pod,
            node,
            volumes: plan,
            devices,
            turns,
            claims: Arc::clone(&self.claims),
            given: claims::Given::default(),
            recall: Arc::clone(&recall),
        };
        if attempt.waits() {
            self.recalls.insert(attempt.pod.metadata.uid.clone(), recall);
        }
        // Nobody waits for those who wait for drivers: there are at most as many as there are pods.
        let permit = if attempt.waits() { None } else { Arc::clone(&self.binds).acquire_owned().await.ok() };
        let (ended, cancel) = (self.ended.clone(), cancel.clone());
        tokio::spawn(async move {
            // What was begun under a Lease does not go on without it.
            let result = tokio::select! {
                result = attempt.run() => result,
                () = cancel.cancelled() => return,
            };
            let Attempt { recorder, pod, node, given, .. } = attempt;
            let failed = result.is_err();
            if !failed {
                let meta = &pod.metadata;
                let note = format!("Successfully assigned {}/{} to {node}", meta.namespace, meta.name);
                recorder.record(report::happening(&pod, EventType::Normal, ("Scheduled", "Binding"), &note));
                metrics::observe_bound(next.first.elapsed(), next.attempts);
            }
            drop(permit);
            // Without a receiver nobody schedules any more.
            let _ = ended.send(Ended { pod, failed, promises, selected, claims, given: given.into_inner() }).await;
        });
    }

    /// Takes note of how a binding went. One that came about will be seen in the pod itself; what another gives back others may have
    /// waited for.
    fn end(&mut self, ended: &Ended, now: Instant) {
        self.recalls.remove(&ended.pod.metadata.uid);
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
        for promise in &ended.promises {
            self.cluster.take_back(promise);
            events.push(Event::Storage);
        }
        events.extend(ended.selected.iter().filter(|claim| self.cluster.deselect(claim, &ended.pod)).map(|_| Event::Storage));
        // A claim keeps what it got, whatever has become of the pod.
        for claim in ended.claims.iter().filter(|uid| ended.given.iter().all(|given| given.uid != **uid)) {
            self.cluster.devices.take_back(claim);
            self.cluster.touch();
            events.push(Event::Devices);
        }
        let uid = &ended.pod.metadata.uid;
        if self.queue.is_in_flight(uid) {
            self.cluster.displace(uid);
            self.queue.failed(uid, now);
            events.push(Event::PodLeft(Arc::clone(&ended.pod)));
        }
        events.iter().for_each(|event| self.queue.event(event, now));
    }

    /// Keeps a node for a pod, or none. Others may have what was kept for it elsewhere.
    fn expect(&mut self, pod: &Arc<Pod>, node: Option<&str>) {
        self.rooms.remove(&pod.metadata.uid);
        if self.cluster.nominate(pod, node) {
            self.queue.event(&Event::PodUnawaited(Arc::clone(pod)), Instant::now());
        }
    }

    /// Calls back those who are to make room and still wait for volumes or devices: they may go elsewhere. Leaves the others.
    fn call_back(&self, preemptor: &Pod, mut preemption: Preemption) -> Preemption {
        preemption.victims.retain(|victim| {
            let is_called = self.recalls.get(&victim.metadata.uid).is_some_and(|recall| recall.call());
            if is_called {
                let (by, node) = (&preemptor.metadata.uid, &preemption.node);
                let note = format!("Preempted by pod {by} on node {node} (in kube-scheduler memory).");
                self.recorder.record(report::preempted(victim, preemptor, &note));
            }
            !is_called
        });
        preemption
    }

    /// Calls back those who wait for volumes or devices on a node that is gone, or are gone themselves: nothing will come any more.
    fn call_back_lost(&self) {
        let is_lost = |uid: &str| self.cluster.place_of(uid).is_none_or(|node| self.cluster.node(node).is_none());
        for (_, recall) in self.recalls.iter().filter(|(uid, _)| is_lost(uid)) {
            recall.call();
        }
    }

    async fn refuse(&mut self, next: &Next, refused: Refused) {
        let pod = Arc::clone(&next.pod);
        let looked = !refused.is_undecided && !self.cluster.is_empty();
        let attempted = looked && (refused.preemption.is_some() || refused.forgets_nomination);
        if attempted {
            metrics::count_preemption(refused.preemption.as_ref().map(|preemption| preemption.victims.len()));
        }
        self.queue.refused(&pod.metadata.uid, refused.plugins, Instant::now());
        let why = ("FailedScheduling", "Scheduling");
        self.recorder.record(report::happening(&pod, EventType::Warning, why, &refused.message));
        let mut withdrawn = Vec::new();
        let nominated = match &refused.preemption {
            Some(preemption) => {
                let less = |other: &&Arc<Pod>| other.spec.priority < pod.spec.priority;
                withdrawn = self.cluster.nominated(&preemption.node).iter().filter(less).cloned().collect();
                self.expect(&pod, Some(&preemption.node));
                withdrawn.iter().for_each(|other| self.expect(other, None));
                let now = Instant::now();
                self.rooms.retain(|_, room| !room.is_over(now));
                self.rooms.insert(pod.metadata.uid.clone(), PendingPreemption::new(preemption, now));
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
        let (client, recorder) = (self.client.clone(), self.recorder.clone());
        let Refused { message, preemption, release, .. } = refused;
        let preemption = preemption.map(|preemption| self.call_back(&pod, preemption));
        self.telling.spawn(async move {
            if let Some(patch) = patch {
                report::write(&client, &pod, patch).await;
            }
            for other in withdrawn {
                if let Some(patch) = report::unschedulable(&other, &message_of(&other, &message), Some(None), Timestamp::now()) {
                    report::write(&client, &other, patch).await;
                }
            }
            if let Some(claim) = release
                && let Err(error) = claims::release(&client, &pod, &claim).await
            {
                tracing::debug!(pod = pod.metadata.name, claim, %error, "cannot release the claim's devices");
            }
            let all_go = match preemption {
                Some(preemption) => report::make_room(&client, &recorder, &pod, &preemption).await,
                None => true,
            };
            drop(permit);
            (!all_go).then(|| pod.metadata.uid.clone())
        });
    }

    /// Takes note that a refusal was told. A pod for which somebody could not be made to go would wait for that in vain.
    fn told(&mut self, told: Result<Option<String>, JoinError>, now: Instant) {
        if let Ok(Some(uid)) = told {
            self.queue.retry(&uid, now);
        }
    }
}

/// What a pod was told before.
fn message_of(pod: &Pod, otherwise: &str) -> String {
    pod.condition("PodScheduled").map_or_else(|| otherwise.to_owned(), |condition| condition.message.clone())
}

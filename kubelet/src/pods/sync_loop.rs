//! The sync loop of a pod's worker: observe, plan, act, report, wait.
//!
//! It reacts to API updates, runtime events and probe results, and reconciles the pod until its cleanup is complete.
//! Invariant: deleting a pod or shortening its grace period never waits for the actions of a sync in progress.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    model,
    plan::Plan,
    reporter,
    resize::Allocation,
    worker::{Desired, Worker},
};
use crate::metrics;

/// Without news a worker looks again after this time: volumes are refreshed, losses noticed.
const RESYNC: Duration = Duration::from_secs(60);

/// What a worker keeps from round to round.
struct SyncState {
    /// The pod as the last round had it.
    seen: Arc<Pod>,
    /// The pod's status as it is, for the reporter.
    status: watch::Sender<Value>,
    /// The one that the API has got.
    sent: watch::Receiver<Value>,
    /// Set to have it sent once more.
    again: Arc<AtomicBool>,
    /// As what the next round is counted.
    operation: &'static str,
    volumes: Volumes,
}

/// Volumes that are brought up to date now and then. Their drivers may take minutes, and the pod's owner is heard meanwhile.
struct Volumes {
    refresh: JoinSet<()>,
    refreshed: Instant,
    /// Whether something has changed since that was begun.
    is_due: bool,
    /// Whether they were given back, for the pod is over.
    are_back: bool,
}

impl SyncState {
    fn new(seen: Arc<Pod>, status: watch::Sender<Value>, sent: watch::Receiver<Value>, again: Arc<AtomicBool>) -> Self {
        let volumes = Volumes { refresh: JoinSet::new(), refreshed: Instant::now(), is_due: false, are_back: false };
        Self { seen, status, sent, again, operation: "create", volumes }
    }

    /// Has what is true said again where somebody else wrote to the status.
    fn resend_if_overwritten(&self, pod: &Arc<Pod>) {
        let is_sent = *self.sent.borrow() == *self.status.borrow();
        if !Arc::ptr_eq(&self.seen, pod) && is_sent && !shows(pod, &self.sent.borrow()) {
            self.again.store(true, Ordering::Release);
            self.status.send_modify(|_| {});
        }
    }

    /// Waits until the API has the last status. It keeps it until everybody has seen it; once it has no such pod nobody can be told.
    async fn told(&mut self, desired: &mut watch::Receiver<Desired>) {
        let last = self.status.borrow().clone();
        let told = async { drop(self.sent.wait_for(|sent| *sent == last || last.is_null()).await) };
        tokio::select! {
            () = told => {}
            Ok(_) = desired.wait_for(|desired| desired.removed) => {}
        }
    }
}

impl Worker {
    /// Works until nothing of the pod is left, or `cancel`: then containers go on without it.
    pub(super) async fn run(self: Arc<Self>, mut desired: watch::Receiver<Desired>, cancel: CancellationToken) {
        let first = desired.borrow().pod.clone();
        self.remember(&first);
        self.admit(&first, &mut desired).await;
        let target = reporter::Target {
            client: self.options.client.clone(),
            namespace: model::namespace(&first).to_owned(),
            name: model::name(&first).to_owned(),
            uid: model::uid(&first).to_owned(),
            pods: self.pods.clone(),
            again: Arc::default(),
        };
        let again = Arc::clone(&target.again);
        let (status, statuses) = watch::channel(Value::Null);
        let (sent_sender, sent) = watch::channel(Value::Null);
        let reporter = tokio::spawn(reporter::run(target, statuses, sent_sender));
        self.follow(&first);
        let state = SyncState::new(Arc::clone(&first), status, sent, again);
        tokio::select! {
            () = self.work(desired, state) => {}
            () = cancel.cancelled() => {}
        }
        self.objects.follow(model::uid(&first), &BTreeSet::new(), &self.user);
        self.probers.lock().clear();
        reporter.abort();
    }

    /// Takes over what the API knows of a pod that perhaps ran before.
    fn remember(&self, pod: &Pod) {
        let mut memory = self.memory.lock();
        memory.is_new = model::start_time(pod).is_none();
        memory.start_time = Some(model::start_time(pod).unwrap_or_else(Timestamp::now));
        memory.restart_wait_max = Some(self.options.configuration.restart_wait_max);
        memory.count_known(pod);
        memory.note_known(pod);
        memory.allocation = Allocation::known(pod);
    }

    /// Round after round, until nothing of the pod is left.
    async fn work(self: &Arc<Self>, mut desired: watch::Receiver<Desired>, mut state: SyncState) {
        loop {
            let now = desired.borrow_and_update().clone();
            let edited = is_edited(&state.seen, &now.pod);
            if edited {
                self.follow(&now.pod);
            }
            let stale = self.user.stale.swap(false, Ordering::AcqRel) || edited;
            if stale {
                state.volumes.is_due = true;
                self.clear_config_failures();
            }
            state.resend_if_overwritten(&now.pod);
            state.seen = Arc::clone(&now.pod);
            let began = Instant::now();
            let plan = self.sync_once(&now, &mut desired, &state.status).await;
            let operation = if edited { "update" } else { std::mem::replace(&mut state.operation, "sync") };
            metrics::worked(operation, began.elapsed());
            let Some(plan) = plan else { continue };
            if plan.gone {
                state.told(&mut desired).await;
                state.volumes.refresh.shutdown().await;
                self.finish(&now).await;
                self.is_gone.store(true, Ordering::Release);
                return;
            }
            if !plan.actions.is_empty() {
                continue;
            }
            let volumes = &mut state.volumes;
            self.keep_volumes(&now, volumes).await;
            let until = plan.wake.map_or(RESYNC, |at| wait_until(at).min(RESYNC));
            tokio::select! {
                changed = desired.changed() => if changed.is_err() { return },
                () = self.wake.notified() => {}
                Some(_) = volumes.refresh.join_next(), if volumes.is_due => {}
                () = tokio::time::sleep(until) => {}
            }
        }
    }

    /// Begins to bring the pod's volumes up to date where that is due; gives them back once the pod is over.
    async fn keep_volumes(self: &Arc<Self>, now: &Desired, volumes: &mut Volumes) {
        let is_over = model::is_over(&now.pod);
        if is_over && !std::mem::replace(&mut volumes.are_back, true) {
            volumes.refresh.shutdown().await;
            // A driver may take its time, and whoever deletes the pod meanwhile is heard.
            let (worker, pod) = (Arc::clone(self), Arc::clone(&now.pod));
            tokio::spawn(async move { worker.give_back_volumes(&pod).await });
        }
        while volumes.refresh.try_join_next().is_some() {}
        volumes.is_due |= volumes.refreshed.elapsed() >= RESYNC;
        let is_wanted = !is_over && !now.removed && !model::is_deleted(&now.pod) && crate::volumes::changes(&now.pod);
        if volumes.is_due && is_wanted && volumes.refresh.is_empty() {
            (volumes.is_due, volumes.refreshed) = (false, Instant::now());
            let (worker, pod) = (Arc::clone(self), Arc::clone(&now.pod));
            volumes.refresh.spawn(async move { worker.refresh_volumes(&pod).await });
        }
    }

    /// One round. The plan is what was carried out; none if the pod's owner wants something else before that is done.
    async fn sync_once(
        &self,
        now: &Desired,
        desired: &mut watch::Receiver<Desired>,
        status: &watch::Sender<Value>,
    ) -> Option<Plan> {
        let step = async {
            let (pod, observed, plan) = self.observe_and_plan(now, status).await;
            self.act(&pod, &plan.actions, &observed).await;
            plan
        };
        tokio::pin!(step);
        let mut has_news = false;
        let plan = loop {
            tokio::select! {
                plan = &mut step => break plan,
                changed = desired.changed() => match changed {
                    // Whoever deletes a pod does not wait for an image; a shorter grace period counts at once.
                    Ok(()) if is_urgent(now, &desired.borrow()) => return None,
                    Ok(()) => has_news = true,
                    Err(_) => break step.await,
                },
                // Containers may take minutes to end, and say by their probes that they want no more requests.
                () = self.wake.notified(), if model::is_deleted(&now.pod) || now.ended.is_some() => {
                    has_news = true;
                    self.observe_and_plan(now, status).await;
                }
            }
        };
        if has_news {
            // No plan has heard of it yet.
            desired.mark_changed();
        }
        Some(plan)
    }
}

/// Whether somebody changed the pod, its status apart.
fn is_edited(before: &Pod, after: &Pod) -> bool {
    let parts = |pod: &Pod| (pod.metadata.labels.clone(), pod.metadata.annotations.clone(), pod.metadata.generation);
    parts(before) != parts(after)
}

/// Whether the API has what was last reported of a pod.
fn shows(pod: &Pod, sent: &Value) -> bool {
    let shown = serde_json::to_value(&pod.status).unwrap_or_default();
    reporter::covers(&shown, sent)
}

fn is_urgent(before: &Desired, after: &Desired) -> bool {
    let grace = |desired: &Desired| desired.pod.metadata.deletion_grace_period_seconds;
    before.removed != after.removed
        || model::is_deleted(&before.pod) != model::is_deleted(&after.pod)
        || grace(before) != grace(after)
        || before.ended != after.ended
}

fn wait_until(at: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(Timestamp::now())).unwrap_or_default() + Duration::from_millis(1)
}

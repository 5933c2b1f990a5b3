//! The sync loop of a pod's worker: observe, plan, act, report, wait.
//!
//! It reacts to API updates, runtime events and probe results, and reconciles the pod until its
//! cleanup is complete. Invariant: deleting a pod or shortening its grace period never waits for
//! the actions of a sync in progress.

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
use crate::{metrics, shutdown::checkpoint};

/// Sync interval in the absence of events, to refresh volumes and detect lost containers.
const RESYNC: Duration = Duration::from_secs(60);

/// State that a worker keeps between syncs.
struct SyncState {
    /// The pod as of the last sync.
    seen: Arc<Pod>,
    /// The current status, read by the reporter.
    status: watch::Sender<Value>,
    /// The last status written to the API server.
    sent: watch::Receiver<Value>,
    /// Forces the reporter to resend the status.
    again: Arc<AtomicBool>,
    /// The operation label of the next sync in metrics.
    operation: &'static str,
    volumes: Volumes,
}

/// State of the periodic volume refresh. It runs in the background, since drivers may take minutes
/// and must not block pod updates.
struct Volumes {
    refresh: JoinSet<()>,
    refreshed: Instant,
    /// Whether another refresh has become necessary since the last one started.
    is_due: bool,
    /// Whether the volumes were released because the pod terminated.
    are_released: bool,
}

impl SyncState {
    fn new(
        seen: Arc<Pod>,
        status: watch::Sender<Value>,
        sent: watch::Receiver<Value>,
        again: Arc<AtomicBool>,
    ) -> Self {
        let volumes = Volumes {
            refresh: JoinSet::new(),
            refreshed: Instant::now(),
            is_due: false,
            are_released: false,
        };
        Self { seen, status, sent, again, operation: "create", volumes }
    }

    /// Resends the status if another client overwrote it.
    fn resend_if_overwritten(&self, pod: &Arc<Pod>) {
        let is_sent = *self.sent.borrow() == *self.status.borrow();
        if !Arc::ptr_eq(&self.seen, pod) && is_sent && !shows(pod, &self.sent.borrow()) {
            self.again.store(true, Ordering::Release);
            self.status.send_modify(|_| {});
        }
    }

    /// Waits until the final status is written, so that watchers see it before the deletion, or
    /// until the pod is removed from the API.
    async fn wait_until_reported(&mut self, desired: &mut watch::Receiver<Desired>) {
        let last = self.status.borrow().clone();
        let wait = async { drop(self.sent.wait_for(|sent| *sent == last || last.is_null()).await) };
        tokio::select! {
            () = wait => {}
            Ok(_) = desired.wait_for(|desired| desired.removed) => {}
        }
    }
}

impl Worker {
    /// Runs until the pod is fully cleaned up or `cancel` fires. Cancellation leaves the containers
    /// running.
    pub(super) async fn run(
        self: Arc<Self>,
        mut desired: watch::Receiver<Desired>,
        cancel: CancellationToken,
    ) {
        let first = desired.borrow().pod.clone();
        self.restore_state(&first);
        if let Err(error) =
            checkpoint::write(&self.options.root, &first, self.options.node_ips.first())
        {
            tracing::warn!(
                pod = model::describe(&first),
                %error,
                "cannot store a pod's grace period and hooks for a shutdown",
            );
        }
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
        self.watch_references(&first);
        let state = SyncState::new(Arc::clone(&first), status, sent, again);
        tokio::select! {
            () = self.work(desired, state) => {}
            () = cancel.cancelled() => {}
        }
        self.objects.follow(model::uid(&first), &BTreeSet::new(), &self.user);
        self.probers.lock().clear();
        reporter.abort();
    }

    /// Restores the worker's state from the API object, in case the pod ran before a kubelet
    /// restart.
    fn restore_state(&self, pod: &Pod) {
        let mut memory = self.memory.lock();
        memory.is_new = model::start_time(pod).is_none();
        memory.start_time = Some(model::start_time(pod).unwrap_or_else(Timestamp::now));
        memory.restart_wait_max = Some(self.options.configuration.restart_wait_max);
        memory.count_known(pod);
        memory.restore_pending_restarts(pod);
        memory.allocation = Allocation::known(pod);
    }

    /// Syncs repeatedly until the pod is fully cleaned up.
    async fn work(self: &Arc<Self>, mut desired: watch::Receiver<Desired>, mut state: SyncState) {
        loop {
            let now = desired.borrow_and_update().clone();
            let edited = is_edited(&state.seen, &now.pod);
            if edited {
                self.watch_references(&now.pod);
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
            let operation =
                if edited { "update" } else { std::mem::replace(&mut state.operation, "sync") };
            metrics::worked(operation, began.elapsed());
            let Some(plan) = plan else { continue };
            if plan.gone {
                state.wait_until_reported(&mut desired).await;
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

    /// Starts a volume refresh if one is due, and releases the volumes once the pod has terminated.
    async fn keep_volumes(self: &Arc<Self>, now: &Desired, volumes: &mut Volumes) {
        let is_over = model::is_over(&now.pod);
        if is_over && !std::mem::replace(&mut volumes.are_released, true) {
            volumes.refresh.shutdown().await;
            // Release in the background, so that a slow driver does not block the handling of a
            // deletion.
            let worker = Arc::clone(self);
            let pod = Arc::clone(&now.pod);
            tokio::spawn(async move { worker.release_volumes(&pod).await });
        }
        while volumes.refresh.try_join_next().is_some() {}
        volumes.is_due |= volumes.refreshed.elapsed() >= RESYNC;
        let is_wanted = !is_over
            && !now.removed
            && !model::is_deleted(&now.pod)
            && crate::volumes::changes(&now.pod);
        if volumes.is_due && is_wanted && volumes.refresh.is_empty() {
            volumes.is_due = false;
            volumes.refreshed = Instant::now();
            let worker = Arc::clone(self);
            let pod = Arc::clone(&now.pod);
            volumes.refresh.spawn(async move { worker.refresh_volumes(&pod).await });
        }
    }

    /// Runs one sync and returns the executed plan, or `None` if an urgent update interrupted it.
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
        let mut has_changes = false;
        let plan = loop {
            tokio::select! {
                plan = &mut step => break plan,
                changed = desired.changed() => match changed {
                    // A deletion does not wait for an image pull, and a shorter grace period
                    // applies immediately.
                    Ok(()) if is_urgent(now, &desired.borrow()) => return None,
                    Ok(()) => has_changes = true,
                    Err(_) => break step.await,
                },
                // Containers may take minutes to stop, and their readiness must still be reported
                // so that traffic drains.
                () = self.wake.notified(), if model::is_deleted(&now.pod) || now.ended.is_some() => {
                    has_changes = true;
                    self.observe_and_plan(now, status).await;
                }
            }
        };
        if has_changes {
            // The executed plan predates the update, so sync again.
            desired.mark_changed();
        }
        Some(plan)
    }
}

/// Whether the pod's labels, annotations or spec changed.
fn is_edited(before: &Pod, after: &Pod) -> bool {
    let parts = |pod: &Pod| {
        (pod.metadata.labels.clone(), pod.metadata.annotations.clone(), pod.metadata.generation)
    };
    parts(before) != parts(after)
}

/// Whether the pod's status in the API matches the last reported one.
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
    Duration::try_from(at.duration_since(Timestamp::now())).unwrap_or_default()
        + Duration::from_millis(1)
}

//! Leader election with a `Lease`: one of several processes is active, and another takes over when
//! it stops.
//!
//! A candidate takes over a held Lease only after observing no change for the Lease's duration,
//! measured on its own monotonic clock. Clocks of different machines are never compared. If
//! renewals fail, the leader stops acting before the Lease expires, so two leaders never act at
//! once: its client stops sending requests, even for tasks that are still running. If a later
//! renewal succeeds and no other candidate has led in between, for example after a stall of a few
//! seconds, the leader resumes with its state intact.
//!
//! After a slow renewal, the leader requests a longer Lease duration. Otherwise the Lease could
//! expire before the next renewal's response arrives.
//! <https://kubernetes.io/docs/concepts/architecture/leases/>

mod options;
mod term;

use std::{future::Future, sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::resources::LEASES;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

pub use self::options::LeaderOptions;
use self::term::{FencedTransport, Term};
use crate::{client::Client, error::Error};

/// The last observed version of the Lease, and when it was first observed.
#[derive(Clone, Debug)]
struct ObservedLease {
    resource_version: String,
    holder: String,
    /// The duration recorded in the Lease. It may exceed this candidate's setting, for example if
    /// another implementation is the leader.
    duration: Duration,
    observed_at: Instant,
}

/// A Lease to write, and the deadline until which its holder may act. The deadline is computed
/// before the write, so it precedes the expiry that other candidates compute.
struct LeaseUpdate {
    lease: Value,
    deadline: Instant,
}

/// How long a suspended leader keeps trying to renew. After that, its state is too stale to resume.
const SUSPENDED_MAX: Duration = Duration::from_secs(15);

/// Runs for election until `cancel` is cancelled. For each term, calls `lead` with a client that
/// works only during that term and a token that is cancelled when it ends.
///
/// ```no_run
/// # use kontiki_client::{Client, leader::{self, LeaderOptions}};
/// # async fn example(client: Client, cancel: tokio_util::sync::CancellationToken, run_controller: impl AsyncFn(Client)) {
/// let options = LeaderOptions::new("my-controller", "replica-1");
/// leader::run(client, options, cancel, |client, term| {
///     let controller = run_controller(client);
///     async move { term.run_until_cancelled(controller).await; }
/// }).await;
/// # }
/// ```
pub async fn run<F, Fut>(client: Client, options: LeaderOptions, cancel: CancellationToken, lead: F)
where
    F: Fn(Client, CancellationToken) -> Fut,
    Fut: Future<Output = ()>,
{
    let mut candidate = Candidate { client, options, observed: None, latency: Duration::ZERO };
    loop {
        let deadline = tokio::select! {
            () = cancel.cancelled() => return,
            deadline = candidate.acquire() => deadline,
        };
        tracing::info!(lease = candidate.options.name, "leading");
        let leading = cancel.child_token();
        let term = Arc::new(Term::new(deadline, leading.clone()));
        // Renew in a separate task, so that CPU-bound work cannot delay it.
        let mut renewal = JoinSet::new();
        renewal.spawn(candidate.clone().renew_until_lost(Arc::clone(&term), leading.clone()));
        // A newly spawned task does not start until its parent yields.
        tokio::task::yield_now().await;
        let client = candidate
            .client
            .wrap_transport(|transport| Arc::new(FencedTransport { transport, term }));
        let work = lead(client, leading.clone());
        tokio::pin!(work);
        let has_work_finished = tokio::select! {
            () = &mut work => true,
            () = leading.cancelled() => false,
        };
        leading.cancel();
        if !has_work_finished {
            // The work must not outlive leadership, so bound its shutdown.
            let _ = tokio::time::timeout(candidate.options.margin(), work).await;
        }
        // Stop renewing first, or a renewal could reclaim the Lease while it is being released.
        renewal.shutdown().await;
        if cancel.is_cancelled() || has_work_finished {
            candidate.release().await;
        }
        if cancel.is_cancelled() {
            return;
        }
        tracing::warn!(lease = candidate.options.name, "no longer leading");
    }
}

#[derive(Clone)]
struct Candidate {
    client: Client,
    options: LeaderOptions,
    observed: Option<ObservedLease>,
    /// Latency of the last attempt, including the read before the write.
    latency: Duration,
}

impl Candidate {
    /// Waits until the Lease is acquired. Returns the deadline until which this candidate may act.
    async fn acquire(&mut self) -> Instant {
        let attempt_timeout = self.options.attempt_timeout();
        loop {
            match tokio::time::timeout(attempt_timeout, self.try_acquire()).await {
                Ok(Ok(Some(deadline))) => return deadline,
                Ok(Ok(None)) => {}
                Ok(Err(error)) => tracing::debug!(lease = self.options.name, %error, "campaign"),
                Err(_) => self.latency = attempt_timeout,
            }
            tokio::time::sleep(self.options.retry_period.mul_f64(rand::random_range(0.8..1.2)))
                .await;
        }
    }

    /// Keeps renewing the Lease. Ends the term when another candidate takes it or renewals have
    /// failed for too long.
    async fn renew_until_lost(mut self, term: Arc<Term>, ended: CancellationToken) {
        let _end_on_drop = ended.drop_guard();
        let attempt_timeout = self.options.attempt_timeout();
        while Instant::now() < term.deadline() + SUSPENDED_MAX {
            tokio::time::sleep(self.options.retry_period).await;
            match tokio::time::timeout(attempt_timeout, self.renew(&term)).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return,
                Ok(Err(error)) => tracing::debug!(lease = self.options.name, %error, "renewal"),
                Err(_) => self.latency = attempt_timeout,
            }
        }
    }

    /// Renews the Lease. Returns false if it was deleted or its holder has changed.
    async fn renew(&mut self, term: &Term) -> Result<bool, Error> {
        let started_at = Instant::now();
        let lease: Value =
            match self.client.get(LEASES, &self.options.namespace, &self.options.name).await {
                Err(error) if error.is_not_found() => return Ok(false),
                lease => lease?,
            };
        if lease["spec"]["holderIdentity"] != self.options.identity.as_str() {
            return Ok(false);
        }
        let update = self.prepare_update(lease, false, started_at);
        // Apply an earlier deadline before writing: other candidates may observe the shorter
        // duration before the response arrives.
        term.shorten(update.deadline);
        let deadline = update.deadline;
        // A conflict may come from this candidate's own delayed write. The next attempt checks the
        // holder.
        self.write(update, started_at).await?;
        term.renew(deadline);
        Ok(true)
    }

    /// Acquires or reacquires the Lease. Returns the deadline for acting, or `None` if another
    /// candidate holds it.
    async fn try_acquire(&mut self) -> Result<Option<Instant>, Error> {
        let started_at = Instant::now();
        let namespace = &self.options.namespace;
        let name = &self.options.name;
        let (lease, is_transition) = match self.client.get::<Value>(LEASES, namespace, name).await {
            Err(error) if error.is_not_found() => {
                (json!({ "metadata": { "name": name, "namespace": namespace } }), true)
            }
            lease => {
                let lease = lease?;
                self.observe(&lease);
                let now = Instant::now();
                let observed = self.observed.as_ref();
                let is_holder =
                    observed.is_some_and(|observed| observed.holder == self.options.identity);
                let is_available = observed.is_none_or(|observed| {
                    observed.holder.is_empty()
                        || now.duration_since(observed.observed_at) >= observed.duration
                });
                if !is_holder && !is_available {
                    return Ok(None);
                }
                (lease, !is_holder)
            }
        };
        let update = self.prepare_update(lease, is_transition, started_at);
        let deadline = update.deadline;
        self.write(update, started_at).await?;
        Ok(Some(deadline))
    }

    /// Creates or updates the Lease, and records the latency since `started_at`.
    async fn write(&mut self, update: LeaseUpdate, started_at: Instant) -> Result<(), Error> {
        let namespace = &self.options.namespace;
        let name = &self.options.name;
        let written: Result<Value, Error> =
            if update.lease["metadata"].get("resourceVersion").is_none() {
                self.client.create(LEASES, namespace, &update.lease).await
            } else {
                self.client.update(LEASES, namespace, name, &update.lease).await
            };
        self.latency = started_at.elapsed();
        self.observe(&written?);
        Ok(())
    }

    fn observe(&mut self, lease: &Value) {
        let text = |pointer: &str| {
            lease.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
        };
        let resource_version = text("/metadata/resourceVersion");
        if self
            .observed
            .as_ref()
            .is_none_or(|observed| observed.resource_version != resource_version)
        {
            let duration = lease.pointer("/spec/leaseDurationSeconds").and_then(Value::as_u64);
            let duration = duration.map_or(self.options.lease_duration, Duration::from_secs);
            self.observed = Some(ObservedLease {
                resource_version,
                holder: text("/spec/holderIdentity"),
                duration,
                observed_at: Instant::now(),
            });
        }
    }

    /// Builds an update to send immediately. `started_at` is the start of the attempt, whose
    /// latency determines the duration.
    fn prepare_update(
        &self,
        mut lease: Value,
        is_transition: bool,
        started_at: Instant,
    ) -> LeaseUpdate {
        let duration = self.options.duration_for_latency(self.latency.max(started_at.elapsed()));
        let deadline = Instant::now() + duration - self.options.margin();
        let now = micro_time(Timestamp::now());
        let transitions =
            lease.pointer("/spec/leaseTransitions").and_then(Value::as_i64).unwrap_or(-1);
        let acquire_time = match lease.pointer("/spec/acquireTime") {
            Some(time) if !is_transition => time.clone(),
            _ => json!(now),
        };
        lease["apiVersion"] = json!("coordination.k8s.io/v1");
        lease["kind"] = json!("Lease");
        lease["spec"] = json!({
            "holderIdentity": self.options.identity,
            "leaseDurationSeconds": duration.as_secs(),
            "acquireTime": acquire_time,
            "renewTime": now,
            "leaseTransitions": transitions.max(
                if is_transition { -1 } else { 0 }
            ) + i64::from(is_transition),
        });
        LeaseUpdate { lease, deadline }
    }

    /// Releases the Lease, so that the next leader need not wait for it to expire.
    async fn release(&mut self) {
        let namespace = self.options.namespace.clone();
        let name = self.options.name.clone();
        let work = async {
            let mut lease: Value = self.client.get(LEASES, &namespace, &name).await?;
            if lease.pointer("/spec/holderIdentity").and_then(Value::as_str)
                == Some(&self.options.identity)
            {
                lease["spec"]["holderIdentity"] = json!("");
                lease["spec"]["leaseDurationSeconds"] = json!(1);
                self.client.update::<Value>(LEASES, &namespace, &name, &lease).await?;
            }
            Ok::<_, Error>(())
        };
        // Best effort: if this fails, another candidate takes over when the Lease expires.
        let _ = tokio::time::timeout(Duration::from_secs(1), work).await;
    }
}

/// Formats a Kubernetes `MicroTime`: RFC 3339 with microseconds.
#[must_use]
pub fn micro_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicBool, Ordering};

    use async_trait::async_trait;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use kontiki_api::resources::PODS;
    use parking_lot::Mutex;
    use tokio::{sync::mpsc, task::JoinHandle};

    use super::*;
    use crate::transport::{ResponseBody, Transport};

    /// A fake API server with one Lease. It can hang Lease requests or reject the next write with a
    /// conflict.
    #[derive(Default)]
    struct OneLease {
        lease: Mutex<Value>,
        is_unresponsive: AtomicBool,
        conflicts_next_write: AtomicBool,
        /// How long each write takes.
        delay: Duration,
    }

    #[async_trait]
    impl Transport for OneLease {
        async fn send(
            &self,
            request: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            if self.is_unresponsive.load(Ordering::Relaxed)
                && request.uri().path().contains("/leases/")
            {
                return std::future::pending().await;
            }
            if !request.body().is_empty()
                && self.conflicts_next_write.swap(false, Ordering::Relaxed)
            {
                let body = Full::new(Bytes::from(
                    json!({"kind": "Status", "reason": "Conflict", "code": 409}).to_string(),
                ));
                let mut conflict = http::Response::new(body.map_err(Into::into).boxed_unsync());
                *conflict.status_mut() = http::StatusCode::CONFLICT;
                return Ok(conflict);
            }
            if !request.body().is_empty() {
                tokio::time::sleep(self.delay).await;
            }
            let mut lease = self.lease.lock();
            if let Ok(mut changed) = serde_json::from_slice::<Value>(request.body()) {
                let version = lease["metadata"]["resourceVersion"]
                    .as_str()
                    .and_then(|version| version.parse().ok())
                    .unwrap_or(0);
                changed["metadata"]["resourceVersion"] = json!((version + 1_u64).to_string());
                *lease = changed;
            }
            let body = Full::new(Bytes::from(lease.to_string()));
            Ok(http::Response::new(body.map_err(Into::into).boxed_unsync()))
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lease_is_renewed_while_leader_blocks_its_thread() {
        let client = Client::new(Arc::default() as Arc<OneLease>, "test");
        let cancel = CancellationToken::new();
        let options = LeaderOptions::new("test", "a");
        let blocking_time = options.renew_deadline + Duration::from_secs(1);
        let outcome = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&outcome);
        let end = cancel.clone();
        let lead = move |client: Client, leading: CancellationToken| {
            let shared = Arc::clone(&shared);
            let end = end.clone();
            async move {
                // Wake the runtime's other thread so that it drives the timers, as in a busy
                // server.
                (0..2).for_each(|_| drop(tokio::spawn(async {})));
                // Simulate CPU-bound work.
                std::thread::sleep(blocking_time);
                let result = client.get::<Value>(PODS, "n", "p").await;
                *shared.lock() = Some((leading.is_cancelled(), result.is_ok()));
                end.cancel();
            }
        };
        // Run on a worker thread, as in a server.
        tokio::spawn(run(client, options, cancel, lead)).await.unwrap();
        assert_eq!(*outcome.lock(), Some((false, true)));
    }

    /// Starts a candidate. Returns its cancellation token, its task, and a channel that receives
    /// the client of each term.
    fn campaign(
        api: &Arc<OneLease>,
    ) -> (CancellationToken, JoinHandle<()>, mpsc::Receiver<Client>) {
        let client = Client::new(Arc::clone(api) as Arc<dyn Transport>, "test");
        let cancel = CancellationToken::new();
        let (sender, clients) = mpsc::channel(8);
        let lead = move |client: Client, leading: CancellationToken| {
            let _ = sender.try_send(client);
            async move { leading.cancelled().await }
        };
        (
            cancel.clone(),
            tokio::spawn(run(client, LeaderOptions::new("test", "a"), cancel, lead)),
            clients,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn leader_keeps_leading_after_renewal_conflict() {
        let api = Arc::new(OneLease::default());
        let (cancel, running, mut clients) = campaign(&api);
        let leader = clients.recv().await.unwrap();
        api.conflicts_next_write.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert!(
            !api.conflicts_next_write.load(Ordering::Relaxed),
            "the leader never attempted a renewal"
        );
        assert!(leader.get::<Value>(PODS, "n", "p").await.is_ok());
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn leader_resumes_after_late_renewal_unless_lease_was_taken() {
        for is_taken in [false, true] {
            let api = Arc::new(OneLease::default());
            let (cancel, running, mut clients) = campaign(&api);
            let leader = clients.recv().await.unwrap();
            api.is_unresponsive.store(true, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(6)).await;
            if is_taken {
                api.lease.lock()["spec"]["holderIdentity"] = json!("b");
            }
            api.is_unresponsive.store(false, Ordering::Relaxed);
            assert_eq!(leader.get::<Value>(PODS, "n", "p").await.is_ok(), !is_taken);
            assert!(is_taken || clients.try_recv().is_err(), "a new leadership term started");
            cancel.cancel();
            running.await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leader_stays_active_with_slow_renewals() {
        let api = Arc::new(OneLease { delay: Duration::from_millis(3_500), ..OneLease::default() });
        let (cancel, running, mut clients) = campaign(&api);
        let leader = clients.recv().await.unwrap();
        // The first claim may have expired by the time its response arrives.
        tokio::time::sleep(Duration::from_secs(10)).await;
        for _ in 0..60 {
            let result =
                tokio::time::timeout(Duration::from_millis(1), leader.get::<Value>(PODS, "n", "p"))
                    .await;
            assert!(
                result.is_ok_and(|result| result.is_ok()),
                "the leader's request was blocked or failed"
            );
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn candidate_waits_for_the_holders_lease_duration() {
        let api = Arc::new(OneLease::default());
        let spec = json!({"holderIdentity": "b", "leaseDurationSeconds": 15});
        *api.lease.lock() = json!({"metadata": {"resourceVersion": "1"}, "spec": spec});
        let client = Client::new(api as Arc<dyn Transport>, "test");
        let cancel = CancellationToken::new();
        let started_at = Instant::now();
        let (sender, mut terms) = mpsc::channel(1);
        let lead = move |_: Client, _: CancellationToken| {
            let _ = sender.try_send(());
            std::future::pending::<()>()
        };
        let running =
            tokio::spawn(run(client, LeaderOptions::new("test", "a"), cancel.clone(), lead));
        terms.recv().await.unwrap();
        assert!(started_at.elapsed() >= Duration::from_secs(15));
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn former_leaders_client_sends_no_requests() {
        let api = Arc::new(OneLease::default());
        let client = Client::new(Arc::clone(&api) as Arc<dyn Transport>, "test");
        let cancel = CancellationToken::new();
        let options = LeaderOptions::new("test", "a");
        let started_at = Instant::now();
        let deadline = options.renew_deadline;
        let (sender, mut clients) = mpsc::channel(8);
        let lead = move |client: Client, _: CancellationToken| {
            let _ = sender.try_send(client);
            // The work ignores cancellation.
            std::future::pending()
        };
        let running = tokio::spawn(run(client, options, cancel.clone(), lead));
        let leader = clients.recv().await.unwrap();
        assert!(leader.get::<Value>(PODS, "n", "p").await.is_ok());
        api.is_unresponsive.store(true, Ordering::Relaxed);
        while leader.get::<Value>(PODS, "n", "p").await.is_ok() {
            assert!(
                started_at.elapsed() <= deadline,
                "the leader still sends requests after the renew deadline"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::time::sleep(SUSPENDED_MAX + 2 * deadline).await;
        api.is_unresponsive.store(false, Ordering::Relaxed);
        let next = clients.recv().await.unwrap();
        assert!(
            next.get::<Value>(PODS, "n", "p").await.is_ok(),
            "the new term's client sends requests"
        );
        assert!(
            leader.get::<Value>(PODS, "n", "p").await.is_err(),
            "the previous term's client stays fenced"
        );
        cancel.cancel();
        running.await.unwrap();
    }
}

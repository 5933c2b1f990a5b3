//! Leader election with a `Lease`: one of several processes is active, and another takes over when it stops.
//!
//! A candidate respects another's Lease until it has stayed unchanged for its stated duration, measured on the candidate's own
//! monotonic clock; clocks of different machines are never compared. The holder stops acting when renewals have failed for a
//! shorter time than that, so two never act at once: its client sends no requests from then on, even for tasks still running.
//! If it later renews and no other candidate has led in between, as on a machine that stalled for seconds, it resumes with its
//! state intact. After a slow renewal the next one claims a longer duration; otherwise the Lease would expire before its holder
//! learned that the renewal had succeeded.
//! <https://kubernetes.io/docs/concepts/architecture/leases/>

mod options;
mod tenure;

use std::{future::Future, sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::resources::LEASES;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

pub use self::options::LeaderOptions;
use self::tenure::{FencedTransport, Tenure};
use crate::{client::Client, error::Error};

/// What a candidate saw of the current claim, and when it first saw it so.
#[derive(Clone, Debug)]
struct Seen {
    resource_version: String,
    holder: String,
    /// How long it holds: another program's leader may act for longer than one of these without a renewal.
    lasts: Duration,
    at: Instant,
}

/// What is to be written, and until when its holder may act: for others it counts from a moment after it was sent.
struct Claim {
    lease: Value,
    until: Instant,
}

/// How long a leader that may not act waits for its Lease. After that it would know too little to go on.
const SUSPENDED_MAX: Duration = Duration::from_secs(15);

/// Campaigns until `cancel`; while leading, runs `lead` with a client that works, and a token that lives, as long as leadership.
pub async fn run<F, Fut>(client: Client, options: LeaderOptions, cancel: CancellationToken, lead: F)
where
    F: Fn(Client, CancellationToken) -> Fut,
    Fut: Future<Output = ()>,
{
    let mut candidate = Candidate { client, options, seen: None, took: Duration::ZERO };
    loop {
        let until = tokio::select! {
            () = cancel.cancelled() => return,
            until = candidate.acquire() => until,
        };
        tracing::info!(lease = candidate.options.name, "leading");
        let leading = cancel.child_token();
        let tenure = Arc::new(Tenure::new(until, leading.clone()));
        // A task of its own: however long the work computes, the Lease is renewed.
        let mut renewal = JoinSet::new();
        renewal.spawn(candidate.clone().hold(Arc::clone(&tenure), leading.clone()));
        // A task that was just spawned begins once its parent lets go of the thread.
        tokio::task::yield_now().await;
        let client = candidate.client.over(|transport| Arc::new(FencedTransport { transport, tenure }));
        let work = lead(client, leading.clone());
        tokio::pin!(work);
        let ended = tokio::select! {
            () = &mut work => true,
            () = leading.cancelled() => false,
        };
        leading.cancel();
        if !ended {
            // What was begun under leadership may not go on without it.
            let _ = tokio::time::timeout(candidate.options.margin(), work).await;
        }
        // Or it would take the Lease again that is given up now.
        renewal.shutdown().await;
        if cancel.is_cancelled() || ended {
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
    seen: Option<Seen>,
    /// How long the last claim took, with the look before it.
    took: Duration,
}

impl Candidate {
    /// Returns once the lease is its own; until when it may act.
    async fn acquire(&mut self) -> Instant {
        let limit = self.options.attempt_max();
        loop {
            match tokio::time::timeout(limit, self.try_acquire()).await {
                Ok(Ok(Some(until))) => return until,
                Ok(Ok(None)) => {}
                Ok(Err(error)) => tracing::debug!(lease = self.options.name, %error, "campaign"),
                Err(_) => self.took = limit,
            }
            tokio::time::sleep(self.options.retry_period.mul_f64(rand::random_range(0.8..1.2))).await;
        }
    }

    /// Renews the lease, and ends the tenure once somebody else has it, or it could not be renewed for too long.
    async fn hold(mut self, tenure: Arc<Tenure>, over: CancellationToken) {
        let _over = over.drop_guard();
        let limit = self.options.attempt_max();
        while Instant::now() < tenure.until() + SUSPENDED_MAX {
            tokio::time::sleep(self.options.retry_period).await;
            match tokio::time::timeout(limit, self.renew(&tenure)).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return,
                Ok(Err(error)) => tracing::debug!(lease = self.options.name, %error, "renewal"),
                Err(_) => self.took = limit,
            }
        }
    }

    /// Renews its own lease. False: it is or was somebody else's.
    async fn renew(&mut self, tenure: &Tenure) -> Result<bool, Error> {
        let began = Instant::now();
        let lease: Value = match self.client.get(LEASES, &self.options.namespace, &self.options.name).await {
            Err(error) if error.is_not_found() => return Ok(false),
            lease => lease?,
        };
        if lease["spec"]["holderIdentity"] != self.options.identity.as_str() {
            return Ok(false);
        }
        let claim = self.claim(lease, false, began);
        // Others may believe it before its answer comes.
        tenure.shorten(claim.until);
        let until = claim.until;
        // A conflict says only that there is a newer version, maybe its own that came late: the next attempt looks whose it is.
        self.write(claim, began).await?;
        tenure.renew(until);
        Ok(true)
    }

    /// Claims it, or takes it up again; until when it may act. `None`: somebody else holds it.
    async fn try_acquire(&mut self) -> Result<Option<Instant>, Error> {
        let began = Instant::now();
        let (namespace, name) = (&self.options.namespace, &self.options.name);
        let (lease, transition) = match self.client.get::<Value>(LEASES, namespace, name).await {
            Err(error) if error.is_not_found() => (json!({ "metadata": { "name": name, "namespace": namespace } }), true),
            lease => {
                let lease = lease?;
                self.look(&lease);
                let (now, seen) = (Instant::now(), self.seen.as_ref());
                let ours = seen.is_some_and(|seen| seen.holder == self.options.identity);
                let free = seen.is_none_or(|seen| seen.holder.is_empty() || now.duration_since(seen.at) >= seen.lasts);
                if !ours && !free {
                    return Ok(None);
                }
                (lease, !ours)
            }
        };
        let claim = self.claim(lease, transition, began);
        let until = claim.until;
        self.write(claim, began).await?;
        Ok(Some(until))
    }

    /// Writes a claim, for an attempt that has begun some time ago.
    async fn write(&mut self, claim: Claim, began: Instant) -> Result<(), Error> {
        let (namespace, name) = (&self.options.namespace, &self.options.name);
        let written: Result<Value, Error> = if claim.lease["metadata"].get("resourceVersion").is_none() {
            self.client.create(LEASES, namespace, &claim.lease).await
        } else {
            self.client.update(LEASES, namespace, name, &claim.lease).await
        };
        self.took = began.elapsed();
        self.look(&written?);
        Ok(())
    }

    fn look(&mut self, lease: &Value) {
        let text = |pointer: &str| lease.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        let resource_version = text("/metadata/resourceVersion");
        if self.seen.as_ref().is_none_or(|seen| seen.resource_version != resource_version) {
            let lasts = lease.pointer("/spec/leaseDurationSeconds").and_then(Value::as_u64);
            let lasts = lasts.map_or(self.options.lease_duration, Duration::from_secs);
            self.seen = Some(Seen { resource_version, holder: text("/spec/holderIdentity"), lasts, at: Instant::now() });
        }
    }

    /// A claim that is sent at once, by an attempt that has begun some time ago.
    fn claim(&self, mut lease: Value, transition: bool, began: Instant) -> Claim {
        let lasts = self.options.lasts(self.took.max(began.elapsed()));
        let until = Instant::now() + lasts - self.options.margin();
        let now = micro_time(Timestamp::now());
        let transitions = lease.pointer("/spec/leaseTransitions").and_then(Value::as_i64).unwrap_or(-1);
        let acquired = match lease.pointer("/spec/acquireTime") {
            Some(time) if !transition => time.clone(),
            _ => json!(now),
        };
        lease["apiVersion"] = json!("coordination.k8s.io/v1");
        lease["kind"] = json!("Lease");
        lease["spec"] = json!({
            "holderIdentity": self.options.identity,
            "leaseDurationSeconds": lasts.as_secs(),
            "acquireTime": acquired,
            "renewTime": now,
            "leaseTransitions": transitions.max(if transition { -1 } else { 0 }) + i64::from(transition),
        });
        Claim { lease, until }
    }

    /// Gives the lease up, so that the next one need not wait.
    async fn release(&mut self) {
        let (namespace, name) = (self.options.namespace.clone(), self.options.name.clone());
        let work = async {
            let mut lease: Value = self.client.get(LEASES, &namespace, &name).await?;
            if lease.pointer("/spec/holderIdentity").and_then(Value::as_str) == Some(&self.options.identity) {
                lease["spec"]["holderIdentity"] = json!("");
                lease["spec"]["leaseDurationSeconds"] = json!(1);
                self.client.update::<Value>(LEASES, &namespace, &name, &lease).await?;
            }
            Ok::<_, Error>(())
        };
        // The process ends; the others take over by themselves if this fails.
        let _ = tokio::time::timeout(Duration::from_secs(1), work).await;
    }
}

/// `MicroTime` of the API: six digits of a second.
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

    /// An API that has one Lease, and may lose its leader's renewals or refuse the next.
    #[derive(Default)]
    struct OneLease {
        lease: Mutex<Value>,
        is_deaf: AtomicBool,
        has_newer: AtomicBool,
        /// How long each write takes.
        delay: Duration,
    }

    #[async_trait]
    impl Transport for OneLease {
        async fn send(&self, request: http::Request<Bytes>) -> Result<http::Response<ResponseBody>, Error> {
            if self.is_deaf.load(Ordering::Relaxed) && request.uri().path().contains("/leases/") {
                return std::future::pending().await;
            }
            if !request.body().is_empty() && self.has_newer.swap(false, Ordering::Relaxed) {
                let body = Full::new(Bytes::from(json!({"kind": "Status", "reason": "Conflict", "code": 409}).to_string()));
                let mut conflict = http::Response::new(body.map_err(Into::into).boxed_unsync());
                *conflict.status_mut() = http::StatusCode::CONFLICT;
                return Ok(conflict);
            }
            if !request.body().is_empty() {
                tokio::time::sleep(self.delay).await;
            }
            let mut lease = self.lease.lock();
            if let Ok(mut changed) = serde_json::from_slice::<Value>(request.body()) {
                let version = lease["metadata"]["resourceVersion"].as_str().and_then(|version| version.parse().ok()).unwrap_or(0);
                changed["metadata"]["resourceVersion"] = json!((version + 1_u64).to_string());
                *lease = changed;
            }
            let body = Full::new(Bytes::from(lease.to_string()));
            Ok(http::Response::new(body.map_err(Into::into).boxed_unsync()))
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_computes_for_long_still_leads() {
        let (client, cancel) = (Client::new(Arc::default() as Arc<OneLease>, "test"), CancellationToken::new());
        let options = LeaderOptions::new("test", "a");
        let longer = options.renew_deadline + Duration::from_secs(1);
        let leads = Arc::new(Mutex::new(None));
        let (told, end) = (Arc::clone(&leads), cancel.clone());
        let lead = move |client: Client, leading: CancellationToken| {
            let (told, end) = (Arc::clone(&told), end.clone());
            async move {
                // As in a server, where much goes on: the runtime's other thread is awake, and hears of timers.
                (0..2).for_each(|_| drop(tokio::spawn(async {})));
                // It computes: the thread is its own.
                std::thread::sleep(longer);
                let answer = client.get::<Value>(PODS, "n", "p").await;
                *told.lock() = Some((leading.is_cancelled(), answer.is_ok()));
                end.cancel();
            }
        };
        // On a thread of the runtime, as in a server.
        tokio::spawn(run(client, options, cancel, lead)).await.unwrap();
        assert_eq!(*leads.lock(), Some((false, true)));
    }

    /// Lets one campaign: what ends that, and the clients with which it leads, one each time.
    fn campaign(api: &Arc<OneLease>) -> (CancellationToken, JoinHandle<()>, mpsc::Receiver<Client>) {
        let (client, cancel) = (Client::new(Arc::clone(api) as Arc<dyn Transport>, "test"), CancellationToken::new());
        let (sender, clients) = mpsc::channel(8);
        let lead = move |client: Client, leading: CancellationToken| {
            let _ = sender.try_send(client);
            async move { leading.cancelled().await }
        };
        (cancel.clone(), tokio::spawn(run(client, LeaderOptions::new("test", "a"), cancel, lead)), clients)
    }

    #[tokio::test(start_paused = true)]
    async fn who_meets_a_newer_version_of_his_lease_still_leads() {
        let api = Arc::new(OneLease::default());
        let (cancel, running, mut clients) = campaign(&api);
        let leader = clients.recv().await.unwrap();
        api.has_newer.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert!(!api.has_newer.load(Ordering::Relaxed), "it was not renewed");
        assert!(leader.get::<Value>(PODS, "n", "p").await.is_ok());
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn who_renews_late_goes_on_unless_somebody_else_has_led() {
        for is_taken in [false, true] {
            let api = Arc::new(OneLease::default());
            let (cancel, running, mut clients) = campaign(&api);
            let leader = clients.recv().await.unwrap();
            api.is_deaf.store(true, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(6)).await;
            if is_taken {
                api.lease.lock()["spec"]["holderIdentity"] = json!("b");
            }
            api.is_deaf.store(false, Ordering::Relaxed);
            assert_eq!(leader.get::<Value>(PODS, "n", "p").await.is_ok(), !is_taken);
            assert!(is_taken || clients.try_recv().is_err(), "it began anew");
            cancel.cancel();
            running.await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_needs_long_for_each_renewal_leads_nevertheless() {
        let api = Arc::new(OneLease { delay: Duration::from_millis(3_500), ..OneLease::default() });
        let (cancel, running, mut clients) = campaign(&api);
        let leader = clients.recv().await.unwrap();
        // Its first claim may be over when it hears of it.
        tokio::time::sleep(Duration::from_secs(10)).await;
        for _ in 0..60 {
            let answer = tokio::time::timeout(Duration::from_millis(1), leader.get::<Value>(PODS, "n", "p")).await;
            assert!(answer.is_ok_and(|answer| answer.is_ok()), "it stands still");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn another_leader_has_as_long_as_he_says() {
        let api = Arc::new(OneLease::default());
        let spec = json!({"holderIdentity": "b", "leaseDurationSeconds": 15});
        *api.lease.lock() = json!({"metadata": {"resourceVersion": "1"}, "spec": spec});
        let (client, cancel) = (Client::new(api as Arc<dyn Transport>, "test"), CancellationToken::new());
        let (began, (sender, mut leads)) = (Instant::now(), mpsc::channel(1));
        let lead = move |_: Client, _: CancellationToken| {
            let _ = sender.try_send(());
            std::future::pending::<()>()
        };
        let running = tokio::spawn(run(client, LeaderOptions::new("test", "a"), cancel.clone(), lead));
        leads.recv().await.unwrap();
        assert!(began.elapsed() >= Duration::from_secs(15));
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_sent_for_a_leader_that_was() {
        let api = Arc::new(OneLease::default());
        let (client, cancel) = (Client::new(Arc::clone(&api) as Arc<dyn Transport>, "test"), CancellationToken::new());
        let options = LeaderOptions::new("test", "a");
        let (began, deadline) = (Instant::now(), options.renew_deadline);
        let (sender, mut clients) = mpsc::channel(8);
        let lead = move |client: Client, _: CancellationToken| {
            let _ = sender.try_send(client);
            // It does not listen.
            std::future::pending()
        };
        let running = tokio::spawn(run(client, options, cancel.clone(), lead));
        let leader = clients.recv().await.unwrap();
        assert!(leader.get::<Value>(PODS, "n", "p").await.is_ok());
        api.is_deaf.store(true, Ordering::Relaxed);
        while leader.get::<Value>(PODS, "n", "p").await.is_ok() {
            assert!(began.elapsed() <= deadline, "it still acts");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::time::sleep(SUSPENDED_MAX + 2 * deadline).await;
        api.is_deaf.store(false, Ordering::Relaxed);
        let next = clients.recv().await.unwrap();
        assert!(next.get::<Value>(PODS, "n", "p").await.is_ok(), "it leads again");
        assert!(leader.get::<Value>(PODS, "n", "p").await.is_err(), "but not the work of the first time");
        cancel.cancel();
        running.await.unwrap();
    }
}

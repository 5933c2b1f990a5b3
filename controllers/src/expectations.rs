//! Expectations: pods that were created but are not in the informer cache yet. Reconciling their
//! owner would create them again.
//!
//! Invariant: a pod is counted before its create request is sent, because the watch event can
//! arrive before the response.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{context::context, model::Meta};

context!(Context reads pods);

/// An expectation expires after this time, on the assumption that its watch event will never
/// arrive.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// Namespace and UID of an owner.
type OwnerKey = (String, String);

fn owner_key(owner: &Meta) -> OwnerKey {
    (owner.namespace.clone(), owner.uid.clone())
}

/// The number of pods that each owner expects, and when the expectation expires.
#[derive(Default)]
pub struct Expectations(Mutex<HashMap<OwnerKey, Expectation>>);

struct Expectation {
    count: usize,
    expires_at: Instant,
}

/// A pod whose create request is in flight. Dropping it without [`Self::confirm`] withdraws the
/// expectation.
pub struct PendingCreate<'a> {
    expectations: &'a Expectations,
    owner: &'a Meta,
}

impl PendingCreate<'_> {
    /// Keeps the expectation, because the create request succeeded.
    pub fn confirm(self) {
        std::mem::forget(self);
    }
}

impl Drop for PendingCreate<'_> {
    fn drop(&mut self) {
        self.expectations.decrement(&owner_key(self.owner));
    }
}

impl Expectations {
    /// Counts a pod that is about to be created.
    pub fn expect_create<'a>(&'a self, owner: &'a Meta) -> PendingCreate<'a> {
        let mut by_owner = self.0.lock();
        let now = Instant::now();
        by_owner.retain(|_, expectation| now < expectation.expires_at);
        let count = by_owner.get(&owner_key(owner)).map_or(0, |expectation| expectation.count);
        by_owner
            .insert(owner_key(owner), Expectation { count: count + 1, expires_at: now + TIMEOUT });
        PendingCreate { expectations: self, owner }
    }

    /// Time until the owner's expectations expire; `None` if it has none. Call this before reading
    /// its pods from the cache.
    pub fn time_until_expiry(&self, owner: &Meta) -> Option<Duration> {
        let expires_at = self.0.lock().get(&owner_key(owner))?.expires_at;
        expires_at.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero())
    }

    fn decrement(&self, owner: &OwnerKey) {
        let mut by_owner = self.0.lock();
        let Some(Expectation { count, .. }) = by_owner.get_mut(owner) else { return };
        *count -= 1;
        if *count == 0 {
            by_owner.remove(owner);
        }
    }
}

/// Satisfies one expectation of the owner for each pod that appears in the cache.
pub fn listen(context: &Arc<Context>) {
    let handler_context = Arc::clone(context);
    context.pods.on_change(move |change| {
        let Some(pod) = &change.new else { return };
        let is_new = change.old.as_ref().is_none_or(|old| old.metadata.uid != pod.metadata.uid);
        if is_new && let Some(owner) = pod.metadata.controller() {
            handler_context
                .expectations
                .decrement(&(pod.metadata.namespace.clone(), owner.uid.clone()));
        }
    });
}

#[cfg(test)]
mod tests {
    use kontiki_api::status::Status;
    use serde_json::{Value, json};

    use super::*;
    use crate::{context::Controller, daemon_set, replica_set, testing};

    /// Runs the ReplicaSet and DaemonSet controllers for 30 seconds and counts their requests to
    /// `path`.
    async fn requests(
        objects: [Value; 2],
        responses: impl IntoIterator<Item = (&'static str, Value)>,
        path: &str,
    ) -> usize {
        let controllers =
            vec![Controller::new(replica_set::start), Controller::new(daemon_set::start)];
        testing::count_requests_by_path(controllers, objects, responses, Duration::from_secs(30))
            .await
            .remove(path)
            .unwrap_or(0)
    }

    fn set(kind: &str) -> Value {
        let labels = json!({"app": "web"});
        let template = json!({
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "a", "image": "i"}]},
        });
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        json!({
            "apiVersion": "apps/v1",
            "kind": kind,
            "metadata": {"name": "web", "namespace": "n"},
            "spec": spec,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn pod_is_created_once_while_the_watch_stalls() {
        let mut replicas = set("ReplicaSet");
        replicas["spec"]["replicas"] = json!(1);
        for owner in [replicas, set("DaemonSet")] {
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
            let stalled = [("/api/v1/pods", testing::stalled_list(&[]))];
            let creates =
                requests([owner.clone(), node], stalled, "/api/v1/namespaces/n/pods").await;
            assert_eq!(creates, 1, "{owner}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn status_is_updated_while_expectations_are_pending() {
        let mut replicas = set("ReplicaSet");
        replicas["spec"]["replicas"] = json!(1);
        for (owner, status) in [
            (replicas, "/apis/apps/v1/namespaces/n/replicasets/web/status"),
            (set("DaemonSet"), "/apis/apps/v1/namespaces/n/daemonsets/web/status"),
        ] {
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
            let rejection = json!(Status::failure(500, "InternalError", "not now"));
            let responses = [("/api/v1/pods", testing::stalled_list(&[])), (status, rejection)];
            let attempts = requests([owner, node], responses, status).await;
            assert!(attempts > 1, "{status} was tried {attempts} times");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn expectation_ends_on_failure_watch_event_or_timeout() {
        let expectations = Expectations::default();
        let owner = Meta::default();
        drop(expectations.expect_create(&owner));
        assert_eq!(
            expectations.time_until_expiry(&owner),
            None,
            "a failed create withdraws the expectation"
        );
        let pending = expectations.expect_create(&owner);
        expectations.decrement(&owner_key(&owner));
        pending.confirm();
        assert_eq!(
            expectations.time_until_expiry(&owner),
            None,
            "the watch event arrived before the create response"
        );
        expectations.expect_create(&owner).confirm();
        assert_eq!(expectations.time_until_expiry(&owner), Some(TIMEOUT));
        tokio::time::advance(TIMEOUT).await;
        assert_eq!(expectations.time_until_expiry(&owner), None);
    }
}

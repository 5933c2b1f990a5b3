//! Finds the tokens with open streams that a change may have invalidated. The cost depends on the
//! number of writes, and not on the number of streams.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use kontiki_api::{
    registry,
    resources::{NODES, PODS, SECRETS, SERVICE_ACCOUNTS},
};

use super::{Signals, TokenStreams};
use crate::{
    cache::{Change, ResourceCache},
    service::ApiServer,
};

/// Interval at which events and keys are read.
const INTERVAL: Duration = Duration::from_millis(500);
/// Tokens that are checked in each interval after a change of keys. Each check verifies a
/// signature.
const CHECKS_PER_INTERVAL: usize = 2000;

/// Triggers checks until the server shuts down.
pub(crate) async fn run(server: Arc<ApiServer>) {
    let streams = &server.token_streams;
    let caches = &server.storage.caches;
    let bindable: Vec<_> = [SERVICE_ACCOUNTS, PODS, SECRETS, NODES]
        .iter()
        .filter_map(|key| caches.get(registry::find_by_key(key)?))
        .collect();
    let mut revision = 0;
    let mut trust = server.authenticator.trust_hash();
    let mut backlog: Vec<Weak<Signals>> = Vec::new();
    while server.shutdown.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        // The revision is 0 while the caches are refilled.
        let latest = caches.current_revision();
        if latest > revision {
            bindable.iter().for_each(|cache| streams.trigger_changes(cache, revision));
            revision = latest;
        }
        if backlog.is_empty() {
            let current = server.authenticator.trust_hash();
            if std::mem::replace(&mut trust, current) != current {
                backlog = streams.0.lock().by_token.values().map(Arc::downgrade).collect();
            }
        }
        let batch = backlog.drain(backlog.len().saturating_sub(CHECKS_PER_INTERVAL)..);
        batch
            .filter_map(|signals| signals.upgrade())
            .for_each(|signals| signals.recheck.notify_one());
    }
}

impl TokenStreams {
    /// Triggers the tokens that are bound to objects whose changes after `revision` can invalidate
    /// them.
    fn trigger_changes(&self, cache: &ResourceCache, revision: i64) {
        if self.0.lock().by_object.is_empty() {
            return;
        }
        let Ok(events) =
            cache.cursor_after(revision).and_then(|mut window| cache.read(&mut window, usize::MAX))
        else {
            // The events have left the window, so compare the objects themselves.
            let has_changed =
                |key: &Arc<str>| cache.get(key).is_none_or(|object| object.revision > revision);
            return self
                .bound_keys_with_prefix(&cache.prefix)
                .into_iter()
                .filter(has_changed)
                .for_each(|key| self.trigger(&key));
        };
        for event in events {
            match &event.change {
                Change::Delete(object) => self.trigger(&object.key),
                // A Secret's data and labels decide whether the legacy token in it is valid.
                Change::Put(object, _)
                    if object.header.is_deleting || cache.resource.key == SECRETS =>
                {
                    self.trigger(&object.key);
                }
                Change::Put(..) => {}
            }
        }
    }

    /// The store keys with this prefix that tokens are bound to.
    fn bound_keys_with_prefix(&self, prefix: &str) -> Vec<Arc<str>> {
        let index = self.0.lock();
        let keys = index.by_object.range((Arc::from(prefix), 0)..).map(|((key, _), _)| key);
        let mut keys: Vec<_> = keys.take_while(|key| key.starts_with(prefix)).cloned().collect();
        keys.dedup();
        keys
    }

    fn trigger(&self, key: &Arc<str>) {
        let index = self.0.lock();
        index
            .by_object
            .range((Arc::clone(key), 0)..=(Arc::clone(key), u64::MAX))
            .for_each(|(_, signals)| signals.recheck.notify_one());
    }
}

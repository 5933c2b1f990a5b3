//! The single store watch that feeds every resource cache.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_api::{
    object::Templates,
    registry::{self, Resource},
    resources::{CUSTOM_RESOURCE_DEFINITIONS, EVENTS, PODS, ResourceKey},
};
use kontiki_proto::{etcdserverpb as pb, mvccpb};
use kontiki_store::{error::Error, kv::Kv};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    notifications::{ChangeReceiver, Subscribers},
    object::{CachedObject, DecodeError, decode_shared},
    pagination,
    resource::{ResourceCache, Update},
};
use crate::{
    custom::CustomResources, encryption::Encryption, metrics::store::timed, storage::keys,
};

/// Minimum page size when filling a cache. Without paging, all objects would be in memory twice
/// during startup.
const PAGE_SIZE_MIN: i64 = 1000;
/// Delay before the feed restarts after a failure.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The caches of all stored resources.
pub struct Caches {
    by_prefix: RwLock<BTreeMap<String, Arc<ResourceCache>>>,
    /// Lock-free lookup for built-in resources; each write reads about a dozen of these caches.
    built_in: ahash::HashMap<String, Arc<ResourceCache>>,
    crds: Option<Arc<ResourceCache>>,
    revision: watch::Sender<i64>,
    subscribers: Subscribers,
    encryption: Encryption,
    templates: Mutex<Templates>,
    /// The custom resources; each has a cache too.
    pub custom: CustomResources,
}

impl Caches {
    /// The cache of a resource; `None` if it is not stored.
    #[must_use]
    pub fn get(&self, resource: &Resource) -> Option<Arc<ResourceCache>> {
        self.built_in
            .get(&resource.prefix)
            .cloned()
            .or_else(|| self.by_prefix.read().get(&resource.prefix).cloned())
    }

    #[must_use]
    pub fn all(&self) -> Vec<Arc<ResourceCache>> {
        self.by_prefix.read().values().cloned().collect()
    }

    /// Subscribes to the revision up to which every cache is complete; 0 before the initial list.
    #[must_use]
    pub fn revision(&self) -> watch::Receiver<i64> {
        self.revision.subscribe()
    }

    /// Subscribes to change notifications for the given built-in kinds.
    #[must_use]
    pub fn changes_of(&self, kinds: &[ResourceKey]) -> ChangeReceiver {
        self.subscribers.add(
            kinds.iter().filter_map(|key| self.get(registry::find_by_key(key)?)),
            self.revision(),
        )
    }

    /// Publishes that every cache is complete up to `synced_revision`, and wakes subscribers.
    fn publish_revision(&self, synced_revision: i64) {
        self.revision.send_if_modified(|revision| {
            let has_advanced = synced_revision > *revision;
            *revision = synced_revision.max(*revision);
            has_advanced
        });
        self.subscribers.notify();
    }

    /// The revision up to which every cache is currently complete.
    #[must_use]
    pub fn current_revision(&self) -> i64 {
        *self.revision.borrow()
    }

    fn cache_for_key(&self, key: &str) -> Option<Arc<ResourceCache>> {
        let by_prefix = self.by_prefix.read();
        let (prefix, cache) =
            by_prefix.range::<str, _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        key.starts_with(prefix.as_str()).then(|| Arc::clone(cache))
    }

    /// The resource that a store key belongs to.
    #[must_use]
    pub fn resource_of(&self, key: &str) -> Option<&'static Resource> {
        self.cache_for_key(key).map(|cache| cache.resource)
    }

    /// Creates caches for new CRDs, filled at `revision`, and closes the caches of removed
    /// resources.
    async fn sync_crds(&self, kv: &dyn Kv, revision: i64) -> Result<(), Error> {
        let Some(crds) = self.crds.as_ref().filter(|crds| !self.custom.is_current(crds)) else {
            return Ok(());
        };
        let old_table = self.custom.table();
        let table = self.custom.rebuild(crds);
        let desired = table.by_prefix();
        self.by_prefix.write().retain(|prefix, cache| {
            // A CRD may have been deleted and recreated with a different scope since the last sync.
            let custom_and_scope = |resource: &Resource| {
                (resource.strategy.custom().is_some(), resource.key.namespaced)
            };
            let is_built_in = registry::find_by_key(&cache.resource.key)
                .is_some_and(|built_in| built_in.prefix == *prefix);
            let desired = desired.get(prefix.as_str());
            let is_retained = is_built_in
                || desired.is_some_and(|desired| {
                    custom_and_scope(desired) == custom_and_scope(cache.resource)
                });
            if !is_retained {
                cache.close();
            }
            is_retained
        });
        for (prefix, resource) in desired {
            if self.by_prefix.read().contains_key(prefix) {
                continue;
            }
            let cache = Arc::new(ResourceCache::new(resource, prefix.to_owned()));
            self.fill(kv, &cache, revision).await?;
            self.by_prefix.write().insert(prefix.to_owned(), cache);
        }
        let by_prefix = self.by_prefix.read();
        table
            .changed_since(&old_table)
            .filter_map(|prefix| by_prefix.get(prefix))
            .for_each(|cache| cache.end_watches());
        Ok(())
    }

    fn decode(
        &self,
        cache: &ResourceCache,
        key: &str,
        key_value: &mvccpb::KeyValue,
    ) -> Result<CachedObject, DecodeError> {
        // These kinds are numerous and nearly equal. The others stay in one buffer, which a
        // response does not have to copy.
        let templates = matches!(cache.resource.key, PODS | EVENTS).then_some(&self.templates);
        decode_shared(
            &self.encryption,
            cache.resource,
            key,
            &key_value.value,
            key_value.mod_revision,
            templates,
            cache.get(key).as_deref(),
        )
    }

    /// Converts a store event to an update, and finds the cache it applies to.
    fn to_update<'a>(&self, event: &'a mvccpb::Event) -> Option<(Arc<ResourceCache>, Update<'a>)> {
        let key_value = event.kv.as_ref()?;
        let key = std::str::from_utf8(&key_value.key).ok()?;
        let cache = self.cache_for_key(key)?;
        if event.r#type != mvccpb::event::EventType::Put as i32 {
            return Some((cache, Update::Delete(key)));
        }
        match self.decode(&cache, key, key_value) {
            Ok(object) => Some((cache, Update::Put(Arc::new(object)))),
            Err(error) => {
                let message = error.to_string();
                tracing::error!(key, error = message, "cannot read a stored object");
                Some((cache, Update::Unreadable(key, message)))
            }
        }
    }

    /// Refills, at the current revision, the caches that have unreadable objects: a new encryption
    /// configuration may decrypt them.
    async fn refill_unreadable(&self, kv: &dyn Kv) -> Result<(), Error> {
        for cache in self.all().into_iter().filter(|cache| cache.first_unreadable("").is_some()) {
            if let Err(error) = self.fill(kv, &cache, self.current_revision()).await {
                // The revision may be compacted; only a full relist makes the caches consistent
                // again.
                self.revision.send_replace(0);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Fills one cache at `revision`, or at the latest if it is 0. Returns the revision that was
    /// read.
    async fn fill(&self, kv: &dyn Kv, cache: &ResourceCache, revision: i64) -> Result<i64, Error> {
        let mut request = pb::RangeRequest {
            key: bytes::Bytes::copy_from_slice(cache.prefix.as_bytes()),
            range_end: keys::range_end(&cache.prefix),
            revision,
            limit: PAGE_SIZE_MIN,
            ..pb::RangeRequest::default()
        };
        let mut objects = Vec::new();
        let mut unreadable = BTreeMap::new();
        loop {
            // A serializable read is enough: this member has already applied the revision of the
            // first response.
            request.serializable = request.revision != 0;
            let response = timed("list", cache.resource, kv.range(request.clone())).await?;
            if request.revision == 0 {
                request.revision = response.header.map_or(0, |header| header.revision);
            }
            let next_key = response
                .kvs
                .last()
                .filter(|_| response.more)
                .map(|last| [&last.key[..], b"\0"].concat().into());
            for key_value in response.kvs {
                let Ok(key) = std::str::from_utf8(&key_value.key) else { continue };
                self.encryption.load_seed(&key_value.value).await;
                match self.decode(cache, key, &key_value) {
                    Ok(object) => objects.push(object),
                    Err(error) => {
                        let message = error.to_string();
                        tracing::error!(key, error = message, "cannot read a stored object");
                        unreadable.insert(key.into(), message);
                    }
                }
            }
            let Some(key) = next_key else { break };
            request.key = key;
            // The store also counts the keys after each page, so a fixed page size would take
            // quadratic time.
            request.limit = PAGE_SIZE_MIN.max(response.count / 4);
        }
        cache.reset(objects, unreadable, request.revision);
        Ok(request.revision)
    }

    /// Applies the events of one revision, atomically per cache.
    fn apply(&self, events: &[mvccpb::Event]) {
        let revision = events.first().map_or(0, revision_of);
        if let [event] = events {
            if let Some((cache, update)) = self.to_update(event) {
                cache.apply(revision, [update]);
            }
            return;
        }
        let mut updates: Vec<_> = events.iter().filter_map(|event| self.to_update(event)).collect();
        while let Some(cache) = updates.first().map(|(cache, _)| Arc::clone(cache)) {
            let (matching, others): (Vec<_>, Vec<_>) =
                updates.into_iter().partition(|(target, _)| Arc::ptr_eq(target, &cache));
            cache.apply(revision, matching.into_iter().map(|(_, update)| update));
            updates = others;
        }
    }
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |key_value| key_value.mod_revision)
}

fn have_same_revision(left: &mvccpb::Event, right: &mvccpb::Event) -> bool {
    revision_of(left) == revision_of(right)
}

/// Creates the caches and starts feeding them from the store.
pub fn start(kv: Arc<dyn Kv>, encryption: Encryption, cancel: CancellationToken) -> Arc<Caches> {
    let stored = registry::all()
        .iter()
        .filter(|resource| resource.is_stored() && resource.conversion.is_none());
    let cache = |resource: &'static Resource| {
        (resource.prefix.clone(), Arc::new(ResourceCache::new(resource, resource.prefix.clone())))
    };
    let by_prefix: BTreeMap<String, Arc<ResourceCache>> = stored.map(cache).collect();
    let crds = registry::find_by_key(&CUSTOM_RESOURCE_DEFINITIONS)
        .and_then(|key| by_prefix.get(&key.prefix))
        .cloned();
    let built_in = by_prefix.clone().into_iter().collect();
    let by_prefix = RwLock::new(by_prefix);
    let custom = CustomResources::default();
    let caches = Arc::new(Caches {
        by_prefix,
        built_in,
        crds,
        revision: watch::channel(0).0,
        subscribers: Subscribers::default(),
        encryption,
        templates: Mutex::default(),
        custom,
    });
    let feed = Arc::clone(&caches);
    tokio::spawn(async move {
        loop {
            let result = tokio::select! {
                () = cancel.cancelled() => return,
                result = watch_store(&*kv, &feed) => result,
            };
            if let Err(error) = result {
                tracing::debug!(%error, "restarting the watch cache");
            }
            tokio::time::sleep(RESTART_DELAY).await;
        }
    });
    caches
}

async fn watch_store(kv: &dyn Kv, caches: &Caches) -> Result<(), Error> {
    let mut resume_revision = caches.current_revision();
    if resume_revision == 0 {
        resume_revision = load(kv, caches).await?;
        caches.publish_revision(resume_revision);
    }
    // Watch all keys, not only objects: a read index can be any revision, and the caches must reach
    // it.
    let request = pb::WatchCreateRequest {
        key: bytes::Bytes::from_static(b"\0"),
        range_end: bytes::Bytes::from_static(b"\0"),
        start_revision: resume_revision + 1,
        progress_notify: true,
        ..pb::WatchCreateRequest::default()
    };
    let mut watch = kv.watch(request).await?;
    let mut encryption = caches.encryption.changes();
    // The encryption configuration may have changed since the caches were filled. This is a no-op
    // if all objects were readable.
    caches.refill_unreadable(kv).await?;
    let mut sweep = tokio::time::interval(pagination::SNAPSHOT_TTL / 2);
    sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let response = tokio::select! {
            response = watch.recv() => response,
            () = encryption.next() => {
                caches.refill_unreadable(kv).await?;
                continue;
            }
            _ = sweep.tick() => {
                caches.all().iter().for_each(|cache| cache.expire(Instant::now()));
                continue;
            }
        };
        let Some(response) = response else { return Ok(()) };
        if response.canceled {
            // The resume revision has been compacted, so relist.
            caches.revision.send_replace(0);
            return Ok(());
        }
        for events in response.events.chunk_by(have_same_revision) {
            for event in events {
                if let Some(key_value) = &event.kv {
                    caches.encryption.load_seed(&key_value.value).await;
                }
            }
            caches.apply(events);
        }
        let synced_revision = response
            .events
            .iter()
            .filter_map(|event| event.kv.as_ref())
            .map(|key_value| key_value.mod_revision)
            .max();
        // A response without events is a progress notification: everything up to its revision was
        // sent.
        let synced_revision = match (synced_revision, response.header) {
            (Some(revision), _) => revision,
            (None, Some(header)) if !response.created => header.revision,
            _ => continue,
        };
        if let Err(error) = caches.sync_crds(kv, synced_revision).await {
            // These events are already applied; only a full relist makes the caches consistent
            // again.
            caches.revision.send_replace(0);
            return Err(error);
        }
        caches.publish_revision(synced_revision);
    }
}

/// Fills all caches at a single revision.
async fn load(kv: &dyn Kv, caches: &Caches) -> Result<i64, Error> {
    let mut revision = 0;
    for cache in caches.all() {
        revision = caches.fill(kv, &cache, revision).await?;
    }
    caches.sync_crds(kv, revision).await?;
    Ok(revision)
}

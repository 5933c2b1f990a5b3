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
const RETRY: Duration = Duration::from_millis(100);

/// The caches of all stored resources.
pub struct Caches {
    by_prefix: RwLock<BTreeMap<String, Arc<ResourceCache>>>,
    /// Lock-free lookup for built-in resources; each write reads about a dozen of these caches.
    built_in: ahash::HashMap<String, Arc<ResourceCache>>,
    definitions: Option<Arc<ResourceCache>>,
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
    pub fn of(&self, resource: &Resource) -> Option<Arc<ResourceCache>> {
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
        self.subscribers
            .add(kinds.iter().filter_map(|key| self.of(registry::of(key)?)), self.revision())
    }

    /// Publishes that every cache is complete up to `reached`, and wakes subscribers.
    fn announce(&self, reached: i64) {
        self.revision.send_if_modified(|revision| {
            let forward = reached > *revision;
            *revision = reached.max(*revision);
            forward
        });
        self.subscribers.wake();
    }

    /// The revision up to which every cache is currently complete.
    #[must_use]
    pub fn current_revision(&self) -> i64 {
        *self.revision.borrow()
    }

    fn cache_of_key(&self, key: &str) -> Option<Arc<ResourceCache>> {
        let by_prefix = self.by_prefix.read();
        let (prefix, cache) =
            by_prefix.range::<str, _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        key.starts_with(prefix.as_str()).then(|| Arc::clone(cache))
    }

    /// The resource that a store key belongs to.
    #[must_use]
    pub fn resource_of(&self, key: &str) -> Option<&'static Resource> {
        self.cache_of_key(key).map(|cache| cache.resource)
    }

    /// Creates caches for new CRDs, filled at `revision`, and closes the caches of removed
    /// resources.
    async fn sync_crds(&self, kv: &dyn Kv, revision: i64) -> Result<(), Error> {
        let Some(definitions) =
            self.definitions.as_ref().filter(|definitions| !self.custom.is_current(definitions))
        else {
            return Ok(());
        };
        let before = self.custom.table();
        let table = self.custom.rebuild(definitions);
        let wanted = table.by_prefix();
        self.by_prefix.write().retain(|prefix, cache| {
            // A CRD may have been deleted and recreated with a different scope since the last sync.
            let sort_of = |resource: &Resource| {
                (resource.strategy.custom().is_some(), resource.key.namespaced)
            };
            let is_built_in =
                registry::of(&cache.resource.key).is_some_and(|known| known.prefix == *prefix);
            let wanted = wanted.get(prefix.as_str());
            let kept = is_built_in
                || wanted.is_some_and(|wanted| sort_of(wanted) == sort_of(cache.resource));
            if !kept {
                cache.close();
            }
            kept
        });
        for (prefix, resource) in wanted {
            if self.by_prefix.read().contains_key(prefix) {
                continue;
            }
            let cache = Arc::new(ResourceCache::new(resource, prefix.to_owned()));
            self.fill(kv, &cache, revision).await?;
            self.by_prefix.write().insert(prefix.to_owned(), cache);
        }
        let by_prefix = self.by_prefix.read();
        table
            .changed_since(&before)
            .filter_map(|prefix| by_prefix.get(prefix))
            .for_each(|cache| cache.end_watches());
        Ok(())
    }

    fn decode(
        &self,
        cache: &ResourceCache,
        key: &str,
        pair: &mvccpb::KeyValue,
    ) -> Result<CachedObject, DecodeError> {
        // These kinds are numerous and nearly equal. The others stay in one buffer, which a
        // response does not have to copy.
        let templates = matches!(cache.resource.key, PODS | EVENTS).then_some(&self.templates);
        decode_shared(
            &self.encryption,
            cache.resource,
            key,
            &pair.value,
            pair.mod_revision,
            templates,
            cache.get(key).as_deref(),
        )
    }

    /// Converts a store event to an update, and finds the cache it applies to.
    fn update_of<'a>(&self, event: &'a mvccpb::Event) -> Option<(Arc<ResourceCache>, Update<'a>)> {
        let pair = event.kv.as_ref()?;
        let key = std::str::from_utf8(&pair.key).ok()?;
        let cache = self.cache_of_key(key)?;
        if event.r#type != mvccpb::event::EventType::Put as i32 {
            return Some((cache, Update::Delete(key)));
        }
        match self.decode(&cache, key, pair) {
            Ok(object) => Some((cache, Update::Put(Arc::new(object)))),
            Err(error) => {
                let why = error.to_string();
                tracing::error!(key, error = why, "cannot read a stored object");
                Some((cache, Update::Unreadable(key, why)))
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
            let answer = timed("list", cache.resource, kv.range(request.clone())).await?;
            if request.revision == 0 {
                request.revision = answer.header.map_or(0, |header| header.revision);
            }
            let behind = answer
                .kvs
                .last()
                .filter(|_| answer.more)
                .map(|last| [&last.key[..], b"\0"].concat().into());
            for pair in answer.kvs {
                let Ok(key) = std::str::from_utf8(&pair.key) else { continue };
                self.encryption.unlock(&pair.value).await;
                match self.decode(cache, key, &pair) {
                    Ok(object) => objects.push(object),
                    Err(error) => {
                        let why = error.to_string();
                        tracing::error!(key, error = why, "cannot read a stored object");
                        unreadable.insert(key.into(), why);
                    }
                }
            }
            let Some(key) = behind else { break };
            request.key = key;
            // The store also counts the keys after each page, so a fixed page size would take
            // quadratic time.
            request.limit = PAGE_SIZE_MIN.max(answer.count / 4);
        }
        cache.reset(objects, unreadable, request.revision);
        Ok(request.revision)
    }

    /// Applies the events of one revision, atomically per cache.
    fn apply(&self, events: &[mvccpb::Event]) {
        let revision = events.first().map_or(0, revision_of);
        if let [event] = events {
            if let Some((cache, update)) = self.update_of(event) {
                cache.apply(revision, [update]);
            }
            return;
        }
        let mut updates: Vec<_> = events.iter().filter_map(|event| self.update_of(event)).collect();
        while let Some(cache) = updates.first().map(|(cache, _)| Arc::clone(cache)) {
            let (own, others): (Vec<_>, Vec<_>) =
                updates.into_iter().partition(|(of, _)| Arc::ptr_eq(of, &cache));
            cache.apply(revision, own.into_iter().map(|(_, update)| update));
            updates = others;
        }
    }
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

fn are_of_one_revision(one: &mvccpb::Event, other: &mvccpb::Event) -> bool {
    revision_of(one) == revision_of(other)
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
    let definitions = registry::of(&CUSTOM_RESOURCE_DEFINITIONS)
        .and_then(|key| by_prefix.get(&key.prefix))
        .cloned();
    let built_in = by_prefix.clone().into_iter().collect();
    let by_prefix = RwLock::new(by_prefix);
    let custom = CustomResources::default();
    let caches = Arc::new(Caches {
        by_prefix,
        built_in,
        definitions,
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
            tokio::time::sleep(RETRY).await;
        }
    });
    caches
}

async fn watch_store(kv: &dyn Kv, caches: &Caches) -> Result<(), Error> {
    let mut resume = caches.current_revision();
    if resume == 0 {
        resume = load(kv, caches).await?;
        caches.announce(resume);
    }
    // Watch all keys, not only objects: a read index can be any revision, and the caches must reach
    // it.
    let everything = pb::WatchCreateRequest {
        key: bytes::Bytes::from_static(b"\0"),
        range_end: bytes::Bytes::from_static(b"\0"),
        start_revision: resume + 1,
        progress_notify: true,
        ..pb::WatchCreateRequest::default()
    };
    let mut watch = kv.watch(everything).await?;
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
        for events in response.events.chunk_by(are_of_one_revision) {
            for event in events {
                if let Some(pair) = &event.kv {
                    caches.encryption.unlock(&pair.value).await;
                }
            }
            caches.apply(events);
        }
        let reached = response
            .events
            .iter()
            .filter_map(|event| event.kv.as_ref())
            .map(|pair| pair.mod_revision)
            .max();
        // A response without events is a progress notification: everything up to its revision was
        // sent.
        let reached = match (reached, response.header) {
            (Some(revision), _) => revision,
            (None, Some(header)) if !response.created => header.revision,
            _ => continue,
        };
        if let Err(error) = caches.sync_crds(kv, reached).await {
            // These events are already applied; only a full relist makes the caches consistent
            // again.
            caches.revision.send_replace(0);
            return Err(error);
        }
        caches.announce(reached);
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

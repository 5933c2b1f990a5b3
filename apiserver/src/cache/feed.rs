//! The single store watch that feeds every resource cache.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_api::{
    registry::{self, Resource},
    resources::{CUSTOM_RESOURCE_DEFINITIONS, ResourceKey},
};
use kontiki_proto::{etcdserverpb as pb, mvccpb};
use kontiki_store::{error::Error, kv::Kv};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    notifications::{ChangeReceiver, Subscribers},
    object::decode_object,
    pagination,
    resource::{ResourceCache, Update},
};
use crate::{custom::CustomResources, encryption::Encryption, metrics::store::timed, storage::keys};

/// Objects that are read at once, where there are not many more: all of them would be in memory twice while a server starts.
const PART: i64 = 1000;
/// Wait before the feed begins anew after a failure.
const RETRY: Duration = Duration::from_millis(100);

/// The caches of all stored resources.
pub struct Caches {
    by_prefix: RwLock<BTreeMap<String, Arc<ResourceCache>>>,
    /// Those that are always there, without a lock: each write looks at a dozen.
    built_in: ahash::HashMap<String, Arc<ResourceCache>>,
    definitions: Option<Arc<ResourceCache>>,
    revision: watch::Sender<i64>,
    followers: Subscribers,
    encryption: Encryption,
    /// The custom resources; each has a cache too.
    pub custom: CustomResources,
}

impl Caches {
    /// Cache of a resource.
    #[must_use]
    pub fn of(&self, resource: &Resource) -> Option<Arc<ResourceCache>> {
        self.built_in.get(&resource.prefix).cloned().or_else(|| self.by_prefix.read().get(&resource.prefix).cloned())
    }

    /// All caches.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<ResourceCache>> {
        self.by_prefix.read().values().cloned().collect()
    }

    /// The revision up to which every cache is complete; 0 before the first list. Changes wake.
    #[must_use]
    pub fn revision(&self) -> watch::Receiver<i64> {
        self.revision.subscribe()
    }

    /// Tells of changes of some built-in kinds.
    #[must_use]
    pub fn changes_of(&self, kinds: &[ResourceKey]) -> ChangeReceiver {
        self.followers.add(kinds.iter().filter_map(|key| self.of(registry::of(key)?)), self.revision())
    }

    /// Says that every cache is complete up to a revision.
    fn announce(&self, reached: i64) {
        self.revision.send_if_modified(|revision| {
            let forward = reached > *revision;
            *revision = reached.max(*revision);
            forward
        });
        self.followers.wake();
    }

    /// The revision now.
    #[must_use]
    pub fn current_revision(&self) -> i64 {
        *self.revision.borrow()
    }

    fn cache_of_key(&self, key: &str) -> Option<Arc<ResourceCache>> {
        let by_prefix = self.by_prefix.read();
        let (prefix, cache) = by_prefix.range::<str, _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        key.starts_with(prefix.as_str()).then(|| Arc::clone(cache))
    }

    /// The resource whose objects have keys like this one.
    #[must_use]
    pub fn resource_of(&self, key: &str) -> Option<&'static Resource> {
        self.cache_of_key(key).map(|cache| cache.resource)
    }

    /// Makes caches for the resources that definitions have brought, as the store was at `revision`, and gives up those
    /// of resources that are gone.
    async fn follow_definitions(&self, kv: &dyn Kv, revision: i64) -> Result<(), Error> {
        let Some(definitions) = self.definitions.as_ref().filter(|definitions| !self.custom.is_current(definitions)) else {
            return Ok(());
        };
        let before = self.custom.table();
        let table = self.custom.rebuild(definitions);
        let wanted = table.by_prefix();
        self.by_prefix.write().retain(|prefix, cache| {
            // A definition may have gone and come back with another scope since the last look.
            let sort_of = |resource: &Resource| (resource.strategy.custom().is_some(), resource.key.namespaced);
            let is_built_in = registry::of(&cache.resource.key).is_some_and(|known| known.prefix == *prefix);
            let wanted = wanted.get(prefix.as_str());
            let kept = is_built_in || wanted.is_some_and(|wanted| sort_of(wanted) == sort_of(cache.resource));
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
        table.changed_since(&before).filter_map(|prefix| by_prefix.get(prefix)).for_each(|cache| cache.end_watches());
        Ok(())
    }

    /// What an event of the store means to which cache.
    fn update_of<'a>(&self, event: &'a mvccpb::Event) -> Option<(Arc<ResourceCache>, Update<'a>)> {
        let pair = event.kv.as_ref()?;
        let key = std::str::from_utf8(&pair.key).ok()?;
        let cache = self.cache_of_key(key)?;
        if event.r#type != mvccpb::event::EventType::Put as i32 {
            return Some((cache, Update::Delete(key)));
        }
        match decode_object(&self.encryption, cache.resource, key, &pair.value, pair.mod_revision) {
            Ok(object) => Some((cache, Update::Put(Arc::new(object)))),
            Err(why) => {
                tracing::error!(key, error = why, "cannot read a stored object");
                Some((cache, Update::Unreadable(key, why)))
            }
        }
    }

    /// Another configuration may decrypt what could not be: reads again, as of the revision up to which all is known.
    async fn look_again(&self, kv: &dyn Kv) -> Result<(), Error> {
        for cache in self.all().into_iter().filter(|cache| cache.first_unreadable("").is_some()) {
            if let Err(error) = self.fill(kv, &cache, self.current_revision()).await {
                // That revision may be compacted: only a list brings the caches to one state again.
                self.revision.send_replace(0);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Reads one resource at a revision, 0 for the newest; returns which that was.
    async fn fill(&self, kv: &dyn Kv, cache: &ResourceCache, revision: i64) -> Result<i64, Error> {
        let mut request = pb::RangeRequest {
            key: bytes::Bytes::copy_from_slice(cache.prefix.as_bytes()),
            range_end: keys::range_end(&cache.prefix),
            revision,
            limit: PART,
            ..pb::RangeRequest::default()
        };
        let (mut objects, mut unreadable) = (Vec::new(), BTreeMap::new());
        loop {
            // This member has applied the revision that the first answer named.
            request.serializable = request.revision != 0;
            let answer = timed("list", cache.resource, kv.range(request.clone())).await?;
            if request.revision == 0 {
                request.revision = answer.header.map_or(0, |header| header.revision);
            }
            let behind = answer.kvs.last().filter(|_| answer.more).map(|last| [&last.key[..], b"\0"].concat().into());
            for pair in answer.kvs {
                let Ok(key) = std::str::from_utf8(&pair.key) else { continue };
                self.encryption.unlock(&pair.value).await;
                match decode_object(&self.encryption, cache.resource, key, &pair.value, pair.mod_revision) {
                    Ok(object) => objects.push(object),
                    Err(why) => {
                        tracing::error!(key, error = why, "cannot read a stored object");
                        unreadable.insert(key.into(), why);
                    }
                }
            }
            let Some(key) = behind else { break };
            request.key = key;
            // The store counts what is behind a part as well: of parts that do not grow it would take the square of the time.
            request.limit = PART.max(answer.count / 4);
        }
        cache.reset(objects, unreadable, request.revision);
        Ok(request.revision)
    }

    /// Takes in the events of one revision: each cache all of its own at once.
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
            let (own, others): (Vec<_>, Vec<_>) = updates.into_iter().partition(|(of, _)| Arc::ptr_eq(of, &cache));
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

/// Makes the caches and begins to feed them from the store.
pub fn start(kv: Arc<dyn Kv>, encryption: Encryption, cancel: CancellationToken) -> Arc<Caches> {
    let stored = registry::all().iter().filter(|resource| resource.is_stored() && resource.conversion.is_none());
    let cache =
        |resource: &'static Resource| (resource.prefix.clone(), Arc::new(ResourceCache::new(resource, resource.prefix.clone())));
    let by_prefix: BTreeMap<String, Arc<ResourceCache>> = stored.map(cache).collect();
    let definitions = registry::of(&CUSTOM_RESOURCE_DEFINITIONS).and_then(|key| by_prefix.get(&key.prefix)).cloned();
    let built_in = by_prefix.clone().into_iter().collect();
    let (by_prefix, custom) = (RwLock::new(by_prefix), CustomResources::default());
    let caches = Arc::new(Caches {
        by_prefix,
        built_in,
        definitions,
        revision: watch::channel(0).0,
        followers: Subscribers::default(),
        encryption,
        custom,
    });
    let feed = Arc::clone(&caches);
    tokio::spawn(async move {
        loop {
            let result = tokio::select! {
                () = cancel.cancelled() => return,
                result = follow(&*kv, &feed) => result,
            };
            if let Err(error) = result {
                tracing::debug!(%error, "restarting the watch cache");
            }
            tokio::time::sleep(RETRY).await;
        }
    });
    caches
}

async fn follow(kv: &dyn Kv, caches: &Caches) -> Result<(), Error> {
    let mut resume = caches.current_revision();
    if resume == 0 {
        resume = load(kv, caches).await?;
        caches.announce(resume);
    }
    // All keys, not only objects: a read index counts every revision.
    let everything = pb::WatchCreateRequest {
        key: bytes::Bytes::from_static(b"\0"),
        range_end: bytes::Bytes::from_static(b"\0"),
        start_revision: resume + 1,
        progress_notify: true,
        ..pb::WatchCreateRequest::default()
    };
    let mut watch = kv.watch(everything).await?;
    let mut encryption = caches.encryption.changes();
    // What the configuration was when the caches were filled is not known; it costs nothing where all could be read.
    caches.look_again(kv).await?;
    let mut sweep = tokio::time::interval(pagination::KEPT / 2);
    sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let response = tokio::select! {
            response = watch.recv() => response,
            () = encryption.next() => {
                caches.look_again(kv).await?;
                continue;
            }
            _ = sweep.tick() => {
                caches.all().iter().for_each(|cache| cache.expire(Instant::now()));
                continue;
            }
        };
        let Some(response) = response else { return Ok(()) };
        if response.canceled {
            // History before the resume point is gone: begin with a list.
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
        let reached = response.events.iter().filter_map(|event| event.kv.as_ref()).map(|pair| pair.mod_revision).max();
        // An answer without events is progress: everything up to its revision was sent.
        let reached = match (reached, response.header) {
            (Some(revision), _) => revision,
            (None, Some(header)) if !response.created => header.revision,
            _ => continue,
        };
        if let Err(error) = caches.follow_definitions(kv, reached).await {
            // The events up to here are taken in; only a list brings the caches to one state again.
            caches.revision.send_replace(0);
            return Err(error);
        }
        caches.announce(reached);
    }
}

/// Reads everything at one revision.
async fn load(kv: &dyn Kv, caches: &Caches) -> Result<i64, Error> {
    let mut revision = 0;
    for cache in caches.all() {
        revision = caches.fill(kv, &cache, revision).await?;
    }
    caches.follow_definitions(kv, revision).await?;
    Ok(revision)
}

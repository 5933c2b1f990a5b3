//! The reflector: a local cache of a collection, kept up to date by list and watch.
//!
//! The cache holds projections: `T` decodes only the fields that its consumer needs. Change
//! callbacks run in order, after the cache has been updated, and must not block.

mod checkpoint;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use kontiki_api::{
    object::{Encoded, SharedObject},
    resources::ResourceKey,
};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    client::Client,
    list_watch::{self, Sink, VersionedKey},
    metadata,
    projection::{ProjectFn, Update},
};

/// Identifies an object within its resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ObjectKey {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The object's `metadata.name`.
    pub name: String,
}

impl ObjectKey {
    /// Creates a key. Pass an empty namespace for a cluster-scoped object.
    #[must_use]
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }
}

impl std::fmt::Display for ObjectKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.namespace.is_empty() {
            formatter.write_str(&self.name)
        } else {
            write!(formatter, "{}/{}", self.namespace, self.name)
        }
    }
}

/// The addition, update or deletion of one object.
#[derive(Clone, Debug)]
pub struct Change<T> {
    /// Key of the changed object.
    pub key: ObjectKey,
    /// The previous state; `None` if the object was added.
    pub old: Option<Arc<T>>,
    /// The current state; `None` if the object was deleted.
    pub new: Option<Arc<T>>,
}

/// Selects the objects to list and watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReflectorOptions {
    /// Namespace; empty for all.
    pub namespace: String,
    /// Label selector; empty for all.
    pub label_selector: String,
    /// Field selector; empty for all.
    pub field_selector: String,
}

/// A read handle to a collection's local cache. Cheap to clone.
///
/// ```no_run
/// # use {kontiki_api::resources::PODS, kontiki_client::reflector::{Reflector, ReflectorOptions}, serde_json::Value};
/// # async fn example(client: kontiki_client::Client, cancel: tokio_util::sync::CancellationToken) {
/// let pods = Reflector::<Value>::start(client, PODS, ReflectorOptions::default(), |change| println!("{}", change.key), cancel);
/// pods.synced().await;
/// let cached = pods.get("default", "web");
/// # }
/// ```
pub struct Reflector<T> {
    cache: Arc<RwLock<Cache<T>>>,
    synced: watch::Receiver<bool>,
    /// Whether a list from a server has completed. Unlike `synced`, it is not set by restoring a
    /// checkpoint.
    listed: watch::Receiver<bool>,
}

impl<T> Clone for Reflector<T> {
    fn clone(&self) -> Self {
        Self {
            cache: Arc::clone(&self.cache),
            synced: self.synced.clone(),
            listed: self.listed.clone(),
        }
    }
}

struct Entry<T> {
    object: Arc<T>,
    resource_version: String,
    /// The sections from which `object` was projected.
    source: Option<Box<Encoded>>,
}

/// Returns an object's secondary index keys; see [`Reflector::by_index`].
pub type IndexFn<T> = fn(&T) -> Vec<String>;

/// A released name of [`IndexFn`].
#[doc(hidden)]
pub type Index<T> = IndexFn<T>;

struct Cache<T> {
    objects: BTreeMap<Arc<ObjectKey>, Entry<T>>,
    index: IndexFn<T>,
    project: ProjectFn<T>,
    by_index_key: HashMap<String, BTreeSet<Arc<ObjectKey>>>,
    is_watching: bool,
}

impl<T> Cache<T> {
    fn new(index: IndexFn<T>) -> Self {
        Self {
            objects: BTreeMap::new(),
            index,
            project: |_| None,
            by_index_key: HashMap::new(),
            is_watching: false,
        }
    }

    /// Inserts an entry, or removes it if `entry` is `None`, and updates the index. Returns the
    /// previous object.
    fn replace(&mut self, key: &ObjectKey, entry: Option<Entry<T>>) -> Option<Arc<T>> {
        let new_index_keys =
            entry.as_ref().map(|entry| (self.index)(&entry.object)).unwrap_or_default();
        let shared_key = self
            .objects
            .get_key_value(key)
            .map_or_else(|| Arc::new(key.clone()), |(existing_key, _)| Arc::clone(existing_key));
        let old = match entry {
            Some(entry) => self.objects.insert(Arc::clone(&shared_key), entry),
            None => self.objects.remove(key),
        };
        let old = old.map(|entry| entry.object);
        let old_index_keys = old.as_deref().map(self.index).unwrap_or_default();
        if old_index_keys == new_index_keys {
            return old;
        }
        for index_key in old_index_keys {
            if let Some(keys) = self.by_index_key.get_mut(&index_key) {
                keys.remove(key);
                if keys.is_empty() {
                    self.by_index_key.remove(&index_key);
                }
            }
        }
        for index_key in new_index_keys {
            self.by_index_key.entry(index_key).or_default().insert(Arc::clone(&shared_key));
        }
        old
    }
}

/// A reflector that has not started yet, so that its change callback can capture the cache.
pub struct PreparedReflector<T> {
    client: Client,
    resource: ResourceKey,
    options: ReflectorOptions,
    cache: Arc<RwLock<Cache<T>>>,
    synced: watch::Sender<bool>,
}

/// A released name of [`PreparedReflector`].
#[doc(hidden)]
pub type Prepared<T> = PreparedReflector<T>;

impl<T: DeserializeOwned + Send + Sync + 'static> PreparedReflector<T> {
    /// Sets the function that projects objects from a server in this process.
    #[doc(hidden)]
    #[must_use]
    pub fn with_projection(self, project: ProjectFn<T>) -> Self {
        self.cache.write().project = project;
        self
    }

    /// A released name of [`Self::with_projection`].
    #[doc(hidden)]
    #[must_use]
    pub fn projecting(self, project: ProjectFn<T>) -> Self {
        self.with_projection(project)
    }

    /// Starts the list-and-watch task, which runs until `cancel` is cancelled.
    pub fn start(
        self,
        on_change: impl Fn(&Change<T>) + Send + Sync + 'static,
        cancel: CancellationToken,
    ) {
        let Self { client, resource, options, cache, synced } = self;
        let writer = CacheWriter { cache, on_change: Box::new(on_change), synced, listed: None };
        list_watch::start(client, resource, options, writer, cancel);
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> Reflector<T> {
    /// Creates a cache and keeps it up to date until `cancel` is cancelled.
    pub fn start(
        client: Client,
        resource: ResourceKey,
        options: ReflectorOptions,
        on_change: impl Fn(&Change<T>) + Send + Sync + 'static,
        cancel: CancellationToken,
    ) -> Self {
        let (reflector, prepared) = Self::prepare(client, resource, options, |_| Vec::new());
        prepared.start(on_change, cancel);
        reflector
    }

    /// Returns an empty cache with the secondary index `index`, and the handle that starts filling
    /// it.
    #[must_use]
    pub fn prepare(
        client: Client,
        resource: ResourceKey,
        options: ReflectorOptions,
        index: IndexFn<T>,
    ) -> (Self, PreparedReflector<T>) {
        let state = Arc::new(RwLock::new(Cache::new(index)));
        let (sender, synced) = watch::channel(false);
        let prepared = PreparedReflector {
            client,
            resource,
            options,
            cache: Arc::clone(&state),
            synced: sender,
        };
        (Self { cache: state, listed: synced.clone(), synced }, prepared)
    }

    /// A cache with fixed contents, for tests.
    #[must_use]
    pub fn fixed(objects: impl IntoIterator<Item = (ObjectKey, T)>) -> Self {
        let mut state = Cache { is_watching: true, ..Cache::new(|_| Vec::new()) };
        for (key, object) in objects {
            state.replace(
                &key,
                Some(Entry {
                    object: Arc::new(object),
                    resource_version: String::new(),
                    source: None,
                }),
            );
        }
        Self {
            cache: Arc::new(RwLock::new(state)),
            synced: watch::channel(true).1,
            listed: watch::channel(true).1,
        }
    }

    /// Looks up an object in the cache.
    #[must_use]
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        let key = ObjectKey::new(namespace, name);
        self.cache.read().objects.get(&key).map(|entry| Arc::clone(&entry.object))
    }

    /// All objects of a namespace, in order of their names.
    #[must_use]
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<T>> {
        let state = self.cache.read();
        let tail = state.objects.range::<ObjectKey, _>(ObjectKey::new(namespace, "")..);
        let in_namespace = tail.take_while(|(key, _)| *key.namespace == *namespace);
        in_namespace.map(|(_, entry)| Arc::clone(&entry.object)).collect()
    }

    /// All objects with this key in the secondary index.
    #[must_use]
    pub fn by_index(&self, index_key: &str) -> Vec<Arc<T>> {
        let state = self.cache.read();
        let keys = state.by_index_key.get(index_key).into_iter().flatten();
        keys.filter_map(|key| state.objects.get(key))
            .map(|entry| Arc::clone(&entry.object))
            .collect()
    }

    /// A released name of [`Self::by_index`].
    #[doc(hidden)]
    #[must_use]
    pub fn indexed(&self, index_key: &str) -> Vec<Arc<T>> {
        self.by_index(index_key)
    }

    /// The number of objects with this key in the secondary index.
    #[must_use]
    pub fn count_by_index(&self, index_key: &str) -> usize {
        self.cache.read().by_index_key.get(index_key).map_or(0, BTreeSet::len)
    }

    /// A released name of [`Self::count_by_index`].
    #[doc(hidden)]
    #[must_use]
    pub fn count_indexed(&self, index_key: &str) -> usize {
        self.count_by_index(index_key)
    }

    /// The number of objects.
    #[must_use]
    pub fn count(&self) -> usize {
        self.cache.read().objects.len()
    }

    /// All objects, in order of their keys.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<T>> {
        self.cache.read().objects.values().map(|entry| Arc::clone(&entry.object)).collect()
    }

    /// All objects with their keys, in order.
    #[must_use]
    pub fn entries(&self) -> Vec<(ObjectKey, Arc<T>)> {
        self.cache
            .read()
            .objects
            .iter()
            .map(|(key, entry)| (ObjectKey::clone(key), Arc::clone(&entry.object)))
            .collect()
    }

    /// Waits until the cache holds the first list. Returns immediately if the reflector has
    /// stopped.
    pub async fn synced(&self) {
        let mut synced = self.synced.clone();
        let _ = synced.wait_for(|synced| *synced).await;
    }

    /// Whether the cache holds the first list.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Whether the latest watch was established and has not failed or expired. Otherwise the cache
    /// may be arbitrarily stale.
    #[doc(hidden)]
    #[must_use]
    pub fn is_watching(&self) -> bool {
        self.cache.read().is_watching
    }
}

/// Called after the cache has been updated; must not block.
type OnChange<T> = Box<dyn Fn(&Change<T>) + Send + Sync>;

/// Applies list results and watch events to the cache.
struct CacheWriter<T> {
    cache: Arc<RwLock<Cache<T>>>,
    on_change: OnChange<T>,
    synced: watch::Sender<bool>,
    /// The objects received so far, while a list is in progress.
    listed: Option<HashMap<ObjectKey, Entry<T>>>,
}

impl<T> CacheWriter<T> {
    fn store(
        &mut self,
        key: ObjectKey,
        resource_version: String,
        decoded: Result<T, serde_json::Error>,
        source: Option<Box<Encoded>>,
    ) -> Result<String, serde_json::Error> {
        if let (Err(_), Some(listed)) = (&decoded, &mut self.listed)
            && let Some(Entry { object, resource_version, .. }) =
                self.cache.read().objects.get(&key)
        {
            // The object is undecodable but still exists, so keep its cached state.
            let kept = Entry {
                object: Arc::clone(object),
                resource_version: resource_version.clone(),
                source: None,
            };
            listed.insert(key.clone(), kept);
        }
        let entry = Entry {
            object: Arc::new(decoded?),
            resource_version: resource_version.clone(),
            source,
        };
        match &mut self.listed {
            Some(listed) => drop(listed.insert(key, entry)),
            None => self.apply(key, Some(entry)),
        }
        Ok(resource_version)
    }

    fn apply(&self, key: ObjectKey, entry: Option<Entry<T>>) {
        let new = entry.as_ref().map(|entry| Arc::clone(&entry.object));
        let old = self.cache.write().replace(&key, entry);
        if old.is_some() || new.is_some() {
            (self.on_change)(&Change { key, old, new });
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> Sink for CacheWriter<T> {
    fn begin_list(&mut self) {
        self.listed = Some(HashMap::new());
    }

    fn put(&mut self, object: &[u8]) -> Result<String, serde_json::Error> {
        let VersionedKey { key, resource_version } = VersionedKey::decode(object)?;
        let decoded = metadata::as_utf8(object).and_then(serde_json::from_str);
        self.store(key, resource_version, decoded, None)
    }

    fn put_shared(&mut self, shared: &SharedObject) -> Result<String, serde_json::Error> {
        let key = ObjectKey::new(&shared.namespace, &shared.name);
        let object = &shared.encoded;
        let projected = {
            let cache = self.cache.read();
            let previous = cache
                .objects
                .get(&key)
                .and_then(|entry| Some((entry.source.as_deref()?, &*entry.object)));
            (cache.project)(&Update { object, previous })
        };
        let source = projected.is_some().then(|| Box::new(object.clone()));
        let decoded = projected
            .map_or_else(|| metadata::as_utf8(&object.bytes()).and_then(serde_json::from_str), Ok);
        self.store(key, object.resource_version().to_string(), decoded, source)
    }

    fn delete(&mut self, object: &[u8]) -> Result<String, serde_json::Error> {
        let VersionedKey { key, resource_version } = VersionedKey::decode(object)?;
        self.apply(key, None);
        Ok(resource_version)
    }

    /// Applies a complete list: deletes cached objects that are not in the list, and stores objects
    /// that are new or have a different resource version.
    ///
    /// New objects come last, so that a reader who sees a replacement also sees the deletion
    /// timestamp of what it replaces.
    fn end_list(&mut self) {
        let listed = self.listed.take().unwrap_or_default();
        let cached_keys: Vec<_> = self.cache.read().objects.keys().cloned().collect();
        for key in cached_keys {
            if !listed.contains_key(&*key) {
                self.apply(ObjectKey::clone(&key), None);
            }
        }
        let (cached, added): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(|(key, _)| self.cache.read().objects.contains_key(key));
        for (key, entry) in cached.into_iter().chain(added) {
            let unchanged = self
                .cache
                .read()
                .objects
                .get(&key)
                .is_some_and(|old| old.resource_version == entry.resource_version);
            if !unchanged {
                self.apply(key, Some(entry));
            }
        }
        self.synced.send_replace(true);
    }

    fn set_watching(&mut self, is_watching: bool) {
        self.cache.write().is_watching = is_watching;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_found_by_namespace_and_index_key() {
        let mut state = Cache::new(|value: &u32| {
            vec![if value.is_multiple_of(2) { "even" } else { "odd" }.to_owned()]
        });
        let entry = |value: u32| {
            Some(Entry { object: Arc::new(value), resource_version: String::new(), source: None })
        };
        for (namespace, name, value) in [("a", "x", 1), ("b", "x", 2), ("b", "y", 3), ("c", "x", 4)]
        {
            state.replace(&ObjectKey::new(namespace, name), entry(value));
        }
        state.replace(&ObjectKey::new("c", "x"), entry(5));
        state.replace(&ObjectKey::new("a", "x"), None);
        let reflector = Reflector {
            cache: Arc::new(RwLock::new(state)),
            synced: watch::channel(true).1,
            listed: watch::channel(true).1,
        };
        let values =
            |objects: Vec<Arc<u32>>| objects.into_iter().map(|value| *value).collect::<Vec<_>>();
        assert_eq!(values(reflector.in_namespace("b")), [2, 3]);
        assert_eq!(values(reflector.by_index("odd")), [3, 5]);
        assert_eq!(values(reflector.by_index("even")), [2]);
    }
    #[test]
    fn relist_reports_deletions_but_not_unchanged_objects() {
        let cache = Arc::new(RwLock::new(Cache::new(|_: &serde_json::Value| Vec::new())));
        let received = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let (synced, ready) = watch::channel(false);
        let recorded = Arc::clone(&received);
        let on_change: OnChange<serde_json::Value> = Box::new(move |change| {
            let state = |object: &Option<Arc<serde_json::Value>>| {
                object.as_ref().map_or(String::new(), |object| object["value"].to_string())
            };
            recorded.lock().push(format!(
                "{}:{}>{}",
                change.key,
                state(&change.old),
                state(&change.new)
            ));
        });
        let mut writer = CacheWriter { cache, on_change, synced, listed: None };
        let object = |name: &str, version: &str, value: u8| {
            serde_json::json!({
                "metadata": {"name": name, "resourceVersion": version},
                "value": value,
            })
            .to_string()
            .into_bytes()
        };
        writer.begin_list();
        writer.put(&object("lost", "1", 0)).unwrap();
        // The list fails and restarts.
        writer.begin_list();
        assert_eq!(writer.put(&object("a", "1", 1)).unwrap(), "1");
        assert!(
            received.lock().is_empty() && !*ready.borrow(),
            "an incomplete list triggers no callbacks and does not sync the cache"
        );
        writer.end_list();
        assert!(*ready.borrow());
        writer.put(&object("b", "2", 2)).unwrap();
        writer.put(&object("c", "3", 3)).unwrap();
        assert_eq!(writer.delete(&object("b", "4", 2)).unwrap(), "4");
        assert!(writer.put(b"no JSON").is_err());
        writer.begin_list();
        writer.put(&object("c", "3", 3)).unwrap();
        writer.end_list();
        assert_eq!(*received.lock(), ["a:>1", "b:>2", "c:>3", "b:2>", "a:1>"]);

        received.lock().clear();
        writer.begin_list();
        for name in (0..100).map(|number| number.to_string()).chain(["c".to_owned()]) {
            writer.put(&object(&name, "5", 5)).unwrap();
        }
        writer.end_list();
        assert_eq!(received.lock()[0], "c:3>5", "updates precede additions");
    }
}

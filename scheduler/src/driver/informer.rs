//! Buffers reflector events until the scheduler processes them. Only the latest state of each
//! object is kept, so the buffer is bounded by the number of objects.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use kontiki_api::resources::ResourceKey;
use kontiki_client::{
    Client,
    projection::ProjectFn,
    reflector::{Change, ObjectKey, Reflector, ReflectorOptions},
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The pending changes of one resource.
pub struct Informer<T> {
    pending: Arc<Mutex<HashMap<ObjectKey, Option<Arc<T>>>>>,
    reflector: Reflector<T>,
}

impl<T: DeserializeOwned + Send + Sync + 'static> Informer<T> {
    /// Starts a reflector that signals `notify` on every change.
    pub fn start(
        client: &Client,
        key: ResourceKey,
        notify: &Arc<Notify>,
        cancel: &CancellationToken,
    ) -> Self {
        Self::start_projected(client, key, |_| None, notify, cancel)
    }

    /// Like [`Self::start`]. `project` decodes the objects of a server in this process.
    pub fn start_projected(
        client: &Client,
        key: ResourceKey,
        project: ProjectFn<T>,
        notify: &Arc<Notify>,
        cancel: &CancellationToken,
    ) -> Self {
        let changes: Arc<Mutex<HashMap<ObjectKey, Option<Arc<T>>>>> = Arc::default();
        let buffer = Arc::clone(&changes);
        let notify = Arc::clone(notify);
        let on_change = move |change: &Change<T>| {
            buffer.lock().insert(change.key.clone(), change.new.clone());
            notify.notify_one();
        };
        let (reflector, prepared) =
            Reflector::<T>::prepare(client.clone(), key, ReflectorOptions::default(), |_| {
                Vec::new()
            });
        prepared.with_projection(project).start(on_change, cancel.clone());
        Self { pending: changes, reflector }
    }

    /// Drains the pending changes. `None` marks a deletion.
    pub fn take(&self) -> HashMap<ObjectKey, Option<Arc<T>>> {
        std::mem::take(&mut *self.pending.lock())
    }

    /// Applies the pending changes to `table`. Returns whether there were any.
    pub fn apply_to<K: Ord>(
        &self,
        table: &mut BTreeMap<K, Arc<T>>,
        table_key: impl Fn(ObjectKey) -> K,
    ) -> bool {
        let changes = self.take();
        let has_changes = !changes.is_empty();
        for (key, object) in changes {
            match object {
                Some(object) => table.insert(table_key(key), object),
                None => table.remove(&table_key(key)),
            };
        }
        has_changes
    }

    /// Waits for the initial list.
    pub async fn synced(&self) {
        self.reflector.synced().await;
    }
}

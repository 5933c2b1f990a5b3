//! Keeps the dispatcher's configuration in sync with the stored FlowSchemas and
//! PriorityLevelConfigurations.

use std::sync::Arc;

use kontiki_api::{
    registry,
    resources::{FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS},
};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::{Configuration, Dispatcher};
use crate::cache::{Caches, ResourceCache};

/// Spawns a task that syncs from the watch cache until cancelled. The defaults apply while the
/// cache is unsynced or empty.
pub fn start(caches: Arc<Caches>, dispatcher: Arc<Dispatcher>, cancel: CancellationToken) {
    tokio::spawn(async move {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = sync_loop(&caches, &dispatcher) => {}
        }
    });
}

async fn sync_loop(caches: &Caches, dispatcher: &Dispatcher) {
    let keys = [PRIORITY_LEVEL_CONFIGURATIONS, FLOW_SCHEMAS];
    let watched: Vec<Arc<ResourceCache>> =
        keys.iter().filter_map(|key| caches.get(registry::find_by_key(key)?)).collect();
    let mut changes = caches.changes_of(&keys);
    loop {
        changes.changed().await;
        let objects: Vec<Value> = watched
            .iter()
            .flat_map(|cache| {
                cache.snapshot().values().map(|object| object.encoded.value()).collect::<Vec<_>>()
            })
            .collect();
        dispatcher.configure(if objects.is_empty() {
            Configuration::default()
        } else {
            Configuration::from_objects(&objects)
        });
    }
}

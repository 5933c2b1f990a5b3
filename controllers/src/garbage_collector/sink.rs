//! Updates the ownership graph from a watch of a kind that no shared informer fully covers. Objects
//! are not cached outside the graph.

use std::{collections::HashSet, sync::Weak};

use kontiki_api::resources::ResourceKey;
use kontiki_client::{list_watch::Sink, metadata};
use tokio::sync::watch;

use super::Collector;
use crate::model::Meta;

/// Passes objects of one kind on to the graph.
pub struct GraphSink {
    collector: Weak<Collector>,
    key: std::sync::Arc<ResourceKey>,
    /// Whether a list has started before, in which case the graph may hold objects that the next
    /// list lacks.
    has_listed: bool,
    /// UIDs received in the current relist; `None` during the initial list and between lists.
    relisted_uids: Option<HashSet<String>>,
    synced: watch::Sender<bool>,
}

impl GraphSink {
    /// `synced` becomes true when the first list completes.
    pub fn new(collector: Weak<Collector>, key: ResourceKey, synced: watch::Sender<bool>) -> Self {
        Self { collector, key: key.into(), has_listed: false, relisted_uids: None, synced }
    }
}

impl Sink for GraphSink {
    fn begin_list(&mut self) {
        self.relisted_uids = self.has_listed.then(HashSet::new);
        self.has_listed = true;
    }

    fn put(&mut self, object: &[u8]) -> Result<String, serde_json::Error> {
        let meta: Meta = metadata::decode(object)?;
        if let Some(relisted_uids) = &mut self.relisted_uids {
            relisted_uids.insert(meta.uid.clone());
        }
        if let Some(collector) = self.collector.upgrade() {
            collector.apply_change(&self.key, |graph| graph.put(&self.key, &meta));
        }
        Ok(meta.resource_version)
    }

    fn delete(&mut self, object: &[u8]) -> Result<String, serde_json::Error> {
        let meta: Meta = metadata::decode(object)?;
        if let Some(collector) = self.collector.upgrade() {
            collector.apply_change(&self.key, |graph| graph.mark_deleted(&self.key, &meta.uid));
            collector.context.deletions.notify(&self.key, &meta);
        }
        Ok(meta.resource_version)
    }

    fn end_list(&mut self) {
        if let (Some(relisted_uids), Some(collector)) =
            (self.relisted_uids.take(), self.collector.upgrade())
        {
            collector.apply_change(&self.key, |graph| graph.retain_kind(&self.key, &relisted_uids));
        }
        self.synced.send_replace(true);
    }
}

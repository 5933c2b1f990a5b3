//! Serves a watch from the store's history while its next event is older than the cache's window.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::status::Status;
use kontiki_proto::{etcdserverpb as pb, mvccpb};
use kontiki_store::{error::Error as StoreError, kv::Kv};

use super::{Watch, WatchEnded};
use crate::{
    cache::{Change, ChangedKey, DecodeError, Event, Subscription, WatchScope, decode_object},
    storage::keys,
};

/// The 410 error for a watch that resumes before the compacted revision.
fn too_old(version: i64, compacted: i64) -> Status {
    Status::expired(format!("too old resource version: {version} ({compacted})"))
}

/// Whether compaction has removed the previous state of a changed or deleted object. That state is
/// needed to determine the event type.
fn lacks_previous_value(event: &mvccpb::Event) -> bool {
    event.prev_kv.is_none() && event.kv.as_ref().is_some_and(|kv| kv.version != 1)
}

/// Rebuilds the store's events by reading each changed key at the revision of the change and at the
/// preceding revision.
async fn read_events(
    kv: &dyn Kv,
    changes: &[ChangedKey],
) -> Result<Vec<mvccpb::Event>, StoreError> {
    let mut events = Vec::with_capacity(changes.len());
    for change in changes {
        let key = Bytes::copy_from_slice(change.key.as_bytes());
        // The cache has received this revision, so the store has applied it.
        let range_at = |revision| pb::RangeRequest {
            key: key.clone(),
            revision,
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let prev_kv = kv.range(range_at(change.revision - 1)).await?.kvs.pop();
        let (r#type, key_value) = match kv.range(range_at(change.revision)).await?.kvs.pop() {
            Some(key_value) => (mvccpb::event::EventType::Put, key_value),
            None => (
                mvccpb::event::EventType::Delete,
                mvccpb::KeyValue { key, mod_revision: change.revision, ..Default::default() },
            ),
        };
        events.push(mvccpb::Event { r#type: r#type as i32, kv: Some(key_value), prev_kv });
    }
    Ok(events)
}

impl Watch {
    /// Sends the events that are older than the cache's window, then subscribes to the cache for
    /// later events.
    pub(super) async fn catch_up(&mut self) -> Result<Subscription, WatchEnded> {
        self.send_node_changes().await?;
        match self.cache.subscribe(self.scope.clone(), self.sent_revision) {
            Ok(subscription) => Ok(subscription),
            Err(_) => self.stream_from_history().await,
        }
    }

    /// Advances a watch of one node's objects by reading only those objects' changes from the
    /// store. Stops at the first unreadable revision.
    async fn send_node_changes(&mut self) -> Result<(), WatchEnded> {
        let Some((changes, mut synced_revision)) =
            self.cache.node_changes(&self.scope, self.sent_revision)
        else {
            return Ok(());
        };
        for revision_changes in
            changes.chunk_by(|previous, next| previous.revision == next.revision)
        {
            // Watches resume at revision boundaries, so send either all events of a revision or
            // none.
            let read = tokio::time::timeout_at(
                self.deadline,
                read_events(&*self.storage.kv, revision_changes),
            );
            let Ok(events) = read.await.map_err(|_| WatchEnded)? else {
                synced_revision = self.sent_revision;
                break;
            };
            for event in &events {
                self.write_stored(event).await?;
            }
        }
        self.sent_revision = self.sent_revision.max(synced_revision);
        self.client_revision = self.client_revision.max(self.sent_revision);
        self.flush().await;
        Ok(())
    }

    /// Streams events from the store's history until the next event is within the cache's window.
    async fn stream_from_history(&mut self) -> Result<Subscription, WatchEnded> {
        let (key, range_end) = match &self.scope {
            WatchScope::Object(key) => (key.as_str(), Bytes::new()),
            _ => (self.prefix.as_str(), keys::range_end(&self.prefix)),
        };
        let request = pb::WatchCreateRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            range_end,
            start_revision: self.sent_revision + 1,
            // Progress notifications let an idle watch advance and switch to the cache.
            progress_notify: true,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        };
        let Ok(mut events) = self.storage.kv.watch(request).await else {
            return self.end_with(&Status::service_unavailable("the store is unavailable")).await;
        };
        loop {
            let response = tokio::select! {
                response = events.recv() => response.ok_or(WatchEnded)?,
                () = tokio::time::sleep_until(self.deadline) => return Err(WatchEnded),
            };
            if response.canceled {
                return self
                    .end_with(&too_old(self.sent_revision, response.compact_revision))
                    .await;
            }
            for event in &response.events {
                if lacks_previous_value(event) {
                    return self
                        .end_with(&too_old(
                            self.sent_revision,
                            event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
                        ))
                        .await;
                }
                self.write_stored(event).await?;
            }
            self.flush().await;
            if let Some(header) =
                response.header.filter(|_| response.events.is_empty() && !response.created)
            {
                self.sent_revision = self.sent_revision.max(header.revision);
            }
            self.client_revision = self.sent_revision;
            if let Ok(subscription) = self.cache.subscribe(self.scope.clone(), self.sent_revision) {
                return Ok(subscription);
            }
        }
    }

    async fn write_stored(&mut self, event: &mvccpb::Event) -> Result<(), WatchEnded> {
        for key_value in event.kv.iter().chain(&event.prev_kv) {
            self.storage.encryption.load_seed(&key_value.value).await;
        }
        match self.decode(event) {
            Ok(Some(event)) => self.write_event(&event, 1).await,
            Ok(None) => Ok(()),
            Err(error) => self.end_with(&Status::internal_error(error.to_string())).await,
        }
    }

    /// Decodes an event from the store's history; `None` if it has no object.
    ///
    /// # Errors
    /// The object cannot be decrypted or decoded. The client must relist, which reports the error
    /// too.
    fn decode(&self, event: &mvccpb::Event) -> Result<Option<Event>, DecodeError> {
        let Some(key_value) = &event.kv else { return Ok(None) };
        let Ok(key) = std::str::from_utf8(&key_value.key) else { return Ok(None) };
        let object = |key_value: &mvccpb::KeyValue| {
            decode_object(
                &self.storage.encryption,
                self.resource.stored(),
                key,
                &key_value.value,
                key_value.mod_revision,
            )
            .map(Arc::new)
        };
        let before = event.prev_kv.as_ref().map(object).transpose()?;
        let change = if event.r#type == mvccpb::event::EventType::Put as i32 {
            Some(Change::Put(object(key_value)?, before))
        } else {
            before.map(Change::Delete)
        };
        Ok(change.map(|change| Event::new(key_value.mod_revision, change)))
    }
}

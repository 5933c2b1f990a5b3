//! Serves a watch from the store's history while its next event is older than the cache's window.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::status::Status;
use kontiki_proto::{etcdserverpb as pb, mvccpb};
use kontiki_store::{error::Error as StoreError, kv::Kv};

use super::{Ended, Watch};
use crate::{
    cache::{Change, ChangedKey, DecodeError, Event, Interest, Subscription, decode_object},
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
        let at = |revision| pb::RangeRequest {
            key: key.clone(),
            revision,
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let prev_kv = kv.range(at(change.revision - 1)).await?.kvs.pop();
        let (r#type, pair) = match kv.range(at(change.revision)).await?.kvs.pop() {
            Some(pair) => (mvccpb::event::EventType::Put, pair),
            None => (
                mvccpb::event::EventType::Delete,
                mvccpb::KeyValue { key, mod_revision: change.revision, ..Default::default() },
            ),
        };
        events.push(mvccpb::Event { r#type: r#type as i32, kv: Some(pair), prev_kv });
    }
    Ok(events)
}

impl Watch {
    /// Sends the events that are older than the cache's window, then subscribes to the cache for
    /// later events.
    pub(super) async fn catch_up(&mut self) -> Result<Subscription, Ended> {
        self.send_node_changes().await?;
        match self.cache.subscribe(self.interest.clone(), self.reached) {
            Ok(subscription) => Ok(subscription),
            Err(_) => self.stream_from_history().await,
        }
    }

    /// Advances a watch of one node's objects by reading only those objects' changes from the
    /// store. Stops at the first unreadable revision.
    async fn send_node_changes(&mut self) -> Result<(), Ended> {
        let Some((changes, mut complete)) = self.cache.node_changes(&self.interest, self.reached)
        else {
            return Ok(());
        };
        for of_revision in changes.chunk_by(|one, next| one.revision == next.revision) {
            // Watches resume at revision boundaries, so send either all events of a revision or
            // none.
            let read =
                tokio::time::timeout_at(self.deadline, read_events(&*self.storage.kv, of_revision));
            let Ok(events) = read.await.map_err(|_| Ended)? else {
                complete = self.reached;
                break;
            };
            for event in &events {
                self.write_stored(event).await?;
            }
        }
        self.reached = self.reached.max(complete);
        self.known = self.known.max(self.reached);
        self.send().await;
        Ok(())
    }

    /// Streams events from the store's history until the next event is within the cache's window.
    async fn stream_from_history(&mut self) -> Result<Subscription, Ended> {
        let (key, range_end) = match &self.interest {
            Interest::Object(key) => (key.as_str(), Bytes::new()),
            _ => (self.prefix.as_str(), keys::range_end(&self.prefix)),
        };
        let request = pb::WatchCreateRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            range_end,
            start_revision: self.reached + 1,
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
                response = events.recv() => response.ok_or(Ended)?,
                () = tokio::time::sleep_until(self.deadline) => return Err(Ended),
            };
            if response.canceled {
                return self.end_with(&too_old(self.reached, response.compact_revision)).await;
            }
            for event in &response.events {
                if lacks_previous_value(event) {
                    return self
                        .end_with(&too_old(
                            self.reached,
                            event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
                        ))
                        .await;
                }
                self.write_stored(event).await?;
            }
            self.send().await;
            if let Some(header) =
                response.header.filter(|_| response.events.is_empty() && !response.created)
            {
                self.reached = self.reached.max(header.revision);
            }
            self.known = self.reached;
            if let Ok(subscription) = self.cache.subscribe(self.interest.clone(), self.reached) {
                return Ok(subscription);
            }
        }
    }

    async fn write_stored(&mut self, event: &mvccpb::Event) -> Result<(), Ended> {
        for pair in event.kv.iter().chain(&event.prev_kv) {
            self.storage.encryption.unlock(&pair.value).await;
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
        let Some(pair) = &event.kv else { return Ok(None) };
        let Ok(key) = std::str::from_utf8(&pair.key) else { return Ok(None) };
        let object = |pair: &mvccpb::KeyValue| {
            decode_object(
                &self.storage.encryption,
                self.resource.stored(),
                key,
                &pair.value,
                pair.mod_revision,
            )
            .map(Arc::new)
        };
        let before = event.prev_kv.as_ref().map(object).transpose()?;
        let change = if event.r#type == mvccpb::event::EventType::Put as i32 {
            Some(Change::Put(object(pair)?, before))
        } else {
            before.map(Change::Delete)
        };
        Ok(change.map(|change| Event::new(pair.mod_revision, change)))
    }
}

//! The FIFO queue behind locks and elections, stored as keys under one prefix.
//!
//! Given a queue name and a lease, adds an entry and waits until it reaches the head of the queue.
//! An entry is a key attached to the lease, so a crashed client's entry expires. The key layout
//! matches etcd's client library, so clients of that library and of this service share the same
//! queue.
//! Invariant: at any revision, at most one entry is at the head of a queue.

use bytes::{BufMut, Bytes, BytesMut};
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::mvccpb::KeyValue;
use kontiki_proto::mvccpb::event::EventType;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::watch_create_request::FilterType;

use crate::error::Error;
use crate::kv::Kv;
use crate::service::Handle;

/// TTL of the lease that is granted if the client does not supply a lease. Matches the default of
/// etcd's sessions.
const SESSION_SECONDS: i64 = 60;

/// An entry in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    /// The key's create revision, which orders the queue.
    pub(super) revision: i64,
    pub(super) lease: i64,
}

/// The prefix of a queue's keys.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    let mut prefix = BytesMut::from(name);
    prefix.put_u8(b'/');
    prefix.freeze()
}

/// The `range_end` for `prefix`, which must end in a slash.
fn prefix_end(prefix: &Bytes) -> Bytes {
    let mut end = BytesMut::from(prefix.as_ref());
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.freeze()
}

/// Returns the client's lease, or grants a new one if `requested` is 0.
pub(super) async fn lease(store: &Handle, requested: i64) -> Result<i64, Error> {
    if requested != 0 {
        return Ok(requested);
    }
    Ok(store.lease_grant(pb::LeaseGrantRequest { ttl: SESSION_SECONDS, id: 0 }).await?.id)
}

/// The result of joining a queue.
pub(super) struct Enqueued {
    pub(super) entry: QueueEntry,
    /// The existing key-value pair, if the lease already had an entry.
    pub(super) existing: Option<KeyValue>,
    /// Whether the entry already existed and was at the head of the queue.
    pub(super) was_head: bool,
    pub(super) header: Option<pb::ResponseHeader>,
}

/// Adds an entry for a lease to a queue, or finds its existing entry.
pub(super) async fn enqueue(
    store: &Handle,
    name: &[u8],
    lease: i64,
    value: Bytes,
) -> Result<Enqueued, Error> {
    let mut key = BytesMut::from(prefix(name).as_ref());
    key.put_slice(format!("{lease:x}").as_bytes());
    let key = key.freeze();
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let txn = store
        .txn(pb::TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![operation(pb::request_op::Request::RequestPut(put))],
            failure: [get, head_request(name)]
                .map(pb::request_op::Request::RequestRange)
                .map(operation)
                .into(),
        })
        .await?;
    let mut kvs = txn.responses.into_iter().filter_map(|response| match response.response {
        Some(pb::response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    });
    let existing = kvs.next();
    let head_entry = kvs.next();
    let current_revision = txn.header.as_ref().map_or(0, |header| header.revision);
    let revision = existing.as_ref().map_or(current_revision, |existing| existing.create_revision);
    let was_head = head_entry.is_some_and(|head_entry| head_entry.create_revision == revision);
    Ok(Enqueued {
        entry: QueueEntry { key, revision, lease },
        existing,
        was_head,
        header: txn.header,
    })
}

/// Waits until no earlier entry remains.
pub(super) async fn wait_until_head(
    store: &Handle,
    name: &[u8],
    entry: &QueueEntry,
) -> Result<(), Error> {
    let prefix = prefix(name);
    loop {
        let predecessor = pb::RangeRequest {
            key: prefix.clone(),
            range_end: prefix_end(&prefix),
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: entry.revision - 1,
            keys_only: true,
            ..Default::default()
        };
        let range = store.range(predecessor).await?;
        let Some(predecessor) = range.kvs.into_iter().next() else { return Ok(()) };
        let current_revision = range.header.map_or(0, |header| header.revision);
        wait_for_delete(store, predecessor.key, current_revision + 1).await?;
    }
}

/// Waits until a key is deleted at or after revision `from`. Also returns if that revision was
/// compacted, so the caller must check again.
async fn wait_for_delete(store: &Handle, key: Bytes, from: i64) -> Result<(), Error> {
    let request = pb::WatchCreateRequest {
        key,
        start_revision: from,
        filters: vec![FilterType::Noput.into()],
        ..Default::default()
    };
    let mut events = store.watch(request).await?;
    loop {
        let response = events.recv().await.ok_or(Error::Stopped)?;
        if response.canceled || !response.events.is_empty() {
            return Ok(());
        }
    }
}

/// The first entry of a queue.
pub(super) async fn head(
    store: &Handle,
    name: &[u8],
) -> Result<(Option<KeyValue>, Option<pb::ResponseHeader>), Error> {
    let range = store.range(head_request(name)).await?;
    Ok((range.kvs.into_iter().next(), range.header))
}

fn head_request(name: &[u8]) -> pb::RangeRequest {
    let prefix = prefix(name);
    pb::RangeRequest {
        range_end: prefix_end(&prefix),
        key: prefix,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Waits for the first entry of an empty queue and returns it with the revision of its creation.
/// Returns `None` if `from` was compacted, in which case the caller must retry.
pub(super) async fn wait_for_first_entry(
    store: &impl Kv,
    name: &[u8],
    from: i64,
) -> Result<(Option<KeyValue>, Option<pb::ResponseHeader>), Error> {
    let key = prefix(name);
    let request = pb::WatchCreateRequest {
        range_end: prefix_end(&key),
        key,
        start_revision: from,
        ..Default::default()
    };
    let mut events = store.watch(request).await?;
    loop {
        let response = events.recv().await.ok_or(Error::Stopped)?;
        if response.canceled {
            return Ok((None, None));
        }
        let put = response.events.into_iter().find(|event| event.r#type == EventType::Put as i32);
        if let Some(first) = put.and_then(|event| event.kv) {
            let header = pb::ResponseHeader {
                revision: first.mod_revision,
                ..response.header.unwrap_or_default()
            };
            return Ok((Some(first), Some(header)));
        }
    }
}

/// Executes `request` only if the queue entry still exists. Returns whether the request was
/// executed.
pub(super) async fn txn_if_queued(
    store: &Handle,
    key: &Bytes,
    revision: i64,
    request: pb::request_op::Request,
) -> Result<(bool, Option<pb::ResponseHeader>), Error> {
    let txn = pb::TxnRequest {
        compare: vec![created_at(key, revision)],
        success: vec![operation(request)],
        ..Default::default()
    };
    let response = store.txn(txn).await?;
    Ok((response.succeeded, response.header))
}

/// Removes an entry from its queue.
pub(super) async fn dequeue(
    store: &Handle,
    key: &Bytes,
    revision: i64,
) -> Result<Option<pb::ResponseHeader>, Error> {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let (_, header) =
        txn_if_queued(store, key, revision, pb::request_op::Request::RequestDeleteRange(delete))
            .await?;
    Ok(header)
}

fn created_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

fn operation(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A guard that removes the entry if the call is cancelled or fails while waiting.
pub(super) struct DequeueGuard {
    store: Handle,
    entry: Option<QueueEntry>,
}

impl DequeueGuard {
    pub(super) fn new(store: &Handle, entry: &QueueEntry) -> Self {
        Self { store: store.clone(), entry: Some(entry.clone()) }
    }

    /// Disarms the guard once the entry is at the head of the queue.
    pub(super) fn disarm(mut self) {
        self.entry = None;
    }
}

impl Drop for DequeueGuard {
    fn drop(&mut self) {
        let Some(entry) = self.entry.take() else { return };
        // Without a runtime, or if the delete fails, the entry expires with its lease.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let store = self.store.clone();
        runtime.spawn(async move { dequeue(&store, &entry.key, entry.revision).await.map(drop) });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::memory::MemoryStore;

    #[test]
    fn queue_key_range_is_name_with_slash_prefix() {
        let prefix = prefix(b"jobs");
        assert_eq!(prefix, "jobs/");
        assert_eq!(prefix_end(&prefix), "jobs0");
    }

    #[tokio::test]
    async fn first_entry_is_returned_even_if_already_deleted() {
        let store = MemoryStore::new();
        let put = |value: &'static str| pb::PutRequest {
            key: "chair/7".into(),
            value: value.into(),
            ..Default::default()
        };
        let created = store.put(put("one")).await.unwrap().header.unwrap().revision;
        store.put(put("two")).await.unwrap();
        store
            .delete_range(pb::DeleteRangeRequest { key: "chair/7".into(), ..Default::default() })
            .await
            .unwrap();
        let (leader, header) = wait_for_first_entry(&store, b"chair", created).await.unwrap();
        assert_eq!(leader.unwrap().value, "one");
        assert_eq!(
            header.unwrap().revision,
            created,
            "the header has the creation revision, so later proclamations are not skipped"
        );
    }
}

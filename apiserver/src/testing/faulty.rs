//! An in-memory store with injectable faults: lost responses, requests that hang, and concurrent
//! writers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;
use futures::future::BoxFuture;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{
    error::Error,
    kv::{Kv, Leadership},
    memory::MemoryStore,
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

#[derive(Default)]
pub struct FaultyStore {
    /// The underlying store, without faults.
    pub inner: MemoryStore,
    /// Drops the response to every successful transaction.
    loses_responses: bool,
    /// Drops the next transaction before it reaches the store.
    pub loses_request: AtomicBool,
    /// Fails the transactions that put a key with `NoSpace`, unless they are exempt from the quota.
    pub is_full: AtomicBool,
    /// Makes range requests hang.
    pub hangs_reads: AtomicBool,
    /// Fails `read_index` with `NoLeader`.
    pub has_no_leader: AtomicBool,
    /// Number of `read_index` calls that failed with `NoLeader`.
    pub failed_read_indexes: AtomicUsize,
    /// The revisions of all compaction requests.
    pub compactions: Mutex<Vec<i64>>,
    /// Pauses watch delivery while true. `None` if this store cannot lag.
    lagging: Option<watch::Sender<bool>>,
    concurrent_action: Mutex<Option<ConcurrentAction>>,
    conflicts: Mutex<InjectedConflicts>,
}

/// The write conflicts that are still to be injected.
#[derive(Default)]
struct InjectedConflicts {
    key_substring: &'static str,
    remaining: usize,
}

/// A concurrent action to run around the next request for a key.
struct ConcurrentAction {
    key: String,
    trigger: Trigger,
    action: BoxFuture<'static, ()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    BeforeTransaction,
    AfterTransaction,
    AfterRead,
}

impl FaultyStore {
    /// A store that drops the responses to successful transactions.
    pub fn losing_responses() -> Self {
        Self { loses_responses: true, ..Self::default() }
    }

    /// A simulated member of a shared store, whose watches can be made to lag.
    pub fn member_of(inner: &MemoryStore) -> Self {
        Self { inner: inner.clone(), lagging: Some(watch::Sender::new(false)), ..Self::default() }
    }

    /// Pauses or resumes this member's watch delivery.
    pub fn set_lagging(&self, is_lagging: bool) {
        self.lagging.as_ref().unwrap().send_replace(is_lagging);
    }

    /// Runs `action` just before the next transaction on `key`.
    pub fn before_txn(&self, key: &str, action: impl Future<Output = ()> + Send + 'static) {
        *self.concurrent_action.lock() = Some(ConcurrentAction {
            key: key.to_owned(),
            trigger: Trigger::BeforeTransaction,
            action: Box::pin(action),
        });
    }

    /// Runs `action` after the next transaction on `key`, before its response is returned.
    pub fn after_txn(&self, key: &str, action: impl Future<Output = ()> + Send + 'static) {
        *self.concurrent_action.lock() = Some(ConcurrentAction {
            key: key.to_owned(),
            trigger: Trigger::AfterTransaction,
            action: Box::pin(action),
        });
    }

    /// Runs `action` after the next range read that starts at `key`.
    pub fn after_read(&self, key: &str, action: impl Future<Output = ()> + Send + 'static) {
        *self.concurrent_action.lock() = Some(ConcurrentAction {
            key: key.to_owned(),
            trigger: Trigger::AfterRead,
            action: Box::pin(action),
        });
    }

    /// Makes the next `times` transactions on keys containing `key_substring` lose a race to an
    /// identical transaction.
    pub fn inject_conflicts(&self, key_substring: &'static str, times: usize) {
        *self.conflicts.lock() = InjectedConflicts { key_substring, remaining: times };
    }

    fn take_conflict(&self, key: &[u8]) -> bool {
        let mut conflicts = self.conflicts.lock();
        let is_match = conflicts.remaining > 0
            && String::from_utf8_lossy(key).contains(conflicts.key_substring);
        conflicts.remaining -= usize::from(is_match);
        is_match
    }

    async fn run_concurrent_action(&self, key: &[u8], trigger: Trigger) {
        let concurrent = self.concurrent_action.lock().take_if(|concurrent| {
            concurrent.key.as_bytes() == key && concurrent.trigger == trigger
        });
        if let Some(concurrent) = concurrent {
            concurrent.action.await;
        }
    }
}

#[async_trait]
impl Kv for FaultyStore {
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        if self.loses_request.swap(false, Ordering::Relaxed) {
            return Err(Error::TimeoutConnectionLost);
        }
        let is_put = |operation: &pb::RequestOp| {
            matches!(operation.request, Some(pb::request_op::Request::RequestPut(_)))
        };
        if self.is_full.load(Ordering::Relaxed) && request.success.iter().any(is_put) {
            return Err(Error::NoSpace);
        }
        let key = request.compare.first().map(|compare| compare.key.clone()).unwrap_or_default();
        self.run_concurrent_action(&key, Trigger::BeforeTransaction).await;
        if self.take_conflict(&key) {
            self.inner.txn(request.clone()).await?;
        }
        let response = self.inner.txn(request).await?;
        self.run_concurrent_action(&key, Trigger::AfterTransaction).await;
        if response.succeeded && self.loses_responses {
            Err(Error::TimeoutConnectionLost)
        } else {
            Ok(response)
        }
    }

    async fn txn_over_quota(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        if self.is_full.load(Ordering::Relaxed) {
            self.inner.txn(request).await
        } else {
            self.txn(request).await
        }
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        if self.hangs_reads.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let key = request.key.clone();
        let response = self.inner.range(request).await;
        self.run_concurrent_action(&key, Trigger::AfterRead).await;
        response
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.inner.put(request).await
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        self.inner.delete_range(request).await
    }

    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.compactions.lock().push(request.revision);
        self.inner.compact(request).await
    }

    async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        let mut responses = self.inner.watch(request).await?;
        let Some(mut lagging) = self.lagging.as_ref().map(watch::Sender::subscribe) else {
            return Ok(responses);
        };
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(response) = responses.recv().await {
                let is_closed = lagging.wait_for(|lagging| !*lagging).await.is_err();
                if is_closed || sender.send(response).await.is_err() {
                    return;
                }
            }
        });
        Ok(receiver)
    }

    async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        self.inner.lease_grant(request).await
    }

    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        self.inner.lease_revoke(request).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.inner.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        self.inner.lease_time_to_live(request).await
    }

    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        self.inner.lease_leases().await
    }

    async fn member_list(&self) -> Result<pb::MemberListResponse, Error> {
        self.inner.member_list().await
    }

    async fn status(&self) -> Result<pb::StatusResponse, Error> {
        self.inner.status().await
    }

    async fn read_index(&self) -> Result<i64, Error> {
        if self.has_no_leader.load(Ordering::Relaxed) {
            self.failed_read_indexes.fetch_add(1, Ordering::Relaxed);
            return Err(Error::NoLeader);
        }
        self.inner.read_index().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership()
    }
}

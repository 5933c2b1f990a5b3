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
    pub whole: MemoryStore,
    /// Drops the response to every successful transaction.
    loses_answers: bool,
    /// Drops the next transaction before it reaches the store.
    pub loses_request: AtomicBool,
    /// Fails the transactions that put a key with `NoSpace`, unless they are exempt from the quota.
    pub is_full: AtomicBool,
    /// Makes range requests hang.
    pub is_silent: AtomicBool,
    /// Fails `read_index` with `NoLeader`.
    pub has_no_leader: AtomicBool,
    /// Number of `read_index` calls that failed with `NoLeader`.
    pub reads_refused: AtomicUsize,
    /// The revisions of all compaction requests.
    pub compactions: Mutex<Vec<i64>>,
    /// Pauses watch delivery while true. `None` if this store cannot lag.
    lags: Option<watch::Sender<bool>>,
    others: Mutex<Option<ConcurrentAction>>,
    forestalled: Mutex<InjectedConflicts>,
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
    moment: Moment,
    act: BoxFuture<'static, ()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Moment {
    BeforeTransaction,
    AfterTransaction,
    AfterRead,
}

impl FaultyStore {
    /// A store that drops the responses to successful transactions.
    pub fn forgetful() -> Self {
        Self { loses_answers: true, ..Self::default() }
    }

    /// A simulated member of a shared store, whose watches can be made to lag.
    pub fn member_of(whole: &MemoryStore) -> Self {
        Self { whole: whole.clone(), lags: Some(watch::Sender::new(false)), ..Self::default() }
    }

    /// Pauses or resumes this member's watch delivery.
    pub fn set_lagging(&self, is_lagging: bool) {
        self.lags.as_ref().unwrap().send_replace(is_lagging);
    }

    /// Runs `act` just before the next transaction on `key`.
    pub fn before(&self, key: &str, act: impl Future<Output = ()> + Send + 'static) {
        *self.others.lock() = Some(ConcurrentAction {
            key: key.to_owned(),
            moment: Moment::BeforeTransaction,
            act: Box::pin(act),
        });
    }

    /// Runs `act` after the next transaction on `key`, before its response is returned.
    pub fn after(&self, key: &str, act: impl Future<Output = ()> + Send + 'static) {
        *self.others.lock() = Some(ConcurrentAction {
            key: key.to_owned(),
            moment: Moment::AfterTransaction,
            act: Box::pin(act),
        });
    }

    /// Runs `act` after the next range read that starts at `key`.
    pub fn after_read(&self, key: &str, act: impl Future<Output = ()> + Send + 'static) {
        *self.others.lock() = Some(ConcurrentAction {
            key: key.to_owned(),
            moment: Moment::AfterRead,
            act: Box::pin(act),
        });
    }

    /// Makes the next `times` transactions on keys containing `part` lose a race to an identical
    /// transaction.
    pub fn forestall(&self, part: &'static str, times: usize) {
        *self.forestalled.lock() = InjectedConflicts { key_substring: part, remaining: times };
    }

    fn is_forestalled(&self, key: &[u8]) -> bool {
        let mut forestalled = self.forestalled.lock();
        let is_meant = forestalled.remaining > 0
            && String::from_utf8_lossy(key).contains(forestalled.key_substring);
        forestalled.remaining -= usize::from(is_meant);
        is_meant
    }

    async fn let_others(&self, key: &[u8], moment: Moment) {
        let others = self
            .others
            .lock()
            .take_if(|others| others.key.as_bytes() == key && others.moment == moment);
        if let Some(others) = others {
            others.act.await;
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
        self.let_others(&key, Moment::BeforeTransaction).await;
        if self.is_forestalled(&key) {
            self.whole.txn(request.clone()).await?;
        }
        let answer = self.whole.txn(request).await?;
        self.let_others(&key, Moment::AfterTransaction).await;
        if answer.succeeded && self.loses_answers {
            Err(Error::TimeoutConnectionLost)
        } else {
            Ok(answer)
        }
    }

    async fn txn_over_quota(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        if self.is_full.load(Ordering::Relaxed) {
            self.whole.txn(request).await
        } else {
            self.txn(request).await
        }
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        if self.is_silent.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let key = request.key.clone();
        let answer = self.whole.range(request).await;
        self.let_others(&key, Moment::AfterRead).await;
        answer
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.whole.put(request).await
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        self.whole.delete_range(request).await
    }

    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.compactions.lock().push(request.revision);
        self.whole.compact(request).await
    }

    async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        let mut responses = self.whole.watch(request).await?;
        let Some(mut lags) = self.lags.as_ref().map(watch::Sender::subscribe) else {
            return Ok(responses);
        };
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(response) = responses.recv().await {
                let is_gone = lags.wait_for(|lags| !*lags).await.is_err();
                if is_gone || sender.send(response).await.is_err() {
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
        self.whole.lease_grant(request).await
    }

    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        self.whole.lease_revoke(request).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.whole.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        self.whole.lease_time_to_live(request).await
    }

    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        self.whole.lease_leases().await
    }

    async fn member_list(&self) -> Result<pb::MemberListResponse, Error> {
        self.whole.member_list().await
    }

    async fn status(&self) -> Result<pb::StatusResponse, Error> {
        self.whole.status().await
    }

    async fn read_index(&self) -> Result<i64, Error> {
        if self.has_no_leader.load(Ordering::Relaxed) {
            self.reads_refused.fetch_add(1, Ordering::Relaxed);
            return Err(Error::NoLeader);
        }
        self.whole.read_index().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.whole.leadership()
    }
}

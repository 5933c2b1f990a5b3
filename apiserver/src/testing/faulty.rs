//! An in-memory store with injectable faults: lost responses, requests that hang, and concurrent writers.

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

/// The store.
#[derive(Default)]
pub struct FaultyStore {
    /// The same store without faults.
    pub whole: MemoryStore,
    /// Whether the answer to each transaction that has changed something is lost.
    loses_answers: bool,
    /// Whether the next transaction does not get there.
    pub loses_request: AtomicBool,
    /// Whether there is room for no transaction.
    pub is_full: AtomicBool,
    /// Whether whoever reads gets no answer.
    pub is_silent: AtomicBool,
    /// Whether nobody can say which revision is the newest.
    pub has_no_leader: AtomicBool,
    /// How often somebody was told so.
    pub reads_refused: AtomicUsize,
    /// The revisions up to which somebody has asked to compact.
    pub compactions: Mutex<Vec<i64>>,
    /// Whether what watches are to hear is held back, where it can be.
    lags: Option<watch::Sender<bool>>,
    others: Mutex<Option<Others>>,
    /// A part of keys, and how many more transactions on such keys somebody else makes first.
    forestalled: Mutex<(&'static str, usize)>,
}

/// What others do about the time of the next request for a key.
struct Others {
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
    /// One that loses answers.
    pub fn forgetful() -> Self {
        Self { loses_answers: true, ..Self::default() }
    }

    /// One of several ways into a store, which can lag behind it.
    pub fn member_of(whole: &MemoryStore) -> Self {
        Self { whole: whole.clone(), lags: Some(watch::Sender::new(false)), ..Self::default() }
    }

    /// Holds back what a member's watches are to hear, or lets it go on.
    pub fn set_lagging(&self, is_lagging: bool) {
        self.lags.as_ref().unwrap().send_replace(is_lagging);
    }

    /// Lets others act just before the next transaction on a key.
    pub fn before(&self, key: &str, act: impl Future<Output = ()> + Send + 'static) {
        *self.others.lock() = Some(Others { key: key.to_owned(), moment: Moment::BeforeTransaction, act: Box::pin(act) });
    }

    /// Lets others act after the next transaction on a key, before whoever has sent it hears of anything.
    pub fn after(&self, key: &str, act: impl Future<Output = ()> + Send + 'static) {
        *self.others.lock() = Some(Others { key: key.to_owned(), moment: Moment::AfterTransaction, act: Box::pin(act) });
    }

    /// Lets others act after the next read that begins at a key.
    pub fn after_read(&self, key: &str, act: impl Future<Output = ()> + Send + 'static) {
        *self.others.lock() = Some(Others { key: key.to_owned(), moment: Moment::AfterRead, act: Box::pin(act) });
    }

    /// Lets somebody else do the same just before each of the next transactions on keys that have this part.
    pub fn forestall(&self, part: &'static str, times: usize) {
        *self.forestalled.lock() = (part, times);
    }

    fn is_forestalled(&self, key: &[u8]) -> bool {
        let mut forestalled = self.forestalled.lock();
        let is_meant = forestalled.1 > 0 && String::from_utf8_lossy(key).contains(forestalled.0);
        forestalled.1 -= usize::from(is_meant);
        is_meant
    }

    async fn let_others(&self, key: &[u8], moment: Moment) {
        let others = self.others.lock().take_if(|others| others.key.as_bytes() == key && others.moment == moment);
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
        if self.is_full.load(Ordering::Relaxed) {
            return Err(Error::NoSpace);
        }
        let key = request.compare.first().map(|compare| compare.key.clone()).unwrap_or_default();
        self.let_others(&key, Moment::BeforeTransaction).await;
        if self.is_forestalled(&key) {
            self.whole.txn(request.clone()).await?;
        }
        let answer = self.whole.txn(request).await?;
        self.let_others(&key, Moment::AfterTransaction).await;
        if answer.succeeded && self.loses_answers { Err(Error::TimeoutConnectionLost) } else { Ok(answer) }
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

    async fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse, Error> {
        self.whole.delete_range(request).await
    }

    async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse, Error> {
        self.compactions.lock().push(request.revision);
        self.whole.compact(request).await
    }

    async fn watch(&self, request: pb::WatchCreateRequest) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        let mut responses = self.whole.watch(request).await?;
        let Some(mut lags) = self.lags.as_ref().map(watch::Sender::subscribe) else { return Ok(responses) };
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

    async fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Error> {
        self.whole.lease_grant(request).await
    }

    async fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse, Error> {
        self.whole.lease_revoke(request).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.whole.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<pb::LeaseTimeToLiveResponse, Error> {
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

//! The store's operations as a trait, called by in-process users and served by the etcd services.
//!
//! Requests and responses are etcd's own messages (with `bytes::Bytes` for keys and values), so an
//! in-process caller and a gRPC client get the same responses without a conversion or a copy.

use async_trait::async_trait;
use kontiki_proto::etcdserverpb as pb;
use tokio::sync::{mpsc, watch};

use crate::error::Error;

/// A replicated key-value store with etcd's semantics.
///
/// ```no_run
/// # async fn example(store: &dyn kontiki_store::kv::Kv) -> anyhow::Result<()> {
/// use kontiki_proto::etcdserverpb::WatchCreateRequest;
///
/// let mut watch = store.watch(WatchCreateRequest { key: "greeting".into(), ..Default::default() }).await?;
/// while let Some(response) = watch.recv().await {
///     println!("{:?}", response.events);
/// }
/// # Ok(()) }
/// ```
#[async_trait]
pub trait Kv: Send + Sync + 'static {
    /// Reads keys; linearizable unless `serializable` is set.
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error>;
    /// Writes one key.
    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error>;
    /// Removes keys.
    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error>;
    /// Executes a transaction atomically at one revision. Acknowledged once a quorum has fsynced
    /// it.
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error>;
    /// Like [`Self::txn`], but not subject to the quota or to NOSPACE alarms, which stay in force
    /// for all other writes. The caller must bound what it writes this way. etcd's protocol has no
    /// such request, so a remote store runs an ordinary transaction.
    async fn txn_over_quota(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.txn(request).await
    }
    /// Discards history before a revision.
    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error>;
    /// Starts a watch. Events arrive in revision order, with none lost or repeated. The events of
    /// one revision are never split across responses unless fragmentation was requested. A watch
    /// whose start revision was compacted ends with a response that carries the compact revision.
    /// Dropping the receiver cancels the watch.
    async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error>;
    /// Grants a lease.
    async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error>;
    /// Revokes a lease and removes its keys.
    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error>;
    /// Renews a lease once.
    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error>;
    /// Remaining time of a lease and its keys.
    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error>;
    /// All leases.
    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error>;
    /// Members of the cluster.
    async fn member_list(&self) -> Result<pb::MemberListResponse, Error>;
    /// The status of this member.
    async fn status(&self) -> Result<pb::StatusResponse, Error>;
    /// Confirms the commit index with a quorum, waits until this member has applied it, and returns
    /// the store's revision. A local read at that revision is linearizable.
    async fn read_index(&self) -> Result<i64, Error>;
    /// Subscribes to this member's view of the leader. Changes are published immediately.
    fn leadership(&self) -> watch::Receiver<Leadership>;
}

/// One member's view of the cluster's leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// This member's ID.
    pub member_id: u64,
    /// The current leader's ID; `None` if no leader is known.
    pub leader_id: Option<u64>,
    /// Raft term.
    pub term: u64,
}

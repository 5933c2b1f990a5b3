//! The Lock service. Clients queue under a lock name, and the first client in the queue holds the
//! lock.

use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::v3lockpb::lock_server::Lock;
use kontiki_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::Services;
use super::queue::{self, DequeueGuard, Enqueued};
use crate::kv::Kv;

#[tonic::async_trait]
impl Lock for Services {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let store = self.handle_for(&request).await?;
        let LockRequest { name, lease } = request.into_inner();
        let lease = queue::lease(&store, lease).await?;
        let Enqueued { entry, was_head, header, .. } =
            queue::enqueue(&store, &name, lease, bytes::Bytes::new()).await?;
        // The current holder skips the wait, because a failed wait would release its lock.
        if was_head {
            return Ok(Response::new(LockResponse { header, key: entry.key }));
        }
        let guard = DequeueGuard::new(&store, &entry);
        queue::wait_until_head(&store, &name, &entry).await?;
        // The lease may have expired during the wait, deleting the queue entry.
        let held =
            store.range(pb::RangeRequest { key: entry.key.clone(), ..Default::default() }).await?;
        if held.kvs.is_empty() {
            return Err(Status::unknown("mutex: session is expired"));
        }
        guard.disarm();
        Ok(Response::new(LockResponse { header: held.header, key: entry.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let store = self.handle_for(&request).await?;
        let key = request.into_inner().key;
        let deleted =
            store.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
        Ok(Response::new(UnlockResponse { header: deleted.header }))
    }
}

//! The Maintenance service: status, alarms, defragmentation, hashes, snapshots and leadership
//! transfer.

use std::pin::Pin;

use futures::Stream;
use kontiki_proto::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;

use super::Services;
use crate::error::Error;
use crate::kv::Kv;
use crate::metrics::requests::GaugeGuard;

/// The service name for the server's overall status in the gRPC health protocol.
const ALL_SERVICES: &str = "";

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for Services {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let alarms = self.handle_for(&request).await?.alarm(request.into_inner()).await?;
        Ok(Response::new(pb::AlarmResponse { header: self.header(), alarms }))
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let handle = self.handle_for(&request).await?;
        handle.check_authenticated()?;
        Ok(Response::new(handle.status().await?))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let handle = self.handle_for(&request).await?;
        let health = self.health.clone();
        handle.check_admin()?;
        let defragment = async move {
            if handle.core.options.leaves_to_defragment {
                tracing::warn!(
                    reason = "defrag is active",
                    "gRPC health service reports NOT_SERVING"
                );
                health.set_service_status(ALL_SERVICES, ServingStatus::NotServing).await;
            }
            let result = handle.defragment().await;
            health.set_service_status(ALL_SERVICES, ServingStatus::Serving).await;
            result
        };
        // Spawned, so that the health status is restored even if the caller disconnects.
        tokio::spawn(defragment).await.map_err(|_| Error::Stopped)??;
        tracing::info!("finished defragmenting directory");
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    /// etcd hashes its database file; this store hashes the data that is readable at the latest
    /// revision.
    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.hash_all().await?))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        Ok(Response::new(
            self.handle_for(&request).await?.hash_kv(request.into_inner().revision).await?,
        ))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let handle = self.handle_for(&request).await?;
        handle.check_admin()?;
        let metrics = &handle.core.metrics;
        let chunks = crate::backup::send(
            handle.core.state.clone(),
            metrics.snapshot.clone(),
            GaugeGuard::new(&metrics.reads),
        );
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        self.handle_for(&request).await?.move_leader(request.into_inner().target_id).await?;
        Ok(Response::new(pb::MoveLeaderResponse { header: self.header() }))
    }

    /// Always fails: this store serves no older etcd API version to downgrade to.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        self.handle_for(&request).await?.check_admin()?;
        let request = request.into_inner();
        let error = match request.action() {
            DowngradeAction::Cancel => Error::NoInflightDowngrade,
            DowngradeAction::Validate | DowngradeAction::Enable if is_version(&request.version) => {
                Error::InvalidDowngradeTargetVersion
            }
            DowngradeAction::Validate | DowngradeAction::Enable => {
                Error::WrongDowngradeVersionFormat
            }
        };
        Err(error.into())
    }
}

impl Services {
    #[allow(clippy::unnecessary_wraps)]
    pub(super) fn header(&self) -> Option<pb::ResponseHeader> {
        Some(self.handle.header(self.handle.revision()))
    }
}

/// Whether `text` is MAJOR.MINOR or MAJOR.MINOR.PATCH.
fn is_version(text: &str) -> bool {
    let chunks: Vec<&str> = text.split('.').collect();
    (2..=3).contains(&chunks.len()) && chunks.iter().all(|part| part.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_must_have_two_or_three_numeric_components() {
        for (text, expected) in
            [("3.5", true), ("3.5.0", true), ("3", false), ("x.y", false), ("", false)]
        {
            assert_eq!(is_version(text), expected, "{text}");
        }
    }
}

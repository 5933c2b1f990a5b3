//! The Lease service: grant, revoke, keep-alive and time to live.

use std::pin::Pin;

use futures::Stream;
use kontiki_proto::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Credentials, Services};
use crate::kv::Kv;

/// Maximum number of keep-alive responses queued for a client.
const QUEUED_RESPONSES_MAX: usize = 16;

#[tonic::async_trait]
impl pb::lease_server::Lease for Services {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.lease_grant(request.into_inner()).await?))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        Ok(Response::new(
            self.handle_for(&request).await?.lease_revoke(request.into_inner()).await?,
        ))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let leader = super::watch::LeaderMonitor::from_request(&request, &self.handle);
        let services = self.clone();
        let credentials = Credentials::from_request(&request);
        let mut requests = request.into_inner();
        let (sender, responses) = mpsc::channel(QUEUED_RESPONSES_MAX);
        tokio::spawn(async move {
            let mut lost = std::pin::pin!(leader.lost());
            loop {
                let request = tokio::select! {
                    request = requests.message() => request,
                    error = &mut lost => {
                        drop(sender.send(Err(error.into())).await);
                        return;
                    }
                };
                let request = match request {
                    Ok(Some(request)) => request,
                    Err(error) if error.code() != Code::Cancelled => {
                        return services
                            .handle
                            .request_metrics()
                            .record_stream_failure("lease-keepalive");
                    }
                    _ => return,
                };
                // Authenticate each renewal, which also refreshes the token's TTL.
                let renewed = async {
                    services
                        .handle_for_credentials(&credentials)
                        .await?
                        .lease_keep_alive(request.id)
                        .await
                };
                let response = tokio::select! {
                    response = renewed => response.map_err(Status::from),
                    error = &mut lost => Err(Status::from(error)),
                };
                let ended = response.is_err();
                if sender.send(response).await.is_err() || ended {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        Ok(Response::new(
            self.handle_for(&request).await?.lease_time_to_live(request.into_inner()).await?,
        ))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.lease_leases().await?))
    }
}

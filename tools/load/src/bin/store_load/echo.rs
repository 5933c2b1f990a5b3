//! A no-op KV service that shows how fast tonic can respond on this machine, measured with the same
//! clients.

use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_proto::etcdserverpb as pb;
use pb::kv_server::{Kv, KvServer};
use tonic::{Request, Response, Status};

use crate::measure::{self, LoadClient, Timing};
use crate::target::{FailoverClient, Target};

struct NoopKv;

type GrpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Kv for NoopKv {
    type RangeStreamStream = tokio_stream::Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn put(&self, _: Request<pb::PutRequest>) -> GrpcResult<pb::PutResponse> {
        Ok(Response::new(pb::PutResponse::default()))
    }

    /// Implemented so that the `wait` workload can probe readiness.
    async fn range(&self, _: Request<pb::RangeRequest>) -> GrpcResult<pb::RangeResponse> {
        Ok(Response::new(pb::RangeResponse::default()))
    }

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> GrpcResult<Self::RangeStreamStream> {
        Err(Status::unimplemented("only puts"))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> GrpcResult<pb::DeleteRangeResponse> {
        Err(Status::unimplemented("only puts"))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> GrpcResult<pb::TxnResponse> {
        Err(Status::unimplemented("only puts"))
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> GrpcResult<pb::CompactionResponse> {
        Err(Status::unimplemented("only puts"))
    }
}

/// Serves until the process is killed.
pub async fn serve(address: SocketAddr) -> anyhow::Result<()> {
    let server =
        tonic::transport::Server::builder().tcp_nodelay(true).add_service(KvServer::new(NoopKv));
    Ok(server.serve(address).await?)
}

struct EchoClient(FailoverClient);

impl LoadClient for EchoClient {
    async fn send_request(&mut self) -> Result<(), Status> {
        let value = self.0.target().value(0);
        self.0
            .put(pb::PutRequest { key: "echo".into(), value, ..Default::default() })
            .await
            .map(drop)
    }

    fn client(&mut self) -> &mut FailoverClient {
        &mut self.0
    }
}

pub async fn run(target: &Arc<Target>, clients: usize, timing: Timing) -> anyhow::Result<()> {
    let echo_clients =
        (0..clients).map(|index| EchoClient(FailoverClient::new(target, index))).collect();
    measure::run(timing, echo_clients).await?.report.ensure_no_failures()?.print("echoes");
    Ok(())
}

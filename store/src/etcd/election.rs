//! The Election service. Candidates queue under an election name; the first candidate is the
//! leader, and its key holds the proclaimed value.

use std::pin::Pin;

use bytes::Bytes;
use futures::Stream;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::mvccpb::event::EventType;
use kontiki_proto::v3electionpb as election;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Services;
use super::queue::{self, DequeueGuard, Enqueued};
use crate::error::Error;
use crate::kv::Kv;
use crate::service::Handle;

/// Maximum number of proclamations queued for an observer.
const QUEUED_PROCLAMATIONS_MAX: usize = 16;

type Proclamations = mpsc::Sender<Result<election::LeaderResponse, Status>>;

#[tonic::async_trait]
impl election::election_server::Election for Services {
    async fn campaign(
        &self,
        request: Request<election::CampaignRequest>,
    ) -> Result<Response<election::CampaignResponse>, Status> {
        let store = self.handle_for(&request).await?;
        let election::CampaignRequest { name, lease, value } = request.into_inner();
        let lease = queue::lease(&store, lease).await?;
        let Enqueued { entry, existing, mut header, .. } =
            queue::enqueue(&store, &name, lease, value.clone()).await?;
        let guard = DequeueGuard::new(&store, &entry);
        if existing.is_some_and(|existing| existing.value != value) {
            header = proclaim(&store, &entry.key, entry.revision, entry.lease, value).await?;
        }
        queue::wait_until_head(&store, &name, &entry).await?;
        guard.disarm();
        let leader = election::LeaderKey { name, key: entry.key, rev: entry.revision, lease };
        Ok(Response::new(election::CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<election::ProclaimRequest>,
    ) -> Result<Response<election::ProclaimResponse>, Status> {
        let store = self.handle_for(&request).await?;
        let election::ProclaimRequest { leader, value } = request.into_inner();
        let leader = require_leader_key(leader)?;
        let header = proclaim(&store, &leader.key, leader.rev, leader.lease, value).await?;
        Ok(Response::new(election::ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<election::LeaderResponse>, Status> {
        let store = self.handle_for(&request).await?;
        let (kv, header) = queue::head(&store, &request.into_inner().name).await?;
        let kv = Some(kv.ok_or_else(|| Status::unknown("election: no leader"))?);
        Ok(Response::new(election::LeaderResponse { header, kv }))
    }

    type ObserveStream =
        Pin<Box<dyn Stream<Item = Result<election::LeaderResponse, Status>> + Send>>;

    async fn observe(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let store = self.handle_for(&request).await?;
        let name = request.into_inner().name;
        let (sender, proclamations) = mpsc::channel(QUEUED_PROCLAMATIONS_MAX);
        tokio::spawn(async move {
            let observe_loop = async {
                loop {
                    if let Err(error) = observe(&store, &name, &sender).await {
                        drop(sender.send(Err(error.into())).await);
                        return;
                    }
                }
            };
            tokio::select! {
                () = observe_loop => {}
                () = sender.closed() => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(proclamations))))
    }

    async fn resign(
        &self,
        request: Request<election::ResignRequest>,
    ) -> Result<Response<election::ResignResponse>, Status> {
        let store = self.handle_for(&request).await?;
        let leader = require_leader_key(request.into_inner().leader)?;
        let header = queue::dequeue(&store, &leader.key, leader.rev).await?;
        Ok(Response::new(election::ResignResponse { header }))
    }
}

fn require_leader_key(leader: Option<election::LeaderKey>) -> Result<election::LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

async fn proclaim(
    store: &Handle,
    key: &Bytes,
    revision: i64,
    lease: i64,
    value: Bytes,
) -> Result<Option<pb::ResponseHeader>, Status> {
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let (held, header) =
        queue::txn_if_queued(store, key, revision, pb::request_op::Request::RequestPut(put))
            .await?;
    if held { Ok(header) } else { Err(Status::unknown("election: not leader")) }
}

/// Streams one leader's proclamations until it loses leadership.
async fn observe(store: &Handle, name: &[u8], observer: &Proclamations) -> Result<(), Error> {
    let revision = |header: Option<pb::ResponseHeader>| header.map_or(0, |header| header.revision);
    let (leader, header) = match queue::head(store, name).await? {
        (None, header) => queue::wait_for_first_entry(store, name, revision(header) + 1).await?,
        current => current,
    };
    let Some(leader) = leader else { return Ok(()) };
    let key = leader.key.clone();
    send_proclamation(observer, header, leader).await?;
    let request =
        pb::WatchCreateRequest { key, start_revision: revision(header) + 1, ..Default::default() };
    let mut events = store.watch(request).await?;
    loop {
        let response = events.recv().await.ok_or(Error::Stopped)?;
        if response.canceled {
            return Ok(());
        }
        for event in response.events {
            let Some(kv) = event.kv.filter(|_| event.r#type == EventType::Put as i32) else {
                return Ok(());
            };
            send_proclamation(observer, response.header, kv).await?;
        }
    }
}

async fn send_proclamation(
    observer: &Proclamations,
    header: Option<pb::ResponseHeader>,
    kv: kontiki_proto::mvccpb::KeyValue,
) -> Result<(), Error> {
    observer
        .send(Ok(election::LeaderResponse { header, kv: Some(kv) }))
        .await
        .map_err(|_| Error::Stopped)
}

//! A client for a remote store: [`Kv`] over the network, for any cluster that serves etcd's v3 API.
//!
//! A [`Remote`] is built from the members' URLs and a client certificate, and can replace an
//! in-process store. Start reading at `request`. One member is active at a time (`endpoints`). If
//! it does not respond or has no leader (`health`), the client fails over and all watches served by
//! that member end; each watcher resumes from its last revision. Invariant: a write with an unknown
//! outcome is reported as etcd's timeout error and is never retried.

mod discovery;
mod endpoints;
mod health;
mod read_index;
mod relay;
mod request;
mod watch;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use kontiki_proto::etcdserverpb as pb;
use pb::{
    cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

pub use self::discovery::DiscoveryError;
pub use self::relay::Relay;
use self::{
    endpoints::{ActiveMember, Endpoints, Members},
    read_index::ReadIndex,
    request::{READ, WRITE},
};
use crate::{
    address::{EndpointUrl, UrlError},
    error::Error,
    kv::{Kv, Leadership},
    limits::CLIENT_RESPONSE_BYTES_MAX,
    socket::BindError,
    tls::{ClientFiles, Connector, TlsError},
};

/// Why a remote store client or proxy cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    /// The endpoint list is empty.
    #[error("no store endpoints were given")]
    Nobody,
    /// An endpoint URL is invalid.
    #[error("{0:?}")]
    Url(String, #[source] UrlError),
    /// A certificate or CA bundle cannot be used.
    #[error("cannot set up TLS for the store or its clients")]
    Tls(#[from] TlsError),
    /// An address cannot be listened on.
    #[error("cannot listen for clients")]
    Listen(#[from] BindError),
}

/// A client for a remote cluster. Cheap to clone.
///
/// ```no_run
/// # async fn example() -> anyhow::Result<()> {
/// use kontiki_store::{ClientFiles, Remote, kv::Kv};
///
/// let store = Remote::new(&["http://127.0.0.1:2379".to_owned()], &ClientFiles::default())?;
/// println!("{} members", store.member_list().await?.members.len());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Remote {
    endpoints: Arc<Endpoints>,
    read_index: Arc<ReadIndex>,
    leadership: tokio::sync::watch::Receiver<Leadership>,
}

impl Remote {
    /// Creates a client and starts its health checks. Connects lazily, so unreachable members are
    /// not an error here.
    pub fn new(urls: &[String], files: &ClientFiles) -> Result<Self, RemoteError> {
        let members = members(urls, files)?;
        if members.is_empty() {
            return Err(RemoteError::Nobody);
        }
        let (sender, leadership) = tokio::sync::watch::channel(Leadership::default());
        let endpoints = Arc::new(Endpoints::new(members));
        tokio::spawn(health::monitor(Arc::clone(&endpoints), sender));
        Ok(Self { endpoints, read_index: Arc::default(), leadership })
    }

    /// Periodically refreshes the endpoints from the members' advertised client URLs, to discover
    /// new members. Runs until the future is dropped.
    pub async fn sync_members(&self, interval: Duration, files: &ClientFiles) {
        loop {
            tokio::time::sleep(interval).await;
            let Ok(response) = self.member_list().await else { continue };
            // Unstarted members have no client URLs and so are skipped.
            let urls: Vec<String> =
                response.members.into_iter().flat_map(|member| member.client_ur_ls).collect();
            let changed = members(&urls, files).map(|members| self.endpoints.replace(members));
            match changed {
                Ok(true) => {
                    tracing::info!(endpoints = urls.join(","), "the cluster's endpoints changed");
                }
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "the members advertise unusable URLs"),
            }
        }
    }
}

/// Pairs each URL with a plaintext or TLS connector.
fn members(urls: &[String], files: &ClientFiles) -> Result<Members, RemoteError> {
    let plaintext = Connector::new(None)?;
    let mut secure = None;
    let mut members = Vec::with_capacity(urls.len());
    for url in urls {
        let endpoint: EndpointUrl =
            url.parse().map_err(|error| RemoteError::Url(url.clone(), error))?;
        if endpoint.tls && secure.is_none() {
            secure = Some(Connector::client(files)?);
        }
        let connector = secure.as_ref().filter(|_| endpoint.tls).unwrap_or(&plaintext);
        members.push((url.clone(), connector.clone()));
    }
    Ok(members)
}

fn kv(member: ActiveMember) -> KvClient<tonic::transport::Channel> {
    KvClient::new(member.calls).max_decoding_message_size(CLIENT_RESPONSE_BYTES_MAX)
}

fn lease(member: ActiveMember) -> LeaseClient<tonic::transport::Channel> {
    LeaseClient::new(member.calls).max_decoding_message_size(CLIENT_RESPONSE_BYTES_MAX)
}

#[async_trait]
impl Kv for Remote {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.endpoints
            .send_with_failover(READ, request, async |member, request| {
                kv(member).range(request).await
            })
            .await
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.endpoints
            .send_with_failover(WRITE, request, async |member, request| {
                kv(member).put(request).await
            })
            .await
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        self.endpoints
            .send_with_failover(WRITE, request, async |member, request| {
                kv(member).delete_range(request).await
            })
            .await
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.endpoints
            .send_with_failover(WRITE, request, async |member, request| {
                kv(member).txn(request).await
            })
            .await
    }

    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.endpoints
            .send_with_failover(WRITE, request, async |member, request| {
                kv(member).compact(request).await
            })
            .await
    }

    async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        watch::start(&self.endpoints, request).await
    }

    async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        self.endpoints
            .send_with_failover(WRITE, request, async |member, request| {
                lease(member).lease_grant(request).await
            })
            .await
    }

    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        self.endpoints
            .send_with_failover(WRITE, request, async |member, request| {
                lease(member).lease_revoke(request).await
            })
            .await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        // Renewal is idempotent, so it is retried like a read.
        self.endpoints.send_with_failover(READ, pb::LeaseKeepAliveRequest { id }, renew).await
    }

    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        self.endpoints
            .send_with_failover(READ, request, async |member, request| {
                lease(member).lease_time_to_live(request).await
            })
            .await
    }

    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        let request = pb::LeaseLeasesRequest {};
        self.endpoints
            .send_with_failover(READ, request, async |member, request| {
                lease(member).lease_leases(request).await
            })
            .await
    }

    async fn member_list(&self) -> Result<pb::MemberListResponse, Error> {
        let request = pb::MemberListRequest { linearizable: true };
        let send = async |member: ActiveMember, request| {
            ClusterClient::new(member.calls).member_list(request).await
        };
        self.endpoints.send_with_failover(READ, request, send).await
    }

    async fn status(&self) -> Result<pb::StatusResponse, Error> {
        let send = async |member: ActiveMember, request| {
            MaintenanceClient::new(member.calls).status(request).await
        };
        self.endpoints.send_with_failover(READ, pb::StatusRequest {}, send).await
    }

    /// Every etcd revision has an event, so a watcher of all keys only has to wait for the returned
    /// revision. It needs no progress notifications, which etcd before 3.4.31 and 3.5.13 may send
    /// ahead of the events that they cover.
    async fn read_index(&self) -> Result<i64, Error> {
        let endpoints = Arc::clone(&self.endpoints);
        // Read an unused key: only the response header matters.
        let probe =
            pb::RangeRequest { key: "\0".into(), count_only: true, ..pb::RangeRequest::default() };
        let fetch = move || async move {
            let response = endpoints
                .send_with_failover(READ, probe, async |member, request| {
                    kv(member).range(request).await
                })
                .await?;
            Ok(response.header.map_or(0, |header| header.revision))
        };
        self.read_index.get(fetch).await
    }

    fn leadership(&self) -> tokio::sync::watch::Receiver<Leadership> {
        self.leadership.clone()
    }
}

/// Renews a lease once, on a new keep-alive stream.
async fn renew(
    member: ActiveMember,
    request: Request<pb::LeaseKeepAliveRequest>,
) -> Result<Response<pb::LeaseKeepAliveResponse>, Status> {
    let request = request.map(|message| futures::stream::once(std::future::ready(message)));
    let mut responses = lease(member).lease_keep_alive(request).await?.into_inner();
    responses.message().await?.map(Response::new).ok_or_else(|| Error::Stopped.into())
}

//! Lists, adds and removes the members of the store.

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use jiff::Timestamp;
use kontiki_api::{resources::NODES, status::Status};
use kontiki_client::DeleteOptions;
use kontiki_proto::kontiki::store::v1::change_membership_request::Change;
use kontiki_store::{error::Error, kv::Kv, service::members::HEALTHY_AFTER};
use tokio::time::Instant;

use super::{PROBE_TIMEOUT, Routes, denied, is_listening, unavailable};
use crate::{
    admission, expulsion,
    protocol::{self, AddMember, Member, MemberAdded, ServerStatus},
    server::Running,
};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The member list from this server's local store state, sorted by name and without statuses.
pub(crate) fn of_store(running: &Running) -> Vec<Member> {
    let port = running.server.settings().api_port;
    let convert = |member: kontiki_proto::etcdserverpb::Member| {
        let peer: std::net::SocketAddr = member.peer_ur_ls.first()?.strip_prefix("https://")?.parse().ok()?;
        let url = protocol::url(peer.ip(), port);
        Some(Member { id: member.id, name: member.name, peer, url, is_learner: member.is_learner, status: None })
    };
    let mut members: Vec<Member> = running.store.members().into_iter().filter_map(convert).collect();
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

impl Routes {
    /// Waits until this server has applied everything that is committed.
    async fn catch_up(&self) -> Result<(), Status> {
        self.running.store.read_index().await.map(drop).map_err(|error| unavailable(format!("the store has no quorum: {error}")))
    }

    /// Lists the members with their statuses. If `is_consistent` is set, the read is linearizable, which requires a quorum, and
    /// statuses are omitted.
    pub(super) async fn list_members(&self, is_consistent: bool) -> Result<Vec<Member>, Status> {
        if is_consistent {
            self.catch_up().await?;
            return Ok(of_store(&self.running));
        }
        let with_status = async |member: Member| Member { status: self.status_of(&member).await, ..member };
        Ok(futures::future::join_all(of_store(&self.running).into_iter().map(with_status)).await)
    }

    async fn status_of(&self, member: &Member) -> Option<ServerStatus> {
        if member.id == self.running.store.member_id() {
            return Some(self.status().await);
        }
        let client = self.running.server.admin_client(vec![member.url.clone()]).ok()?;
        let request = client.request(http::Method::GET, protocol::STATUS.to_owned(), "", Bytes::new());
        serde_json::from_slice(&tokio::time::timeout(PROBE_TIMEOUT, request).await.ok()?.ok()?).ok()
    }

    /// The member that a server with this name and address replaces. Fails if that member is running.
    pub(super) async fn stopped_predecessor(&self, name: &str, address: IpAddr) -> Result<Option<Member>, Status> {
        let members = of_store(&self.running);
        let Some(member) = admission::replaced_member(name, address, &members).map_err(denied)? else { return Ok(None) };
        if is_listening(member.peer).await {
            return Err(denied(format!("a server is already running at {address}")));
        }
        Ok(Some(member.clone()))
    }

    /// Adds a learner with a new ID. A member that lost its disk has lost its persisted vote, so it must not reuse its old ID.
    pub(super) async fn add_member(&self, request: &AddMember) -> Result<MemberAdded, Status> {
        let store = &self.running.store;
        let failed = |error: Error| match error {
            Error::Unhealthy | Error::MemberNotEnoughStarted => {
                unavailable("too few of the existing servers are healthy; `kontiki member list` shows them")
            }
            error => unavailable(error),
        };
        self.catch_up().await?;
        if let Some(old) = self.stopped_predecessor(&request.name, request.peer.ip()).await? {
            store.member_change(Change::Remove(old.id)).await.map_err(failed)?;
            tracing::info!(name = %request.name, id = format!("{:x}", old.id), "removed the member that a joining server replaces");
        }
        let now = Timestamp::now().as_nanosecond().unsigned_abs();
        let member = store.learner_add(vec![format!("https://{}", request.peer)], now).await.map_err(failed)?;
        Ok(MemberAdded { cluster_id: store.header(0).cluster_id, member_id: member.id })
    }

    /// Removes a member, given by name or hexadecimal ID, and then its Node.
    pub(super) async fn remove_member(&self, wanted: &str) -> Result<Member, Status> {
        self.catch_up().await?;
        let members = of_store(&self.running);
        let member = members.iter().find(|member| member.name == wanted || format!("{:x}", member.id) == wanted);
        let member = member.ok_or_else(|| Status::failure(404, "NotFound", format!("the cluster has no member {wanted}")))?;
        // After an election the leader counts no member as healthy for a few seconds.
        let deadline = Instant::now() + HEALTHY_AFTER + Duration::from_secs(1);
        loop {
            match self.running.store.member_change(Change::Remove(member.id)).await {
                Ok(()) => break,
                Err(Error::Unhealthy) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(Error::Unhealthy | Error::MemberNotEnoughStarted) => {
                    let reason =
                        format!("without {wanted} the cluster would have no quorum; start or remove the servers that are down");
                    let reason = if members.len() == 1 { format!("{wanted} is the cluster's only server") } else { reason };
                    return Err(Status::failure(409, "Conflict", reason));
                }
                Err(error) => return Err(unavailable(error)),
            }
        }
        if !member.name.is_empty() {
            let cleanup = async {
                expulsion::release(&self.running.client, &member.name).await?;
                match self.running.client.delete(NODES, "", &member.name, &DeleteOptions::default()).await {
                    Err(error) if !error.is_not_found() => Err(anyhow::Error::from(error)),
                    _ => Ok(()),
                }
            };
            cleanup.await.map_err(|error| unavailable(format!("the member was removed, but its Node was not: {error:#}")))?;
        }
        Ok(member.clone())
    }
}

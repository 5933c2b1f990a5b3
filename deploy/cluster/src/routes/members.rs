//! Lists and adds the members of the store.

use std::net::IpAddr;

use bytes::Bytes;
use jiff::Timestamp;
use kontiki_api::status::Status;
use kontiki_proto::kontiki::store::v1::change_membership_request::Change;
use kontiki_store::{error::Error, kv::Kv};

use super::{PROBE_TIMEOUT, Routes, forbidden, is_listening, unavailable};
use crate::{
    join_validation,
    protocol::{self, AddMemberRequest, AddMemberResponse, Member, ServerStatus},
    server::ServerContext,
};

/// The member list from this server's local store state, sorted by name and without statuses.
pub(crate) fn local_members(context: &ServerContext) -> Vec<Member> {
    let port = context.server.settings().api_port;
    let convert = |member: kontiki_proto::etcdserverpb::Member| {
        let peer: std::net::SocketAddr =
            member.peer_ur_ls.first()?.strip_prefix("https://")?.parse().ok()?;
        let url = protocol::url(peer.ip(), port);
        Some(Member {
            id: member.id,
            name: member.name,
            peer,
            url,
            is_learner: member.is_learner,
            status: None,
        })
    };
    let mut members: Vec<Member> =
        context.store.members().into_iter().filter_map(convert).collect();
    members.sort_by(|left, right| left.name.cmp(&right.name));
    members
}

impl Routes {
    /// Waits until this server has applied everything that is committed.
    pub(super) async fn catch_up(&self) -> Result<(), Status> {
        self.context
            .store
            .read_index()
            .await
            .map(drop)
            .map_err(|error| unavailable(format!("the store has no quorum: {error}")))
    }

    /// Lists the members with their statuses. If `is_consistent` is set, the read is linearizable,
    /// which requires a quorum, and statuses are omitted.
    pub(super) async fn list_members(&self, is_consistent: bool) -> Result<Vec<Member>, Status> {
        if is_consistent {
            self.catch_up().await?;
            return Ok(local_members(&self.context));
        }
        let with_status =
            async |member: Member| Member { status: self.fetch_status(&member).await, ..member };
        Ok(futures::future::join_all(local_members(&self.context).into_iter().map(with_status))
            .await)
    }

    pub(super) async fn fetch_status(&self, member: &Member) -> Option<ServerStatus> {
        if member.id == self.context.store.member_id() {
            return Some(self.status().await);
        }
        let client = self.context.server.admin_client(vec![member.url.clone()]).ok()?;
        let request =
            client.request(http::Method::GET, protocol::STATUS.to_owned(), "", Bytes::new());
        serde_json::from_slice(&tokio::time::timeout(PROBE_TIMEOUT, request).await.ok()?.ok()?).ok()
    }

    /// The member that a server with this name and address replaces. Fails if that member is
    /// running.
    pub(super) async fn find_stopped_predecessor(
        &self,
        name: &str,
        address: IpAddr,
    ) -> Result<Option<Member>, Status> {
        let members = local_members(&self.context);
        let Some(member) =
            join_validation::find_replaced_member(name, address, &members).map_err(forbidden)?
        else {
            return Ok(None);
        };
        if is_listening(member.peer).await {
            return Err(forbidden(format!("a server is already running at {address}")));
        }
        Ok(Some(member.clone()))
    }

    /// Adds a learner with a new ID. A member that lost its disk has lost its persisted vote, so it
    /// must not reuse its old ID.
    pub(super) async fn add_member(
        &self,
        request: &AddMemberRequest,
    ) -> Result<AddMemberResponse, Status> {
        let store = &self.context.store;
        let to_status = |error: Error| match error {
            Error::Unhealthy | Error::MemberNotEnoughStarted => unavailable(
                "too few of the existing servers are healthy; `kontiki member list` shows them",
            ),
            error => unavailable(error),
        };
        self.catch_up().await?;
        if let Some(old) = self.find_stopped_predecessor(&request.name, request.peer.ip()).await? {
            store.member_change(Change::Remove(old.id)).await.map_err(to_status)?;
            tracing::info!(
                name = %request.name,
                id = format!("{:x}", old.id),
                "removed the member that a joining server replaces",
            );
        }
        let now = Timestamp::now().as_nanosecond().unsigned_abs();
        let member = store
            .learner_add(vec![format!("https://{}", request.peer)], now)
            .await
            .map_err(to_status)?;
        Ok(AddMemberResponse { cluster_id: store.header(0).cluster_id, member_id: member.id })
    }
}

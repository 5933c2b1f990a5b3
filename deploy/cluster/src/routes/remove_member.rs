//! Handles the request to remove a server. [`crate::removal`] explains how it survives
//! interruptions.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use kontiki_api::status::Status;
use kontiki_node::sleep_with_jitter;
use kontiki_proto::kontiki::store::v1::change_membership_request::Change;
use kontiki_store::{error::Error, service::members::HEALTHY_AFTER};
use tokio::time::Instant;

use super::{Routes, local_members, unavailable};
use crate::{
    machine,
    protocol::{self, Member, Role},
    records::{self, NodeRecord},
    removal::{self, Removal},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

fn conflict(reason: String) -> Status {
    Status::failure(409, "Conflict", reason)
}

impl Routes {
    /// Removes a member, given by name or hexadecimal ID, with its Node. Succeeds if that has
    /// already been done.
    pub(super) async fn remove_member(&self, name_or_id: &str) -> Result<Member, Status> {
        self.catch_up().await?;
        let members = local_members(&self.context);
        let Some(member) = members.iter().find(|member| member.matches(name_or_id)) else {
            let former =
                self.remove_former_member(name_or_id, &members).await.map_err(unavailable)?;
            return former.ok_or_else(|| {
                Status::failure(404, "NotFound", format!("the cluster has no member {name_or_id}"))
            });
        };
        if member.id == self.context.store.member_id() {
            return self.forward_self_removal(member, &members).await;
        }
        // A removal must be possible while Secrets cannot be read.
        let owner = self.find_name_owner(&member.name).await.unwrap_or_default();
        let removal = Removal { member: member.clone(), joined: owner.map(|record| record.joined) };
        let attempt = removal.record(&self.context.store).await.map_err(unavailable)?;
        match self.remove_from_store(member.id).await {
            Ok(()) => {}
            // A concurrent request has removed it.
            Err(Error::MemberNotFound) => self.catch_up().await?,
            Err(Error::Unhealthy | Error::MemberNotEnoughStarted) => {
                removal::cancel_attempt(&self.context.store, attempt).await;
                let name = if member.name.is_empty() { name_or_id } else { &member.name };
                return Err(conflict(format!(
                    "without {name} the cluster would have no quorum; start or remove the servers \
                     that are down"
                )));
            }
            // The outcome is unknown, so the removal stays recorded.
            Err(error) => return Err(unavailable(error)),
        }
        let completed = removal.complete(&self.context).await;
        completed.map_err(|error| {
            unavailable(format!("the member was removed, but not yet its Node: {error:#}"))
        })?;
        Ok(removal.member)
    }

    async fn remove_from_store(&self, id: u64) -> Result<(), Error> {
        // After an election the leader counts no member as healthy for a few seconds.
        let deadline = Instant::now() + HEALTHY_AFTER + Duration::from_secs(1);
        loop {
            match self.context.store.member_change(Change::Remove(id)).await {
                Err(Error::Unhealthy) if Instant::now() < deadline => {
                    sleep_with_jitter(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Lets another server handle the request, because a removed member can neither read nor write.
    async fn forward_self_removal(
        &self,
        local_member: &Member,
        members: &[Member],
    ) -> Result<Member, Status> {
        let others: Vec<Member> = members
            .iter()
            .filter(|other| other.id != local_member.id && !other.is_learner)
            .cloned()
            .collect();
        if others.is_empty() {
            return Err(conflict(format!("{} is the cluster's only server", local_member.name)));
        }
        let probe =
            async |other: Member| self.fetch_status(&other).await.is_some().then_some(other.url);
        let urls: Vec<String> = futures::future::join_all(others.into_iter().map(probe))
            .await
            .into_iter()
            .flatten()
            .collect();
        if urls.is_empty() {
            return Err(conflict(format!(
                "{} cannot remove itself, and reaches no other server's API",
                local_member.name
            )));
        }
        let client = self.context.server.admin_client(urls).map_err(unavailable)?;
        let _delay_exit = self.context.self_removal.read().await;
        let path = format!("{}/{:x}", protocol::MEMBERS, local_member.id);
        match client.request(http::Method::DELETE, path, "", Bytes::new()).await {
            Ok(_) => Ok(local_member.clone()),
            Err(error) => Err(error.status().cloned().unwrap_or_else(|| unavailable(error))),
        }
    }

    /// Completes the removal of a server that is not a member. Returns `None` if the cluster knows
    /// no such server.
    async fn remove_former_member(
        &self,
        name_or_id: &str,
        members: &[Member],
    ) -> Result<Option<Member>> {
        let is_target = |removal: &Removal| removal.member.matches(name_or_id);
        let due = removal::list_due(&self.context).await?.into_iter().find(is_target);
        let removal = match due {
            Some(removal) => Some(removal),
            None => self.record_implicit_removal(name_or_id, members).await?,
        };
        let Some(removal) = removal else {
            return Ok(removal::list_completed(&self.context)
                .await?
                .into_iter()
                .find(is_target)
                .map(|removal| removal.member));
        };
        removal.complete(&self.context).await?;
        Ok(Some(removal.member))
    }

    /// The removal of a server that still owns its name, because it lost its membership by a reset,
    /// a restore or an older version's interrupted removal. Its member ID is unknown.
    async fn record_implicit_removal(
        &self,
        name: &str,
        members: &[Member],
    ) -> Result<Option<Removal>> {
        let is_former_server = |record: &NodeRecord| {
            let is_joining = members
                .iter()
                .any(|member| member.name.is_empty() && member.peer.ip() == record.address);
            record.role == Role::Server && record.expires.is_some() && !is_joining
        };
        let Some(record) = self.find_name_owner(name).await?.filter(is_former_server) else {
            return Ok(None);
        };
        let server = &self.context.server;
        let member = Member {
            // The ID only has to be unique, as a key of the store.
            id: rand::random(),
            peer: (record.address, server.options.store_peer_port).into(),
            url: protocol::url(record.address, server.settings().api_port),
            name: record.name,
            is_learner: false,
            status: None,
        };
        let removal = Removal { member, joined: Some(record.joined) };
        removal.record(&self.context.store).await?;
        Ok(Some(removal))
    }

    async fn find_name_owner(&self, name: &str) -> Result<Option<NodeRecord>> {
        if machine::check_name(name).is_err() {
            return Ok(None);
        }
        Ok(records::get::<NodeRecord>(&self.context.client, name).await?.map(|(record, _)| record))
    }
}

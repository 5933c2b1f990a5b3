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

use super::{Routes, of_store, unavailable};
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
    pub(super) async fn remove_member(&self, wanted: &str) -> Result<Member, Status> {
        self.catch_up().await?;
        let members = of_store(&self.running);
        let Some(member) = members.iter().find(|member| member.matches(wanted)) else {
            let former = self.remove_former_member(wanted, &members).await.map_err(unavailable)?;
            return former.ok_or_else(|| {
                Status::failure(404, "NotFound", format!("the cluster has no member {wanted}"))
            });
        };
        if member.id == self.running.store.member_id() {
            return self.forward_own_removal(member, &members).await;
        }
        // A removal must be possible while Secrets cannot be read.
        let owner = self.name_owner(&member.name).await.unwrap_or_default();
        let removal = Removal { member: member.clone(), joined: owner.map(|record| record.joined) };
        let attempt = removal.begin(&self.running.store).await.map_err(unavailable)?;
        match self.remove_from_store(member.id).await {
            Ok(()) => {}
            // A concurrent request has removed it.
            Err(Error::MemberNotFound) => self.catch_up().await?,
            Err(Error::Unhealthy | Error::MemberNotEnoughStarted) => {
                removal::withdraw(&self.running.store, attempt).await;
                let name = if member.name.is_empty() { wanted } else { &member.name };
                return Err(conflict(format!(
                    "without {name} the cluster would have no quorum; start or remove the servers \
                     that are down"
                )));
            }
            // The outcome is unknown, so the removal stays recorded.
            Err(error) => return Err(unavailable(error)),
        }
        let completed = removal.complete(&self.running).await;
        completed.map_err(|error| {
            unavailable(format!("the member was removed, but not yet its Node: {error:#}"))
        })?;
        Ok(removal.member)
    }

    async fn remove_from_store(&self, id: u64) -> Result<(), Error> {
        // After an election the leader counts no member as healthy for a few seconds.
        let deadline = Instant::now() + HEALTHY_AFTER + Duration::from_secs(1);
        loop {
            match self.running.store.member_change(Change::Remove(id)).await {
                Err(Error::Unhealthy) if Instant::now() < deadline => {
                    sleep_with_jitter(RETRY_INTERVAL).await
                }
                result => return result,
            }
        }
    }

    /// Lets another server handle the request, because a removed member can neither read nor write.
    async fn forward_own_removal(
        &self,
        own: &Member,
        members: &[Member],
    ) -> Result<Member, Status> {
        let others: Vec<Member> = members
            .iter()
            .filter(|other| other.id != own.id && !other.is_learner)
            .cloned()
            .collect();
        if others.is_empty() {
            return Err(conflict(format!("{} is the cluster's only server", own.name)));
        }
        let probe =
            async |other: Member| self.status_of(&other).await.is_some().then_some(other.url);
        let urls: Vec<String> = futures::future::join_all(others.into_iter().map(probe))
            .await
            .into_iter()
            .flatten()
            .collect();
        if urls.is_empty() {
            return Err(conflict(format!(
                "{} cannot remove itself, and reaches no other server's API",
                own.name
            )));
        }
        let client = self.running.server.admin_client(urls).map_err(unavailable)?;
        let _delay_exit = self.running.own_removal.read().await;
        let path = format!("{}/{:x}", protocol::MEMBERS, own.id);
        match client.request(http::Method::DELETE, path, "", Bytes::new()).await {
            Ok(_) => Ok(own.clone()),
            Err(error) => Err(error.status().cloned().unwrap_or_else(|| unavailable(error))),
        }
    }

    /// Completes the removal of a server that is not a member. Returns `None` if the cluster knows
    /// no such server.
    async fn remove_former_member(
        &self,
        wanted: &str,
        members: &[Member],
    ) -> Result<Option<Member>> {
        let is_wanted = |removal: &Removal| removal.member.matches(wanted);
        let due = removal::due(&self.running).await?.into_iter().find(is_wanted);
        let removal = match due {
            Some(removal) => Some(removal),
            None => self.unrecorded_removal(wanted, members).await?,
        };
        let Some(removal) = removal else {
            return Ok(removal::completed(&self.running)
                .await?
                .into_iter()
                .find(is_wanted)
                .map(|removal| removal.member));
        };
        removal.complete(&self.running).await?;
        Ok(Some(removal.member))
    }

    /// The removal of a server that still owns its name, because it lost its membership by a reset,
    /// a restore or an older version's interrupted removal. Its member ID is unknown.
    async fn unrecorded_removal(&self, name: &str, members: &[Member]) -> Result<Option<Removal>> {
        let is_former_server = |record: &NodeRecord| {
            let is_joining = members
                .iter()
                .any(|member| member.name.is_empty() && member.peer.ip() == record.address);
            record.role == Role::Server && record.expires.is_some() && !is_joining
        };
        let Some(record) = self.name_owner(name).await?.filter(is_former_server) else {
            return Ok(None);
        };
        let server = &self.running.server;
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
        removal.begin(&self.running.store).await?;
        Ok(Some(removal))
    }

    async fn name_owner(&self, name: &str) -> Result<Option<NodeRecord>> {
        if machine::check_name(name).is_err() {
            return Ok(None);
        }
        Ok(records::get::<NodeRecord>(&self.running.client, name).await?.map(|(record, _)| record))
    }
}

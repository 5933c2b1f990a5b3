//! Lists the backups of one server or of all, and accepts requests for a manual backup.

use bytes::Bytes;
use kontiki_api::status::Status;

use super::{Routes, is_listening, local_members, unavailable};
use crate::{
    backup::{Listing, Ticket, create},
    protocol::{self, Member},
};

impl Routes {
    /// Requests a manual backup. A request for another server is forwarded, because the client may
    /// be unable to reach that server.
    pub(super) async fn request_backup_on(&self, server: Option<&str>) -> Result<Ticket, Status> {
        let Some(name) = server.filter(|name| *name != self.context.server.name()) else {
            return Ok(self.request_backup());
        };
        let member = local_members(&self.context).into_iter().find(|member| member.name == name);
        let member = member.ok_or_else(|| {
            Status::failure(404, "NotFound", format!("the cluster has no server {name}"))
        })?;
        let client = self.context.server.admin_client(vec![member.url]).map_err(unavailable)?;
        let response = client
            .request(http::Method::POST, protocol::BACKUPS.to_owned(), "", Bytes::new())
            .await;
        super::decode(&response.map_err(unavailable)?)
    }

    fn request_backup(&self) -> Ticket {
        Ticket { server: self.context.server.name(), sequence: self.context.backups.request() }
    }

    /// Returns a listing for each voting member, or only for this server if `is_local` is set.
    pub(super) async fn list_backups(&self, is_local: bool) -> Vec<Listing> {
        let local_listing = async {
            let result = create::list(&self.context).await.into();
            Listing {
                server: self.context.server.name(),
                location: self.context.backups.status().location,
                result,
            }
        };
        let mut others = local_members(&self.context);
        others.retain(|member| {
            !is_local && !member.is_learner && member.id != self.context.store.member_id()
        });
        let others =
            futures::future::join_all(others.iter().map(|member| self.fetch_listing(member)));
        let (local_listing, mut listings) = tokio::join!(local_listing, others);
        listings.push(local_listing);
        listings
    }

    async fn fetch_listing(&self, member: &Member) -> Listing {
        let fetch = async {
            anyhow::ensure!(is_listening(member.peer).await, "the server is unreachable");
            let client = self.context.server.admin_client(vec![member.url.clone()])?;
            let response = client
                .request(
                    http::Method::GET,
                    format!("{}?local=true", protocol::BACKUPS),
                    "",
                    Bytes::new(),
                )
                .await?;
            let [listing]: [Listing; 1] = serde_json::from_slice(&response)?;
            Ok(listing)
        };
        let failed_listing = |error| Listing {
            server: member.name.clone(),
            location: String::new(),
            result: protocol::Outcome::Failed(format!("{error:#}")),
        };
        fetch.await.unwrap_or_else(failed_listing)
    }
}

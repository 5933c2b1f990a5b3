//! Lists the backups of one server or of all, and accepts requests for a manual backup.

use bytes::Bytes;
use kontiki_api::status::Status;

use super::{Routes, is_listening, of_store, unavailable};
use crate::{
    backup::{Listing, Ticket, create},
    protocol::{self, Member},
};

impl Routes {
    /// Requests a manual backup. A request for another server is forwarded, because the client may
    /// be unable to reach that server.
    pub(super) async fn request_backup_on(&self, server: Option<&str>) -> Result<Ticket, Status> {
        let Some(name) = server.filter(|name| *name != self.running.server.name()) else {
            return Ok(self.request_backup());
        };
        let member = of_store(&self.running).into_iter().find(|member| member.name == name);
        let member = member.ok_or_else(|| {
            Status::failure(404, "NotFound", format!("the cluster has no server {name}"))
        })?;
        let client = self.running.server.admin_client(vec![member.url]).map_err(unavailable)?;
        let response = client
            .request(http::Method::POST, protocol::BACKUPS.to_owned(), "", Bytes::new())
            .await;
        super::decode(&response.map_err(unavailable)?)
    }

    fn request_backup(&self) -> Ticket {
        Ticket { server: self.running.server.name(), number: self.running.backups.request() }
    }

    /// Returns a listing for each voting member, or only for this server if `is_local` is set.
    pub(super) async fn list_backups(&self, is_local: bool) -> Vec<Listing> {
        let own = async {
            let result = create::list(&self.running).await.map_err(|error| format!("{error:#}"));
            Listing {
                server: self.running.server.name(),
                location: self.running.backups.status().location,
                result,
            }
        };
        let mut others = of_store(&self.running);
        others.retain(|member| {
            !is_local && !member.is_learner && member.id != self.running.store.member_id()
        });
        let others = futures::future::join_all(others.iter().map(|member| self.backups_of(member)));
        let (own, mut listings) = tokio::join!(own, others);
        listings.push(own);
        listings
    }

    async fn backups_of(&self, member: &Member) -> Listing {
        let fetch = async {
            anyhow::ensure!(is_listening(member.peer).await, "the server is unreachable");
            let client = self.running.server.admin_client(vec![member.url.clone()])?;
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
        let failed = |error| Listing {
            server: member.name.clone(),
            location: String::new(),
            result: Err(format!("{error:#}")),
        };
        fetch.await.unwrap_or_else(failed)
    }
}

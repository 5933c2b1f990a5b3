//! Lists the backups of one server or of all, and accepts requests for a manual backup.

use bytes::Bytes;

use super::{Routes, is_listening, of_store};
use crate::cluster::{
    backup::{Listing, Ticket, create},
    protocol::{self, Member},
};

impl Routes {
    pub(super) fn request_backup(&self) -> Ticket {
        Ticket { server: self.running.server.name(), number: self.running.backups.request() }
    }

    /// One listing for each voting member, or with `is_local` only this server's.
    pub(super) async fn list_backups(&self, is_local: bool) -> Vec<Listing> {
        let own = async {
            let result = create::list(&self.running).await.map_err(|error| format!("{error:#}"));
            Listing { server: self.running.server.name(), location: self.running.backups.status().location, result }
        };
        let mut others = of_store(&self.running);
        others.retain(|member| !is_local && !member.is_learner && member.id != self.running.store.member_id());
        let others = futures::future::join_all(others.iter().map(|member| self.backups_of(member)));
        let (own, mut listings) = tokio::join!(own, others);
        listings.push(own);
        listings
    }

    async fn backups_of(&self, member: &Member) -> Listing {
        let fetch = async {
            anyhow::ensure!(is_listening(member.peer).await, "the server is unreachable");
            let client = self.running.server.admin_client(vec![member.url.clone()])?;
            let response =
                client.request(http::Method::GET, format!("{}?local=true", protocol::BACKUPS), "", Bytes::new()).await?;
            let [listing]: [Listing; 1] = serde_json::from_slice(&response)?;
            Ok(listing)
        };
        let failed = |error| Listing { server: member.name.clone(), location: String::new(), result: Err(format!("{error:#}")) };
        fetch.await.unwrap_or_else(failed)
    }
}

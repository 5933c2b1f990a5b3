//! `member resync`: makes a server whose data has diverged copy the cluster's state again, and
//! waits for it.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use http::Method;
use kontiki_client::Client;
use kontiki_node::sleep_with_jitter;
use tokio::time::Instant;

use super::{Cluster, POLL_INTERVAL, members};
use crate::protocol::{self, Member};

/// Must be longer than the time that a server waits for the other members' statuses.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const COPY_TIMEOUT: Duration = Duration::from_mins(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

impl Cluster {
    /// Resyncs a quarantined member, given by name or hexadecimal ID, and returns once it votes
    /// again. `report` receives lines of progress and the result.
    pub async fn resync_member(
        &self,
        name_or_id: &str,
        report: impl Fn(&str) -> Result<()>,
    ) -> Result<()> {
        ensure!(!name_or_id.trim().is_empty(), "the member's name is empty");
        let (client, member_list) = self.connect_to_any_server().await?;
        let old_member = member_list
            .iter()
            .find(|member| member.name == name_or_id || format!("{:x}", member.id) == name_or_id);
        let old_member = old_member.with_context(|| {
            format!("the cluster has no member {name_or_id}; `kontiki member list` shows them")
        })?;
        client
            .request(
                Method::POST,
                format!("{}?member={:x}", protocol::RESYNC, old_member.id),
                "",
                Bytes::new(),
            )
            .await?;

        let start = Instant::now();
        let mut last_progress_at = start;
        loop {
            // The list may be unavailable during an election.
            let member_list = list(&client).await.unwrap_or_default();
            let new_member = member_list
                .iter()
                .find(|member| member.peer == old_member.peer && member.id != old_member.id);
            if new_member.is_some_and(|new_member| {
                matches!(members::state(new_member), "leader" | "follower")
            }) {
                report(&format!("{name_or_id} has copied the cluster's state and serves again"))?;
                return report(
                    "its previous data is kept in its store's directory, below diverged-TIME",
                );
            }
            ensure!(
                start.elapsed() < COPY_TIMEOUT,
                "{name_or_id} has not rejoined after {COPY_TIMEOUT:?}, and keeps trying; see its \
                 log and `kontiki status`"
            );
            if last_progress_at.elapsed() > PROGRESS_INTERVAL {
                report(&format!(
                    "{name_or_id} is {}",
                    if new_member.is_some() { "copying the state" } else { "rejoining" }
                ))?;
                last_progress_at = Instant::now();
            }
            sleep_with_jitter(POLL_INTERVAL).await;
        }
    }

    /// The first server that responds, and its member list. The kubeconfig's own address may be the
    /// quarantined server's.
    async fn connect_to_any_server(&self) -> Result<(Client, Vec<Member>)> {
        let mut first_error = None;
        for url in std::iter::once(&self.url).chain(&self.known_servers) {
            let client = self.client_for(vec![url.clone()])?;
            match list(&client).await {
                Ok(member_list) => return Ok((client, member_list)),
                Err(error) => {
                    first_error.get_or_insert(error.context(format!("list the members at {url}")))
                }
            };
        }
        Err(first_error.unwrap_or_else(|| anyhow!("no server responds")))
    }
}

async fn list(client: &Client) -> Result<Vec<Member>> {
    let request = client.request(Method::GET, protocol::MEMBERS.to_owned(), "", Bytes::new());
    Ok(serde_json::from_slice(
        &tokio::time::timeout(REQUEST_TIMEOUT, request).await.context("timed out")??,
    )?)
}

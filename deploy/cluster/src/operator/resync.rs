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
const COPY_DEADLINE: Duration = Duration::from_mins(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

impl Cluster {
    /// Resyncs a quarantined member, given by name or hexadecimal ID, and returns once it votes
    /// again. `report` receives lines of progress and the result.
    pub async fn resync_member(
        &self,
        wanted: &str,
        report: impl Fn(&str) -> Result<()>,
    ) -> Result<()> {
        ensure!(!wanted.trim().is_empty(), "the member's name is empty");
        let (client, listed) = self.any_server().await?;
        let old = listed
            .iter()
            .find(|member| member.name == wanted || format!("{:x}", member.id) == wanted);
        let old = old.with_context(|| {
            format!("the cluster has no member {wanted}; `kontiki member list` shows them")
        })?;
        client
            .request(
                Method::POST,
                format!("{}?member={:x}", protocol::RESYNC, old.id),
                "",
                Bytes::new(),
            )
            .await?;

        let start = Instant::now();
        let mut reported = start;
        loop {
            // The list may be unavailable during an election.
            let listed = list(&client).await.unwrap_or_default();
            let new = listed.iter().find(|member| member.peer == old.peer && member.id != old.id);
            if new.is_some_and(|new| matches!(members::state(new), "leader" | "follower")) {
                report(&format!("{wanted} has copied the cluster's state and serves again"))?;
                return report(
                    "its previous data is kept in its store's directory, below diverged-TIME",
                );
            }
            ensure!(
                start.elapsed() < COPY_DEADLINE,
                "{wanted} has not rejoined after {COPY_DEADLINE:?}, and keeps trying; see its log \
                 and `kontiki status`"
            );
            if reported.elapsed() > PROGRESS_INTERVAL {
                report(&format!(
                    "{wanted} is {}",
                    if new.is_some() { "copying the state" } else { "rejoining" }
                ))?;
                reported = Instant::now();
            }
            sleep_with_jitter(POLL_INTERVAL).await;
        }
    }

    /// The first server that responds, and its member list. The kubeconfig's own address may be the
    /// quarantined server's.
    async fn any_server(&self) -> Result<(Client, Vec<Member>)> {
        let mut first_error = None;
        for url in std::iter::once(&self.url).chain(&self.known_servers) {
            let client = self.client_of(vec![url.clone()])?;
            match list(&client).await {
                Ok(listed) => return Ok((client, listed)),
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

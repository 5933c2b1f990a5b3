//! Takes and lists the backups of a running cluster.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use http::Method;
use tokio::time::Instant;

use super::{Cluster, POLL_INTERVAL};
use crate::{
    backup::{Listing, Status, StoredBackup, Ticket},
    machine, protocol,
};

/// How long the server's backup status may be unavailable before the command gives up.
const STATUS_UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The requested backup may have to wait for a running scheduled backup, and each backup may take
/// up to an hour.
const BACKUP_TIMEOUT: Duration = Duration::from_hours(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

impl Cluster {
    /// The backups in each server's location. Needs no quorum.
    pub async fn backups(&self) -> Result<Vec<Listing>> {
        self.info().await?;
        Ok(serde_json::from_slice(
            &self
                .client
                .request(Method::GET, protocol::BACKUPS.to_owned(), "", Bytes::new())
                .await?,
        )?)
    }

    /// Takes a backup on the named server, or else on the kubeconfig's server, and returns it with
    /// that server's status. While waiting, periodically calls `on_progress` with the server's name
    /// and the elapsed time.
    pub async fn create_backup(
        &self,
        server_name: Option<&str>,
        on_progress: impl Fn(&str, Duration),
    ) -> Result<(StoredBackup, Status)> {
        self.info().await?;
        server_name.map(machine::check_name).transpose()?;
        let query = server_name.map(|name| format!("?server={name}")).unwrap_or_default();
        let response = self
            .client
            .request(Method::POST, format!("{}{query}", protocol::BACKUPS), "", Bytes::new())
            .await?;
        let Ticket { server, sequence } = serde_json::from_slice(&response)?;
        ensure!(
            server_name.is_none_or(|name| name == server),
            "{server} is too old for --on, and takes the backup itself"
        );
        let start = Instant::now();
        let mut last_response_at = start;
        let mut last_progress_at = start;
        while start.elapsed() < BACKUP_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.backup_status(&server).await {
                Ok(status) => {
                    if let Some(finished) =
                        status.finished.clone().filter(|finished| finished.sequence >= sequence)
                    {
                        return Ok((
                            finished.result.into_result().map_err(|error| {
                                anyhow!("the backup on {server} failed: {error}")
                            })?,
                            status,
                        ));
                    }
                    ensure!(
                        status.pending.is_some(),
                        "{server} restarted during the backup; run the command again"
                    );
                    last_response_at = Instant::now();
                }
                Err(error) if last_response_at.elapsed() > STATUS_UNAVAILABLE_TIMEOUT => {
                    return Err(error.context("the backup's outcome is unknown"));
                }
                Err(_) => {}
            }
            if last_progress_at.elapsed() > PROGRESS_INTERVAL {
                on_progress(&server, start.elapsed());
                last_progress_at = Instant::now();
            }
        }
        bail!("the backup on {server} has not finished; read that server's log")
    }

    /// Reads a server's backup status from the member list. Any server can serve that list, so the
    /// kubeconfig may point to a load balancer.
    async fn backup_status(&self, server: &str) -> Result<Status> {
        let member = self.members().await?.into_iter().find(|member| member.name == server);
        member
            .and_then(|member| member.status?.backups)
            .with_context(|| format!("{server} does not respond"))
    }
}

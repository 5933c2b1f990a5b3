//! Starts a rotation of the encryption key and polls its progress. The servers do the work, so the
//! caller may stop at any time.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use http::Method;
use kontiki_node::sleep_with_jitter;
use tokio::time::Instant;

use super::{Cluster, POLL_INTERVAL};
use crate::protocol::{self, KeyRotation, RotationStep};

/// Timeout of one poll. A server that has lost power does not close its connections.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const RESUME_HINT: &str =
    "The servers continue the rotation when they can; run this command again to follow it";

impl Cluster {
    /// Starts a rotation unless one is in progress, waits for it to finish, and returns the new
    /// key's name. On each poll, calls `on_poll` with the rotation's state and the time since that
    /// state last changed. Fails if the state does not change for `timeout`.
    pub async fn rotate_key(
        &self,
        timeout: Duration,
        mut on_poll: impl FnMut(&KeyRotation, Duration) -> Result<()>,
    ) -> Result<String> {
        let mut rotation = self.start_key_rotation().await?;
        let mut changed_at = Instant::now();
        loop {
            on_poll(&rotation, changed_at.elapsed())?;
            if rotation.step == RotationStep::Done {
                return Ok(rotation.key);
            }
            if let Some(blocking_error) = &rotation.blocking_error {
                bail!("the old key stays, because the server {blocking_error}. {RESUME_HINT}");
            }
            sleep_with_jitter(POLL_INTERVAL / 2).await;
            match tokio::time::timeout(POLL_TIMEOUT, self.key_rotation())
                .await
                .context("timed out")
                .flatten()
            {
                Ok(latest) if latest != rotation => {
                    rotation = latest;
                    changed_at = Instant::now();
                }
                _ if changed_at.elapsed() < timeout => {}
                Ok(_) if rotation.waiting_for.is_empty() => {
                    bail!("no progress in {timeout:?}; see `kontiki status`. {RESUME_HINT}")
                }
                Ok(_) => bail!(
                    "the rotation waits for {}: start or remove a server that is down; see \
                     `kontiki status`. {RESUME_HINT}",
                    rotation.waiting_for.join(", ")
                ),
                Err(error) => {
                    bail!("cannot follow the rotation at {}: {error:#}. {RESUME_HINT}", self.url)
                }
            }
        }
    }

    async fn start_key_rotation(&self) -> Result<KeyRotation> {
        // Probe `INFO` first. It needs no authorization, so a 403 or 404 means that the cluster
        // lacks these routes, not that the user lacks permission.
        if let Err(error) =
            self.client.request(Method::GET, protocol::INFO.to_owned(), "", Bytes::new()).await
        {
            if error.status().is_some_and(|status| matches!(status.code, 403 | 404)) {
                bail!(
                    "the cluster at {} was not created with `kontiki server --cluster-init`, so \
                     Kontiki does not manage its keys; rotate the key by editing the file that \
                     --encryption-provider-config names on every server",
                    self.url
                );
            }
            return Err(anyhow!(error).context(format!("contact {}", self.url)));
        }
        let response = self
            .client
            .request(Method::POST, protocol::KEY_ROTATION.to_owned(), "", Bytes::new())
            .await?;
        Ok(serde_json::from_slice(&response)?)
    }

    async fn key_rotation(&self) -> Result<KeyRotation> {
        let response = self
            .client
            .request(Method::GET, protocol::KEY_ROTATION.to_owned(), "", Bytes::new())
            .await?;
        Ok(serde_json::from_slice(&response)?)
    }
}

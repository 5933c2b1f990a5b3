//! An agent's part in a rotation. It fetches each stage over its mutually authenticated connection,
//! and acknowledges it there.

use std::{path::Path, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use kontiki_backoff::Exponential;
use kontiki_client::Client;
use kontiki_node::sleep_with_jitter;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Stage, files, record::PemFiles};
use crate::protocol;

const BACKOFF: Exponential = Exponential::new(Duration::from_millis(500), Duration::from_secs(10));

/// The [`protocol::ClusterInfo::epoch`] and [`protocol::ClusterInfo::ca_step`] that the agent saw
/// last. A change only prompts a request, because they may come from a server that lags.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Hint {
    pub epoch: u64,
    pub ca_step: Option<String>,
}

/// A stage that an agent has yet to complete.
#[derive(Serialize, Deserialize)]
pub struct Assignment {
    /// The value with which the agent acknowledges the stage.
    pub step: String,
    pub stage: Stage,
    /// The new cluster CA's certificate, PEM.
    pub ca: String,
}

/// Syncs at the start, which reports that this agent supports rotations, and whenever `hint`
/// changes. `renew` replaces the node's certificate. Returns when the sender of `hint` is dropped.
pub async fn run<F>(
    client: Client,
    directory: &Path,
    mut hint: watch::Receiver<Hint>,
    renew: impl Fn() -> F,
) where
    F: Future<Output = Result<()>>,
{
    let mut completed_step = String::new();
    let mut backoff = BACKOFF.start();
    loop {
        let is_rotating = hint.borrow_and_update().ca_step.is_some();
        match sync(&client, directory, &completed_step, &renew).await {
            Ok(Some(step)) => completed_step = step,
            Ok(None) => {
                backoff.reset();
                if hint.changed().await.is_err() {
                    return;
                }
            }
            Err(error) => {
                // Servers of an older version lack the route.
                if is_rotating {
                    tracing::warn!("cannot take part in the rotation of the CAs: {error:#}");
                }
                sleep_with_jitter(backoff.next_delay()).await;
            }
        }
    }
}

/// Acknowledges the step `completed_step`. Completes and returns the next one, if there is one.
async fn sync<F>(
    client: &Client,
    directory: &Path,
    completed_step: &str,
    renew: &impl Fn() -> F,
) -> Result<Option<String>>
where
    F: Future<Output = Result<()>>,
{
    let path = format!("{}?done={completed_step}", protocol::CA_ROTATION_AGENT);
    let response = client.request(http::Method::POST, path, "", Bytes::new()).await?;
    let Some(Assignment { step, stage, ca }) =
        serde_json::from_slice::<Option<Assignment>>(&response)?
    else {
        return Ok(None);
    };
    files::install(
        directory,
        &files::plan_bundles(directory, stage, &PemFiles::from([("ca.crt".to_owned(), ca)]))?,
    )?;
    if stage == Stage::Renewing {
        renew().await?;
    }
    tokio::time::sleep(files::RELOAD_DELAY).await;
    tracing::info!(?stage, "completed a stage of the rotation of the CAs");
    Ok(Some(step))
}

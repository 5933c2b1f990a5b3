//! An agent's part in a rotation. It fetches each stage over its mutually authenticated connection,
//! and acknowledges it there.

use std::{path::Path, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use kontiki_client::Client;
use kontiki_node::sleep_with_jitter;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Stage, files, record::Files};
use crate::protocol;

const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The [`protocol::Info::epoch`] and [`protocol::Info::ca_step`] that the agent saw last. A change
/// only prompts a request, because they may come from a server that lags.
pub type Hint = (u64, Option<String>);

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
    let mut done = String::new();
    let mut backoff = BACKOFF_MIN;
    loop {
        let is_rotating = hint.borrow_and_update().1.is_some();
        match sync(&client, directory, &done, &renew).await {
            Ok(Some(step)) => done = step,
            Ok(None) => {
                backoff = BACKOFF_MIN;
                if hint.changed().await.is_err() {
                    return;
                }
            }
            Err(error) => {
                // Servers of an older version lack the route.
                if is_rotating {
                    tracing::warn!("cannot take part in the rotation of the CAs: {error:#}");
                }
                sleep_with_jitter(backoff).await;
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
        }
    }
}

/// Acknowledges the step `done`. Completes and returns the next one, if there is one.
async fn sync<F>(
    client: &Client,
    directory: &Path,
    done: &str,
    renew: &impl Fn() -> F,
) -> Result<Option<String>>
where
    F: Future<Output = Result<()>>,
{
    let path = format!("{}?done={done}", protocol::CA_ROTATION_AGENT);
    let response = client.request(http::Method::POST, path, "", Bytes::new()).await?;
    let Some(Assignment { step, stage, ca }) =
        serde_json::from_slice::<Option<Assignment>>(&response)?
    else {
        return Ok(None);
    };
    files::install(
        directory,
        &files::plan_bundles(directory, stage, &Files::from([("ca.crt".to_owned(), ca)]))?,
    )?;
    if stage == Stage::Renewing {
        renew().await?;
    }
    tokio::time::sleep(files::RELOAD_DELAY).await;
    tracing::info!(?stage, "completed a stage of the rotation of the CAs");
    Ok(Some(step))
}

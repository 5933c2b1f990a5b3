//! Waits until a service that was just started serves the API, or runs a Node that is Ready.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use kontiki_api::resources::NODES;
use kontiki_client::{Client, https::HttpsConfig};
use kontiki_kubelet::network::cni;
use kontiki_node::{client, files};
use serde_json::Value;
use tokio::time::Instant;

use super::{
    Progress,
    config::Layout,
    service,
    unit::{self, Phase},
};
use crate::{
    agent::KUBELET_CERTIFICATE,
    certificates,
    protocol::{self, Role},
    state::State,
};

const READY_TIMEOUT: Duration = Duration::from_secs(300);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

pub(super) enum Outcome {
    /// Contains the node name.
    Ready(String),
    /// Contains the cause of the exit.
    Exited(String),
}

/// Waits until the service is ready or exits, and fails if neither happens by the deadline.
/// `join_url` may be an agent's only route to the API.
pub(super) async fn wait(
    layout: &Layout,
    join_url: Option<&str>,
    started: Timestamp,
    progress: Progress,
) -> Result<Outcome> {
    let role = layout.role;
    let start = Instant::now();
    let mut last_progress_at = Instant::now();
    loop {
        let reason = match service::status(role).await?.phase {
            Phase::Exited => {
                return Ok(Outcome::Exited(unit::failure_cause(
                    &service::log(role, started).await,
                )));
            }
            Phase::Starting => "it is starting".to_owned(),
            Phase::Running => {
                match tokio::time::timeout(PROBE_TIMEOUT, probe(layout, join_url, progress)).await {
                    Ok(Ok(name)) => return Ok(Outcome::Ready(name)),
                    Ok(Err(error)) => {
                        format!("{error:#}").lines().next().unwrap_or_default().to_owned()
                    }
                    Err(_) => "the API does not respond".to_owned(),
                }
            }
        };
        if start.elapsed() > READY_TIMEOUT {
            let unit = unit::name(role);
            let cause = unit::failure_cause(&service::log(role, started).await);
            bail!(
                "{unit} is installed and keeps running, but is not ready after {READY_TIMEOUT:?}: \
                 {reason}; {cause}"
            );
        }
        if last_progress_at.elapsed() > PROGRESS_INTERVAL {
            progress(&format!("Waiting: {reason}. To see the log: journalctl -fu kontiki-{role}"));
            last_progress_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL.mul_f64(rand::random_range(0.75..1.25))).await;
    }
}

/// Checks readiness through the API and returns the node name. Authenticates with the node
/// certificate, which both roles have.
async fn probe(layout: &Layout, join_url: Option<&str>, progress: Progress) -> Result<String> {
    let directory = layout.state_dir();
    let pki = layout.state_dir().join("pki");
    let state = State::read(&directory)?
        .with_context(|| format!("{} has no node.json", directory.display()))?;
    let servers = match layout.role {
        Role::Server => vec![protocol::url(state.address(), state.settings.api_port)],
        Role::Agent => {
            join_url.map(str::to_owned).into_iter().chain(state.other_servers()).collect()
        }
    };
    let identity = files::reloading_certificate(&certificates::paths(&pki, KUBELET_CERTIFICATE))?;
    let config = HttpsConfig {
        servers,
        authority_pem: files::read_text(&pki.join("ca.crt"))?,
        identity: Some(identity),
        token_file: None,
    };
    let client = Client::https(config, &client::user_agent("kontiki"))?;
    if layout.role == Role::Server {
        let readiness =
            client.request(http::Method::GET, "/readyz".to_owned(), "", Bytes::new()).await;
        readiness.map_err(|error| {
            anyhow!("the API is not ready: {}", failed_checks(&error.to_string()))
        })?;
    }
    if layout.is_node {
        let node: Value =
            client.get(NODES, "", &state.name).await.context("the node has not registered")?;
        check_ready(&node, progress)?;
    }
    Ok(state.name)
}

/// The failed checks in a response of `/readyz`. Any other error text is returned as it is.
fn failed_checks(text: &str) -> String {
    let failed: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("[-]")?.split(' ').next()).collect();
    if failed.is_empty() {
        text.to_owned()
    } else {
        format!("/readyz fails for {}", failed.join(", "))
    }
}

/// Accepts a node that only lacks its CNI network, which is usually installed through the API
/// afterwards.
fn check_ready(node: &Value, progress: Progress) -> Result<()> {
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions
        .find(|condition| condition["type"] == "Ready")
        .context("the node has not reported its status")?;
    let message = ready["message"].as_str().unwrap_or_default();
    if message.contains(cni::NOT_INITIALIZED) {
        progress(&format!("The node is NotReady until it has a CNI network: {message}"));
        return Ok(());
    }
    ensure!(ready["status"] == "True", "the node is not Ready: {message}");
    Ok(())
}

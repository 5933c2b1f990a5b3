//! The state of the Raft group, and the problems that `kontiki status` reports, as JSON for the page.

use std::time::Duration;

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_api::resources::NODES;
use kontiki_client::ListParams;
use kontiki_node::cluster::{
    operator::health::{self, Machines, Observed},
    protocol::Member,
};
use serde_json::{Value, json};
use tokio::{task::spawn_blocking, time::timeout};

use crate::cluster::Cluster;

/// Reading objects waits for a quorum.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Each member's state and lag. The term is the leader's.
pub async fn members(cluster: &Cluster) -> Result<Value> {
    let members = cluster.members().await?;
    let term = health::leader(&members).and_then(|leader| leader.status.as_ref()?.term);
    let row = |member: &Member| {
        json!({
            "name": if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() },
            "address": member.peer.ip(),
            "state": health::state(member),
            "revision": member.status.as_ref().map(|status| status.revision),
            "lag": health::lag(member, &members),
        })
    };
    Ok(json!({ "term": term, "members": members.iter().map(row).collect::<Vec<_>>() }))
}

/// The problems, each with its remedy, and for a local cluster the state of each node's processes.
pub async fn status(cluster: &Cluster) -> Result<Value> {
    if let Some(local) = cluster.local.clone() {
        return spawn_blocking(move || local.status()).await?;
    }
    let members = cluster.members().await?;
    let machines = timeout(READ_TIMEOUT, machines(cluster)).await.context("timed out").flatten();
    let of_groups = match &cluster.operator {
        Some(operator) if machines.is_ok() => operator.node_groups().await.1,
        _ => Vec::new(),
    };
    let problems = [health::problems(&Observed { members, machines }, Timestamp::now()), of_groups].concat();
    Ok(json!({ "problems": problems, "processes": {} }))
}

async fn machines(cluster: &Cluster) -> Result<Machines> {
    let summary = |node: &Value| {
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        let is_ready = conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        (node["metadata"]["name"].as_str().unwrap_or_default().to_owned(), is_ready)
    };
    let nodes = cluster.client.list::<Value>(NODES, "", &ListParams::default()).await?.items.iter().map(summary).collect();
    let certificates = match &cluster.operator {
        // The operator's connection does not fail over, and the loss of its server is reported already.
        Some(operator) => operator.certificates().await.unwrap_or_default(),
        None => Vec::new(),
    };
    Ok(Machines { nodes, certificates })
}

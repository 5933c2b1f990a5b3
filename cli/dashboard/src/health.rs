//! The state of the Raft group, and the problems that `kontiki status` reports, as JSON for the
//! page.

use anyhow::Result;
use kontiki_api::object::text;
use kontiki_cluster::{
    operator::members,
    status::{self, Problem},
};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::cluster::Cluster;

/// Each member's state and lag. The term is the leader's.
pub async fn members(cluster: &Cluster) -> Result<Value> {
    let members = cluster.members().await?;
    let term = members::leader(&members).and_then(|leader| leader.status.as_ref()?.term);
    let mut rows = members::summarize(&members);
    rows.iter_mut().filter(|row| row.name.is_empty()).for_each(|row| row.name.clone_from(&row.id));
    Ok(json!({ "term": term, "members": rows }))
}

/// The problems, each with its remedy, and for a local cluster the state of each node's processes
/// and the ingress ports.
pub async fn status(cluster: &Cluster) -> Result<Value> {
    let report = match cluster.local.clone() {
        Some(local) => spawn_blocking(move || local.report()).await??,
        None => {
            // The client fails over to the other servers by itself.
            let connect = |_: &str| Ok(cluster.client.clone());
            let target = status::Target {
                url: cluster.context.clone(),
                servers: Vec::new(),
                connect: &connect,
            };
            serde_json::to_value(Box::pin(status::report(&target)).await?)?
        }
    };
    let to_json = |problem: &Value| {
        let text = Problem::describe(text(problem, "/message"), text(problem, "/remedy"));
        json!({ "kind": problem["kind"], "text": text, "objects": problem["objects"] })
    };
    let problems: Vec<_> =
        report["problems"].as_array().into_iter().flatten().map(to_json).collect();
    Ok(json!({
        "problems": problems,
        "processes": report["processes"],
        "ingressPorts": report["ingressPorts"],
    }))
}

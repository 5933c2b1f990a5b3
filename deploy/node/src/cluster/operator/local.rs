//! The `Operator` implementation that `kontiki up` and `kontiki node add|remove` use to change a local cluster's membership.

use std::{net::IpAddr, path::Path};

use anyhow::Result;
use async_trait::async_trait;
use jiff::Timestamp;
use kontiki_api::{
    node_volume::NodeVolume,
    resources::{NODES, PODS},
};
use kontiki_client::{Client, DeleteOptions, Error, ListParams};
use kontiki_deploy::{
    local::join::{Operator, TOKEN_TTL},
    spec,
};
use serde_json::Value;

use super::{Cluster, NodeRecord, TokenRecord};
use crate::cluster::{
    protocol::Role,
    records,
    state::{self, State},
    token::{self, Token},
};

/// Uses the same operations as `kontiki token` and `kontiki member`.
pub struct LocalOperator;

#[async_trait(?Send)]
impl Operator for LocalOperator {
    async fn create_token(&self, kubeconfig: &Path, role: spec::Role) -> Result<String> {
        let role = if role == spec::Role::Server { Role::Server } else { Role::Agent };
        Ok(Cluster::open(Some(kubeconfig))?.create_token(role, Some(TOKEN_TTL)).await?.to_string())
    }

    async fn delete_token(&self, kubeconfig: &Path, token: &str) -> Result<()> {
        let Ok(token) = token.parse::<Token>() else { return Ok(()) };
        records::delete::<TokenRecord>(&Cluster::open(Some(kubeconfig))?.client, &token.id()).await.map(drop)
    }

    async fn assign_name(&self, kubeconfig: &Path, agent: &spec::Node, state_directory: &Path) -> Result<()> {
        let (client, secret_hash) = (Cluster::open(Some(kubeconfig))?.client, token::hash(&state::node_secret(state_directory)?));
        let stored = records::get::<NodeRecord>(&client, &agent.name).await?;
        if stored.as_ref().is_some_and(|(record, _)| record.secret_hash == secret_hash) {
            return Ok(());
        }
        let record = NodeRecord {
            name: agent.name.clone(),
            role: Role::Agent,
            address: agent.address.into(),
            joined: Timestamp::now(),
            expires: None,
            rotation: String::new(),
            secret_hash,
        };
        records::put(&client, &record, stored.as_ref().map(|(_, version)| version.as_str())).await
    }

    async fn volumes_on(&self, kubeconfig: &Path, name: &str) -> Result<Vec<NodeVolume>> {
        Cluster::open(Some(kubeconfig))?.volumes_on(name).await
    }

    async fn remove_member(&self, kubeconfig: &Path, node: &spec::Node) -> Result<()> {
        let cluster = Cluster::open(Some(kubeconfig))?;
        // Match members by address, because a learner that never started has no name.
        for member in cluster.members().await?.iter().filter(|member| member.peer.ip() == node.address) {
            let wanted = if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() };
            cluster.remove_member(&wanted).await?;
        }
        Ok(())
    }

    async fn release_name(&self, kubeconfig: &Path, name: &str) -> Result<()> {
        release_name(&Cluster::open(Some(kubeconfig))?.client, name).await
    }

    fn known_servers(&self, state_directory: &Path) -> Result<Vec<IpAddr>> {
        Ok(State::read(state_directory)?.map(|state| state.servers).unwrap_or_default())
    }
}

/// Deletes the Node and the pods of a machine that is gone, and frees its name.
pub(in crate::cluster) async fn release_name(client: &Client, name: &str) -> Result<()> {
    let gone = |result: Result<(), Error>| result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) });
    gone(client.delete(NODES, "", name, &DeleteOptions::default()).await)?;
    // Delete the node's pods immediately. The pod garbage collector takes about a minute, during which a new node with the same
    // name would run them.
    let on_node = ListParams { field_selector: format!("spec.nodeName={name}"), ..ListParams::default() };
    let at_once = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    for pod in client.list::<Value>(PODS, "", &on_node).await?.items {
        let [namespace, name] = ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());
        gone(client.delete(PODS, namespace, name, &at_once).await)?;
    }
    records::delete::<NodeRecord>(client, name).await.map(drop)
}

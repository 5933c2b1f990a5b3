//! Assigns and releases node names, for callers that create and destroy machines.

use std::{net::IpAddr, path::Path};

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::resources::{NODES, PODS};
use kontiki_client::{Client, DeleteOptions, Error, ListParams};
use serde_json::Value;

use super::{Cluster, NodeRecord, TokenRecord};
use crate::{
    expulsion,
    protocol::Role,
    records,
    state::{self, State},
    token::{self, Token},
};

impl Cluster {
    /// Deletes a join token, if it exists.
    pub async fn discard_token(&self, token: &str) -> Result<()> {
        let Ok(token) = token.parse::<Token>() else { return Ok(()) };
        records::delete::<TokenRecord>(&self.client, &token.id()).await.map(drop)
    }

    /// Records the agent with this state directory as the owner of a node name, which readmits it
    /// if it was expelled.
    pub async fn assign_name(
        &self,
        name: &str,
        address: IpAddr,
        state_directory: &Path,
    ) -> Result<()> {
        let secret_hash = token::hash(&state::node_secret(state_directory)?);
        let stored = records::get::<NodeRecord>(&self.client, name).await?;
        if stored.as_ref().is_some_and(|(record, _)| record.secret_hash == secret_hash) {
            return Ok(());
        }
        if let Some(node) = expulsion::find_node(&self.client, name).await? {
            expulsion::check_not_terminating(&node)?;
        }
        let record = NodeRecord {
            name: name.to_owned(),
            role: Role::Agent,
            address,
            joined: Timestamp::now(),
            expires: None,
            rotation: String::new(),
            secret_hash,
        };
        records::put(&self.client, &record, stored.as_ref().map(|(_, version)| version.as_str()))
            .await
    }

    /// Removes the member at `address`, if any. A learner that never started has no name to remove
    /// it by.
    pub async fn remove_member_at(&self, address: IpAddr) -> Result<()> {
        for member in self.members().await?.iter().filter(|member| member.peer.ip() == address) {
            self.remove_member(&format!("{:x}", member.id)).await?;
        }
        Ok(())
    }

    /// Deletes the Node and the pods of a machine that is gone, and frees its name.
    pub async fn release_name(&self, name: &str) -> Result<()> {
        release_name(&self.client, name).await
    }
}

/// The server addresses stored in a machine's state directory.
pub fn known_servers(state_directory: &Path) -> Result<Vec<IpAddr>> {
    Ok(State::read(state_directory)?.map(|state| state.servers).unwrap_or_default())
}

pub(crate) async fn release_name(client: &Client, name: &str) -> Result<()> {
    let ignore_not_found = |result: Result<(), Error>| {
        result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
    };
    ignore_not_found(client.delete(NODES, "", name, &DeleteOptions::default()).await)?;
    // Delete the node's pods immediately. The pod garbage collector takes about a minute, during
    // which a new node with the same name would run them.
    let on_node =
        ListParams { field_selector: format!("spec.nodeName={name}"), ..ListParams::default() };
    let immediate = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    for pod in client.list::<Value>(PODS, "", &on_node).await?.items {
        let [namespace, name] =
            ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());
        ignore_not_found(client.delete(PODS, namespace, name, &immediate).await)?;
    }
    expulsion::release(client, name).await
}

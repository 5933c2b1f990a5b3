//! Finds the volumes that would be lost with a machine. It reads from the API server, because a
//! cache may lack a new volume.

use anyhow::{Context, Result, bail};
use kontiki_api::{
    node_volume::NodeVolume,
    object::meta,
    resources::{NODES, PERSISTENT_VOLUMES},
};
use kontiki_client::{Client, ListParams};
use serde_json::Value;

async fn list(client: &Client) -> Result<Vec<Value>> {
    Ok(client
        .list(PERSISTENT_VOLUMES, "", &ListParams::default())
        .await
        .context("list the volumes")?
        .items)
}

/// The volumes that a machine stores, whether or not its Node exists.
pub async fn on_node(client: &Client, name: &str) -> Result<Vec<NodeVolume>> {
    let node = match client.get::<Value>(NODES, "", name).await {
        Err(error) if error.is_not_found() => None,
        node => Some(node?),
    };
    Ok(NodeVolume::on_node(&list(client).await?, name, node.as_ref()))
}

/// Fails unless it is certain that the machine stores no volume. `node` is `None` if its name is
/// unknown.
pub(crate) async fn check_removal(client: &Client, node: Option<&str>) -> Result<()> {
    if let Some(name) = node {
        return on_node(client, name)
            .await?
            .first()
            .map_or(Ok(()), |volume| bail!("it holds {volume}"));
    }
    // A machine whose Node was deleted cannot be distinguished from one that never registered.
    let nodes = client.list::<Value>(NODES, "", &ListParams::default()).await?.items;
    for volume in list(client).await?.iter().filter_map(NodeVolume::from_persistent_volume) {
        if !nodes
            .iter()
            .any(|node| volume.placement.includes(meta::name(node), &node["metadata"]["labels"]))
        {
            bail!("it may hold {volume}, whose Node is gone");
        }
    }
    Ok(())
}

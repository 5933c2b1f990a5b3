//! Publishes the node's CSI drivers in the API: the CSINode object, and an annotation and labels on
//! the Node.
//!
//! <https://kubernetes.io/docs/reference/kubernetes-api/config-and-storage-resources/csi-node-v1/>

use std::collections::{BTreeMap, HashMap};

use anyhow::{Result, bail};
use kontiki_api::{
    object::{Identity, Metadata},
    resources::{CSI_NODES, NODES},
};
use kontiki_client::{Client, Error, Patch};
use kontiki_proto::csi::NodeGetInfoResponse;
use serde::Deserialize;
use serde_json::{Value, json};

/// Maximum number of attempts to update the Node on conflicts.
const UPDATE_ATTEMPTS_MAX: u32 = 10;
/// Annotation with a JSON map from driver name to node ID.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CsiNode {
    metadata: CsiNodeMetadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CsiNodeMetadata {
    owner_references: Option<Vec<Identity>>,
}

/// Ensures that the node's CSINode exists. Every node has one, even without drivers.
pub async fn ensure(client: &Client, node: &str) -> Result<(), Error> {
    let node_object: Node = client.get(NODES, "", node).await?;
    let owner = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "name": node,
        "uid": node_object.metadata.uid,
    });
    let object = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
        "metadata": { "name": node, "ownerReferences": [owner] }, "spec": { "drivers": [] },
    });
    match client.create::<Value>(CSI_NODES, "", &object).await {
        Err(error) if !error.is_already_exists() => return Err(error),
        Err(_) => {}
        Ok(_) => return Ok(()),
    }
    let existing: CsiNode = client.get(CSI_NODES, "", node).await?;
    if existing
        .metadata
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.uid == node_object.metadata.uid)
    {
        return Ok(());
    }
    // The CSINode is owned by a deleted Node of the same name and would be garbage collected.
    client.delete(CSI_NODES, "", node, &kontiki_client::DeleteOptions::default()).await?;
    client.create::<Value>(CSI_NODES, "", &object).await.map(drop)
}

/// Builds a driver's entry in the CSINode.
fn csi_node_driver(driver: &str, info: &NodeGetInfoResponse) -> Value {
    let mut keys: Vec<&String> = topology_segments(info).keys().collect();
    keys.sort();
    let limit = Some(info.max_volumes_per_node).filter(|limit| *limit > 0);
    json!({
        "name": driver,
        "nodeID": info.node_id,
        "topologyKeys": Some(keys).filter(|keys| !keys.is_empty()),
        "allocatable": limit.map(|limit| json!({ "count": limit })),
    })
}

fn topology_segments(info: &NodeGetInfoResponse) -> &HashMap<String, String> {
    static NO_SEGMENTS: std::sync::LazyLock<HashMap<String, String>> =
        std::sync::LazyLock::new(HashMap::new);
    info.accessible_topology.as_ref().map_or(&NO_SEGMENTS, |topology| &topology.segments)
}

/// The value of the node ID annotation with one driver set or removed.
fn node_ids(node: &Node, driver: &str, id: Option<&str>) -> Value {
    let text = node.metadata.annotations.get(NODE_IDS).map_or("{}", String::as_str);
    let mut ids: BTreeMap<String, String> = serde_json::from_str(text).unwrap_or_default();
    match id {
        Some(id) => ids.insert(driver.to_owned(), id.to_owned()),
        None => ids.remove(driver),
    };
    if ids.is_empty() { Value::Null } else { json!(json!(ids).to_string()) }
}

/// Adds a driver to the Node and the CSINode.
pub async fn install(
    client: &Client,
    node: &str,
    driver: &str,
    info: &NodeGetInfoResponse,
) -> Result<()> {
    update_node(client, node, driver, Some(info)).await?;
    ensure(client, node).await?;
    if update(client, node, driver, info).await.is_ok() {
        return Ok(());
    }
    // Only an entry's attach limit is mutable. For other changes, remove and recreate the entry.
    remove(client, node, driver).await?;
    Ok(update(client, node, driver, info).await?)
}

/// Writes a driver's node info to the CSINode.
pub async fn update(
    client: &Client,
    node: &str,
    driver: &str,
    info: &NodeGetInfoResponse,
) -> Result<(), Error> {
    let entry = Patch::Strategic(json!({ "spec": { "drivers": [csi_node_driver(driver, info)] } }));
    client.patch::<Value>(CSI_NODES, "", node, None, entry).await.map(drop)
}

/// Writes a driver's node ID and topology labels to the Node, or removes the ID if `info` is
/// `None`. Retries on conflicts.
async fn update_node(
    client: &Client,
    node: &str,
    driver: &str,
    info: Option<&NodeGetInfoResponse>,
) -> Result<()> {
    for attempts_left in (0..UPDATE_ATTEMPTS_MAX).rev() {
        let node_object: Node = client.get(NODES, "", node).await?;
        let segments = info.map(topology_segments);
        for (key, value) in segments.into_iter().flatten() {
            let label = node_object.metadata.labels.get(key);
            if let Some(label) = label.filter(|label| *label != value) {
                let reported = format!("{key:?}:{value:?}");
                let existing = format!("{key:?}:{label:?}");
                bail!(
                    "detected topology value collision: driver reported {reported} but existing \
                     label is {existing}"
                );
            }
        }
        let annotations = json!({
            NODE_IDS: node_ids(&node_object, driver, info.map(|info| info.node_id.as_str())),
        });
        let version = &node_object.metadata.resource_version;
        let metadata = json!({
            "resourceVersion": version,
            "annotations": annotations,
            "labels": segments.cloned().unwrap_or_default(),
        });
        match client
            .patch::<Value>(NODES, "", node, None, Patch::Merge(json!({ "metadata": metadata })))
            .await
        {
            Err(error) if error.is_conflict() && attempts_left > 0 => {}
            result => return Ok(result.map(drop)?),
        }
    }
    Ok(())
}

async fn remove(client: &Client, node: &str, driver: &str) -> Result<(), Error> {
    let deletion = Patch::Strategic(
        json!({ "spec": { "drivers": [{ "$patch": "delete", "name": driver }] } }),
    );
    client.patch::<Value>(CSI_NODES, "", node, None, deletion).await.map(drop)
}

/// Removes a driver from the CSINode and the Node.
pub async fn uninstall(client: &Client, node: &str, driver: &str) -> Result<()> {
    remove(client, node, driver).await?;
    update_node(client, node, driver, None).await
}

#[cfg(test)]
mod tests {
    use kontiki_proto::csi::Topology;

    use super::*;

    #[test]
    fn csinode_entry_has_topology_keys_and_attach_limit() {
        let topology = Topology { segments: HashMap::from([("zone".to_owned(), "a".to_owned())]) };
        let info = NodeGetInfoResponse {
            node_id: "i-1".to_owned(),
            max_volumes_per_node: 9,
            accessible_topology: Some(topology),
        };
        let volume_spec = json!({
            "name": "d",
            "nodeID": "i-1",
            "topologyKeys": ["zone"],
            "allocatable": {"count": 9},
        });
        assert_eq!(csi_node_driver("d", &info), volume_spec);
        let bare = csi_node_driver(
            "d",
            &NodeGetInfoResponse { node_id: "i".to_owned(), ..NodeGetInfoResponse::default() },
        );
        assert_eq!((&bare["topologyKeys"], &bare["allocatable"]), (&Value::Null, &Value::Null));
    }

    #[test]
    fn node_id_annotation_update_preserves_other_drivers() {
        let node = |ids: &str| -> Node {
            serde_json::from_value(json!({"metadata": {"annotations": {NODE_IDS: ids}}})).unwrap()
        };
        assert_eq!(node_ids(&Node::default(), "d", Some("1")), json!(r#"{"d":"1"}"#));
        assert_eq!(node_ids(&node(r#"{"e":"2"}"#), "d", Some("1")), json!(r#"{"d":"1","e":"2"}"#));
        assert_eq!(node_ids(&node(r#"{"d":"1","e":"2"}"#), "d", None), json!(r#"{"e":"2"}"#));
        assert_eq!(node_ids(&node(r#"{"d":"1"}"#), "d", None), Value::Null);
    }
}

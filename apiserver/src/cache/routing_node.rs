//! The `routing` view of Nodes: the fields by which agents route to each other. Every agent watches
//! all nodes, so sending them each status report would cost the square of the cluster's size.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::object::{Encoded, Parts, items, stored_bytes};
use serde_json::{Value, json};

use super::{CachedObject, Change};

/// The annotation in which a node announces its pod network mode, MTU and public key.
const POD_NETWORK_ANNOTATION: &str = "kontiki.io/pod-network";
const FIELDS: &[&str] =
    &["metadata.annotations", "spec.podCIDRs", "status.addresses", "status.conditions"];

/// A node's name, announcements, pod CIDRs, addresses and readiness.
#[derive(Debug)]
pub struct RoutingNode {
    /// The view as a Node, with the resource version of the whole object.
    pub object: Arc<CachedObject>,
    /// The view without a resource version.
    contents: Bytes,
}

impl RoutingNode {
    pub(super) fn project(object: &CachedObject) -> Self {
        let node = object.encoded.parts(Parts::Only(&[FIELDS]));
        let pod_cidrs: Vec<&Value> = items(&node, "/spec/podCIDRs").collect();
        let addresses: Vec<&Value> = items(&node, "/status/addresses").collect();
        let mut view = json!({
            "kind": "Node",
            "apiVersion": "v1",
            "metadata": { "name": object.name() },
            "spec": { "podCIDRs": pod_cidrs },
            "status": { "addresses": addresses },
        });
        for name in [POD_NETWORK_ANNOTATION, kontiki_routes::pool::ANNOUNCER_ANNOTATION] {
            if let Some(announcement) = node["metadata"]["annotations"].get(name) {
                view["metadata"]["annotations"][name] = announcement.clone();
            }
        }
        if items(&node, "/status/conditions")
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        {
            view["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
        }
        // The copy drops the encoder's spare capacity.
        let contents = Bytes::copy_from_slice(&stored_bytes(&view));
        let encoded = Encoded::from_stored(&contents, object.revision)
            .unwrap_or_else(|_| object.encoded.clone());
        Self { object: Arc::new(object.with_encoded(encoded)), contents }
    }
}

impl Change {
    /// Whether this change of a Node is visible in the `routing` view.
    #[must_use]
    pub fn affects_routing(&self) -> bool {
        !matches!(
            self,
            Self::Put(new, Some(old)) if new.routing_node().contents == old.routing_node().contents,
        )
    }
}

//! Watches this node's Node object, which other components also write.

use std::sync::Arc;

use kontiki_api::{object::Metadata, resources::NODES, taint::Taint};
use kontiki_client::reflector::{Reflector, ReflectorOptions};
use serde::Deserialize;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Options;

/// The fields of the Node that the kubelet reads.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Spec {
    pub taints: Vec<Taint>,
    /// Whether the node is cordoned.
    pub unschedulable: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub conditions: Vec<Condition>,
    /// Set by the attach/detach controller.
    pub volumes_attached: Vec<AttachedVolume>,
    pub node_info: NodeInfo,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    #[serde(rename = "bootID")]
    pub boot_id: String,
}

/// A volume that is attached to the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AttachedVolume {
    /// The unique volume name, built from the driver name and the volume handle.
    pub name: String,
}

/// A node condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    /// The condition type, such as `Ready`.
    #[serde(rename = "type")]
    pub kind: String,
    pub status: ConditionStatus,
    pub last_transition_time: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ConditionStatus {
    True,
    False,
    Unknown,
    /// Missing or unrecognized. The API server does not validate the field.
    #[default]
    #[serde(other)]
    Invalid,
}

impl From<bool> for ConditionStatus {
    fn from(is_true: bool) -> Self {
        if is_true { Self::True } else { Self::False }
    }
}

/// A watch on this kubelet's Node. Cheap to clone.
#[derive(Clone)]
pub struct NodeWatcher(watch::Receiver<Arc<Node>>);

impl NodeWatcher {
    /// Watches the Node until cancelled.
    #[must_use]
    pub fn watch(options: &Options, cancel: &CancellationToken) -> Self {
        let (sender, receiver) = watch::channel(Arc::default());
        let reflector_options = ReflectorOptions {
            field_selector: format!("metadata.name={}", options.node_name),
            ..ReflectorOptions::default()
        };
        let on_change = move |change: &kontiki_client::reflector::Change<Node>| {
            sender.send_replace(change.new.clone().unwrap_or_default());
        };
        drop(Reflector::start(
            options.client.clone(),
            NODES,
            reflector_options,
            on_change,
            cancel.clone(),
        ));
        Self(receiver)
    }

    /// An empty Node that never changes.
    #[cfg(test)]
    pub fn unknown() -> Self {
        Self(watch::channel(Arc::default()).1)
    }

    /// The last observed Node. Empty if it does not exist.
    #[must_use]
    pub fn current(&self) -> Arc<Node> {
        Arc::clone(&self.0.borrow())
    }

    /// Waits until the Node changes.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // The watch has stopped because the kubelet is shutting down.
            std::future::pending::<()>().await;
        }
    }
}

impl Node {
    /// Whether the volume is listed in `volumesAttached`.
    #[must_use]
    pub fn has_attached(&self, volume: &str) -> bool {
        self.status.volumes_attached.iter().any(|attached| attached.name == volume)
    }

    /// Whether the Node has all of these labels with these values.
    #[must_use]
    pub fn has_labels(&self, labels: &[(&str, &str)]) -> bool {
        labels.iter().all(|(name, value)| {
            self.metadata.labels.get(*name).is_some_and(|actual| actual == value)
        })
    }

    /// Whether the Node's resource version is at least `version`.
    #[must_use]
    pub fn is_at_least_version(&self, version: u64) -> bool {
        self.metadata.resource_version.parse::<u64>().is_ok_and(|actual| actual >= version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_or_removed_label_is_detected() {
        let node = |labels: &[(&str, &str)]| {
            let labels = labels
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            Node { metadata: Metadata { labels, ..Metadata::default() }, ..Node::default() }
        };
        let expected = [("a", "1"), ("b", "2")];
        assert!(node(&[("a", "1"), ("b", "2"), ("c", "3")]).has_labels(&expected));
        assert!(!node(&[("a", "1"), ("b", "3")]).has_labels(&expected));
        assert!(!node(&[("a", "1")]).has_labels(&expected));
    }
}

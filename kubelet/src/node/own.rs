//! Watches this node's Node object, which other components also write.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_api::{resources::NODES, taint::Taint};
use kontiki_client::reflector::{Reflector, ReflectorOptions};
use serde::Deserialize;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Options;

/// What the kubelet wants to know of its node.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Node {
    /// Name, labels and version.
    pub metadata: Metadata,
    /// What is wanted of it.
    pub spec: Spec,
    /// How it is said to be.
    pub status: Status,
}

/// What all objects have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// Name of the object.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its version.
    pub resource_version: String,
}

/// What is wanted of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// What keeps pods away from it.
    pub taints: Vec<Taint>,
    /// Whether somebody keeps new pods away from it.
    pub unschedulable: bool,
}

/// How the node is said to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// What is true of it.
    pub conditions: Vec<Condition>,
    /// Volumes that a controller has attached to it.
    pub volumes_attached: Vec<AttachedVolume>,
}

/// A volume that is attached to the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AttachedVolume {
    /// Its driver and the driver's name for it.
    pub name: String,
}

/// One thing that is true, false or unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// Such as `Ready`.
    #[serde(rename = "type")]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
}

/// This node, followed. Cheap to clone.
#[derive(Clone)]
pub struct OwnNode(watch::Receiver<Arc<Node>>);

impl OwnNode {
    /// Follows it until `cancel`.
    #[must_use]
    pub fn follow(options: &Options, cancel: &CancellationToken) -> Self {
        let (sender, receiver) = watch::channel(Arc::default());
        let own =
            ReflectorOptions { field_selector: format!("metadata.name={}", options.node_name), ..ReflectorOptions::default() };
        let on_change = move |change: &kontiki_client::reflector::Change<Node>| {
            sender.send_replace(change.new.clone().unwrap_or_default());
        };
        drop(Reflector::start(options.client.clone(), NODES, own, on_change, cancel.clone()));
        Self(receiver)
    }

    /// One that nobody follows.
    #[cfg(test)]
    pub fn unknown() -> Self {
        Self(watch::channel(Arc::default()).1)
    }

    /// As it was seen last; empty where it is not there.
    #[must_use]
    pub fn now(&self) -> Arc<Node> {
        Arc::clone(&self.0.borrow())
    }

    /// Waits until it is another one than was seen last.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // Nobody follows it any more: the kubelet ends.
            std::future::pending::<()>().await;
        }
    }
}

impl Node {
    /// Whether a volume is attached to it.
    #[must_use]
    pub fn has_attached(&self, volume: &str) -> bool {
        self.status.volumes_attached.iter().any(|attached| attached.name == volume)
    }

    /// Whether it has these labels.
    #[must_use]
    pub fn has_labels(&self, labels: &[(&str, &str)]) -> bool {
        labels.iter().all(|(name, value)| self.metadata.labels.get(*name).is_some_and(|own| own == value))
    }

    /// Whether it is at least as new as that version.
    #[must_use]
    pub fn is_since(&self, version: u64) -> bool {
        self.metadata.resource_version.parse::<u64>().is_ok_and(|own| own >= version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_that_somebody_changed_or_removed_is_missed() {
        let node = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            Node { metadata: Metadata { labels, ..Metadata::default() }, ..Node::default() }
        };
        let wanted = [("a", "1"), ("b", "2")];
        assert!(node(&[("a", "1"), ("b", "2"), ("c", "3")]).has_labels(&wanted));
        assert!(!node(&[("a", "1"), ("b", "3")]).has_labels(&wanted));
        assert!(!node(&[("a", "1")]).has_labels(&wanted));
    }
}

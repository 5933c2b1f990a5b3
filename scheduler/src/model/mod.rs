//! Projections of API objects to the fields that the scheduler uses, parsed once per change.

pub mod affinity;
pub mod devices;
pub mod extended;
pub mod node;
pub mod pod;
pub mod requests;
pub mod resized;
pub mod storage;
pub mod workload;

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;

pub use self::{node::Node, pod::Pod};

/// Labels.
pub type Labels = BTreeMap<String, String>;

/// Label that names a node's host.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// Label that names a node's zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// What all objects have.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Meta {
    /// Name.
    pub name: String,
    /// Namespace.
    pub namespace: String,
    /// UID.
    pub uid: String,
    /// Rises with every change.
    #[serde(deserialize_with = "number")]
    pub resource_version: u64,
    /// Counts the changes of what is wanted of it.
    pub generation: i64,
    /// Labels.
    pub labels: Labels,
    /// Annotations that the scheduler knows; others are dropped.
    #[serde(deserialize_with = "known_annotations")]
    pub annotations: Labels,
    /// When it was created.
    pub creation_timestamp: Option<Timestamp>,
    /// When it is to be gone.
    pub deletion_timestamp: Option<Timestamp>,
    /// Owners, of which the managing one matters.
    #[serde(deserialize_with = "list")]
    pub owner_references: Vec<Owner>,
}

/// On a claim that the scheduler made for a pod's extended resources.
pub const EXTENDED_RESOURCE_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";

/// Annotations of volumes, claims and the cluster autoscaler; applied configurations and other long ones stay out of memory.
fn known_annotations<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
    let mut all = Option::<Labels>::deserialize(deserializer)?.unwrap_or_default();
    let prefixes = ["pv.kubernetes.io/", "volume.", "cluster-autoscaler.kubernetes.io/"];
    all.retain(|key, _| prefixes.iter().any(|prefix| key.starts_with(prefix)) || key == EXTENDED_RESOURCE_CLAIM);
    Ok(all)
}

/// A number that is written as text; 0 for any other text.
fn number<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// An owner.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Owner {
    /// API version.
    pub api_version: String,
    /// Kind.
    pub kind: String,
    /// Name.
    pub name: String,
    /// UID.
    pub uid: String,
    /// Whether it manages the object.
    pub controller: bool,
}

impl Meta {
    /// The owner that manages the object.
    pub fn controller(&self) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.controller)
    }
}

/// Null is an empty list. The result has no spare capacity, which would add up over many pods.
pub(crate) fn list<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    let mut grown = Option::<Vec<T>>::deserialize(deserializer)?.unwrap_or_default();
    let mut exact = Vec::with_capacity(grown.len());
    exact.append(&mut grown);
    Ok(exact)
}

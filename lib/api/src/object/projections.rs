//! Projections of `ObjectMeta`, for readers that deserialize only a few fields of an object.
//!
//! A cache of many objects, or one that filters annotations, defines its own projection, so that it
//! holds nothing else and ignores changes to other fields.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;

/// The fields of `ObjectMeta` that never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Identity {
    pub name: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub uid: String,
}

/// The commonly read fields of `ObjectMeta`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub name: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub uid: String,
    pub resource_version: String,
    pub generation: i64,
    pub creation_timestamp: Option<Timestamp>,
    /// The end of the deletion grace period.
    pub deletion_timestamp: Option<Timestamp>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub finalizers: Vec<String>,
}

//! The image stores of a local cluster's nodes, which share one directory of layers.

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_kubelet::images::ImageStore;

use super::paths::Paths;
use crate::spec::ClusterSpec;

/// The directory of each node's image store.
#[must_use]
pub fn stores(paths: &Paths, spec: &ClusterSpec) -> Vec<PathBuf> {
    spec.nodes().iter().map(|node| paths.node(&node.name).join("agent/images")).collect()
}

/// Makes every node keep new layers in [`Paths::layers`], which it creates. Idempotent, and safe while the nodes run.
pub fn share_layers(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let share = |store: &PathBuf| ImageStore::share_layers(store, &paths.layers());
    stores(paths, spec).iter().try_for_each(share).context("share image layers between the nodes")
}

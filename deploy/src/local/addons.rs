//! API objects that `kontiki up` creates once the nodes are Ready.

use anyhow::{Context, Result};
use kontiki_api::resources::STORAGE_CLASSES;
use kontiki_client::ListParams;
use serde_json::{Value, json};

use super::{forwarder::services, link, paths::Paths};
use crate::shape::Shape;

/// Creates the objects that are missing.
pub(super) fn apply(paths: &Paths, shape: &Shape) -> Result<()> {
    offer_storage(paths, shape)
}

/// Claims get folders of their pod's node where the cluster has no class of storage yet, as in kind and minikube, whose
/// default class has the same name.
fn offer_storage(paths: &Paths, shape: &Shape) -> Result<()> {
    let client = services::client(paths, shape)?;
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": { "name": "standard", "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } },
        "provisioner": "kontiki.io/local",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    });
    let offered = link::inside(&paths.link(), async move |_| {
        if client.list::<Value>(STORAGE_CLASSES, "", &ListParams::default()).await?.items.is_empty() {
            match client.create::<Value>(STORAGE_CLASSES, "", &class).await {
                // Another `up` of the same cluster was faster.
                Err(error) if !error.is_already_exists() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    });
    offered.context("make the class of storage")
}

//! API objects and node labels that `kontiki up` creates once the nodes are Ready.

use anyhow::{Context, Result};
use kontiki_api::resources::{NODES, STORAGE_CLASSES};
use kontiki_client::{ListParams, Patch};
use serde_json::{Value, json};

use crate::{forwarder::services, link, paths::Paths, spec::ClusterSpec};

/// Creates the objects and labels that are missing.
pub(super) fn apply(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    label_nodes(paths, spec)?;
    create_storage_class(paths, spec)
}

/// Whether the NodeRestriction admission plugin may forbid a kubelet to set this label on its own
/// node.
/// <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#noderestriction>
pub(super) fn is_restricted_label(label: &str) -> bool {
    let Some((prefix, _)) = label.split_once('/') else { return false };
    let is_in_domain = |domain: &str| {
        prefix.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    let is_allowed = is_in_domain("node.kubernetes.io")
        || is_in_domain("kubelet.kubernetes.io")
        || matches!(
            label,
            "topology.kubernetes.io/region"
                | "topology.kubernetes.io/zone"
                | "kubernetes.io/hostname"
                | "kubernetes.io/os"
                | "kubernetes.io/arch"
        );
    (is_in_domain("kubernetes.io") || is_in_domain("k8s.io")) && !is_allowed
}

/// Adds the node labels that kubelets are not allowed to set at registration. An existing label
/// keeps its value, which the user may have changed.
pub(super) fn label_nodes(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let client = services::client(paths, spec)?;
    let spec = spec.clone();
    let result = link::run_on_node_network(paths, async move || {
        for object in client.list::<Value>(NODES, "", &ListParams::default()).await?.items {
            let metadata = &object["metadata"];
            let Some(node) = metadata["name"].as_str().and_then(|name| spec.node(name)) else {
                continue;
            };
            let mut missing = spec.labels(&node);
            missing
                .retain(|key, _| is_restricted_label(key) && metadata["labels"].get(key).is_none());
            if !missing.is_empty() {
                let patch = Patch::Merge(json!({ "metadata": { "labels": missing } }));
                client.patch::<Value>(NODES, "", &node.name, None, patch).await?;
            }
        }
        Ok(())
    });
    result.context("label the nodes")
}

/// Creates the default StorageClass unless the cluster already has a class. As in kind and
/// minikube, it is named `standard` and provisions directories on the pod's node.
fn create_storage_class(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let client = services::client(paths, spec)?;
    let class = kontiki_cluster::default_storage_class();
    let result = link::run_on_node_network(paths, async move || {
        if client.list::<Value>(STORAGE_CLASSES, "", &ListParams::default()).await?.items.is_empty()
        {
            match client.create::<Value>(STORAGE_CLASSES, "", &class).await {
                // A concurrent `up` of the same cluster may have created it.
                Err(error) if !error.is_already_exists() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    });
    result.context("create the default StorageClass")
}

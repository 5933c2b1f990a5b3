//! `NodeVolumeLimits`: enforces each CSI driver's limit on volumes per node.

use std::collections::{BTreeMap, BTreeSet};

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "NodeVolumeLimits";

/// Driver and handle of a pod's CSI volumes.
fn volumes<'a>(pod: &'a Pod, cluster: &'a Cluster) -> impl Iterator<Item = (&'a str, &'a str)> {
    let claims =
        pod.spec.claims.iter().filter_map(|name| cluster.claim(&pod.metadata.namespace, name));
    claims.filter_map(|claim| match cluster.volumes.get(&claim.volume_name) {
        Some(volume) => {
            volume.csi.as_ref().map(|csi| (csi.driver.as_str(), csi.volume_handle.as_str()))
        }
        // A volume that is not provisioned yet counts against the StorageClass's driver.
        None => {
            let class = cluster.classes.get(&claim.storage_class)?;
            Some((class.provisioner.as_str(), claim.metadata.uid.as_str()))
        }
    })
}

/// Rejects nodes on which the pod would exceed a driver's volume limit.
pub fn filter(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<Rejection> {
    if pod.spec.claims.is_empty() {
        return None;
    }
    let limits = cluster
        .csi_nodes
        .get(info.name())
        .map(|node| &node.limits)
        .filter(|limits| !limits.is_empty())?;
    let mut handles_by_driver: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    // Volumes of deleted pods count against the limit until they are detached.
    let attached = cluster.attachments(info.name()).filter_map(|attachment| {
        let csi = cluster.volumes.get(&attachment.volume)?.csi.as_ref()?;
        Some((attachment.driver.as_str(), csi.volume_handle.as_str()))
    });
    for (driver, handle) in
        info.pods.iter().flat_map(|other| volumes(other, cluster)).chain(attached)
    {
        handles_by_driver.entry(driver).or_default().insert(handle);
    }
    let mut drivers_with_new_volumes = BTreeSet::new();
    for (driver, handle) in volumes(pod, cluster) {
        if handles_by_driver.entry(driver).or_default().insert(handle) {
            drivers_with_new_volumes.insert(driver);
        }
    }
    let exceeds_limit = |driver: &&str| {
        let limit = limits.get(*driver).and_then(|limit| usize::try_from(*limit).ok());
        limit.is_some_and(|limit| {
            handles_by_driver.get(*driver).is_some_and(|volumes| volumes.len() > limit)
        })
    };
    drivers_with_new_volumes
        .iter()
        .any(exceeds_limit)
        .then(|| Rejection::resolvable(NAME, "node(s) exceed max volume count"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::cycle::tests::{cluster, node, pod};

    fn parse<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
        Arc::new(serde_json::from_value(value).unwrap())
    }

    #[test]
    fn volume_counts_against_limit_until_detached() {
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let driver = json!({"name": "x.org", "allocatable": {"count": 1}});
        cluster.csi_nodes.insert("a".into(), parse(json!({"spec": {"drivers": [driver]}})));
        for name in ["old", "new"] {
            cluster.volumes.insert(
                name.into(),
                parse(json!({"spec": {"csi": {"driver": "x.org", "volumeHandle": name}}})),
            );
            cluster
                .claims
                .insert(("n".into(), name.into()), parse(json!({"spec": {"volumeName": name}})));
        }
        let requesting_pod = |claim: &str| {
            pod(
                "p",
                json!({}),
                json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}),
            )
        };
        let is_rejected = |cluster: &Cluster, claim: &str| {
            filter(&requesting_pod(claim), cluster.node("a").unwrap(), cluster).is_some()
        };
        assert!(!is_rejected(&cluster, "new"));
        let source = json!({"persistentVolumeName": "old"});
        cluster.set_attachment(
            "x",
            Some(parse(json!({"spec": {"attacher": "x.org", "nodeName": "a", "source": source}}))),
        );
        assert!(is_rejected(&cluster, "new") && !is_rejected(&cluster, "old"));
        cluster.set_attachment("x", None);
        assert!(!is_rejected(&cluster, "new"));
    }
}

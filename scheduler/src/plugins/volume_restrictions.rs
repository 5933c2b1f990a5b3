//! `VolumeRestrictions`: rejects conflicting use of exclusive disks and of `ReadWriteOncePod`
//! claims.

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::{Pod, pod::Disk},
};

/// Plugin name.
pub const NAME: &str = "VolumeRestrictions";

fn conflicts(disk: &Disk, other: &Disk) -> bool {
    let monitors_overlap = disk.monitors == other.monitors
        || disk.monitors.iter().any(|monitor| other.monitors.contains(monitor));
    disk.name == other.name
        && monitors_overlap
        && (disk.exclusive || !(disk.read_only && other.read_only))
}

/// PreFilter: rejects the pod if a PVC that it references does not exist.
pub fn pre_filter(pod: &Pod, cluster: &Cluster) -> Option<Rejection> {
    let mut named =
        pod.spec.claims.iter().filter(|name| !pod.spec.ephemeral_claims.contains(*name));
    let missing = named.find(|name| cluster.claim(&pod.metadata.namespace, name).is_none())?;
    Some(Rejection::unresolvable(NAME, format!("persistentvolumeclaim {missing:?} not found")))
}

/// Rejects nodes on which another pod makes conflicting use of one of the pod's disks.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    if pod.spec.disks.is_empty() {
        return None;
    }
    let mut used_disks = info.pods.iter().flat_map(|other| &other.spec.disks);
    let has_conflict =
        used_disks.any(|other| pod.spec.disks.iter().any(|disk| conflicts(disk, other)));
    has_conflict.then(|| Rejection::resolvable(NAME, "node(s) had no available disk"))
}

/// The pod's `ReadWriteOncePod` claims.
pub fn exclusive_claims<'a>(pod: &'a Pod, cluster: &Cluster) -> Vec<&'a str> {
    let exclusive = |name: &&str| {
        cluster
            .claim(&pod.metadata.namespace, name)
            .is_some_and(|claim| claim.is_read_write_once_pod())
    };
    pod.spec.claims.iter().map(String::as_str).filter(exclusive).collect()
}

/// Counts the uses of `claims` by the node's pods.
pub fn count_uses(claims: &[&str], namespace: &str, info: &NodeInfo) -> i64 {
    if claims.is_empty() {
        return 0;
    }
    let neighbors = info.pods.iter().filter(|other| other.metadata.namespace == namespace);
    let used = neighbors
        .flat_map(|other| &other.spec.claims)
        .filter(|name| claims.contains(&name.as_str()));
    i64::try_from(used.count()).unwrap_or(i64::MAX)
}

/// Rejects every node while another pod uses one of the `ReadWriteOncePod` claims.
pub fn filter_exclusive_claims(uses: i64) -> Option<Rejection> {
    const REASON: &str = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod \
                          access mode already in-use by another pod";
    (uses > 0).then(|| Rejection::resolvable(NAME, REASON))
}

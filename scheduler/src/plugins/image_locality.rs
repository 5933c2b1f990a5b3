//! `ImageLocality`: prefers nodes that already have the pod's images. Images that few nodes have
//! count less, so that pods do not pile up on those nodes.

use super::SCORE_MAX;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Weight of the score.
pub const WEIGHT: i64 = 1;

const MEGABYTE: i64 = 1 << 20;
/// A total image size below this scores zero.
const MIN_THRESHOLD: i64 = 23 * MEGABYTE;
/// Image bytes per container at which the score reaches its maximum.
const MAX_CONTAINER_THRESHOLD: i64 = 1000 * MEGABYTE;

/// Appends `:latest` to an untagged image name, to match the names that nodes report.
fn normalize_image_name(name: &str) -> String {
    let tagged = name.rfind(':') > name.rfind('/');
    if tagged { name.to_owned() } else { format!("{name}:latest") }
}

/// Scores a node by the size of the pod's images on it, each scaled by the fraction of nodes that
/// have the image.
pub fn score(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> i64 {
    if info.node.status.images.is_empty() {
        return 0;
    }
    let nodes = cluster.len().max(1) as f64;
    let scaled_size = |name: &String| {
        let name = normalize_image_name(name);
        let state = cluster.image(&name)?;
        info.node.status.images.iter().find(|image| image.names.contains(&name))?;
        Some((state.size_bytes as f64 * state.node_count as f64 / nodes) as i64)
    };
    let sum: i64 = pod.spec.images.iter().filter_map(scaled_size).sum();
    let max_threshold =
        MAX_CONTAINER_THRESHOLD * i64::try_from(pod.spec.container_count.max(1)).unwrap_or(1);
    SCORE_MAX * (sum.clamp(MIN_THRESHOLD, max_threshold) - MIN_THRESHOLD)
        / (max_threshold - MIN_THRESHOLD)
}

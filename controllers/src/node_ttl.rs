//! The node TTL controller: annotates each node with how long its kubelet may cache objects, which
//! grows with the cluster size.

use std::{ops::RangeInclusive, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::resources::NODES;
use kontiki_client::{Patch, reflector::ObjectKey};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads nodes);

const TTL: &str = "node.alpha.kubernetes.io/ttl";
/// A TTL and the cluster sizes to which it applies.
struct TtlBoundary {
    node_counts: RangeInclusive<usize>,
    seconds: u32,
}

/// The ranges overlap so that the TTL does not flap at a boundary.
static BOUNDARIES: [TtlBoundary; 5] = [
    TtlBoundary { node_counts: 0..=100, seconds: 0 },
    TtlBoundary { node_counts: 90..=500, seconds: 15 },
    TtlBoundary { node_counts: 450..=1000, seconds: 30 },
    TtlBoundary { node_counts: 900..=2000, seconds: 60 },
    TtlBoundary { node_counts: 1800..=usize::MAX, seconds: 300 },
];

/// The TTL in seconds for a cluster of `node_count` nodes. `current` is the current TTL.
pub fn ttl_seconds(current: Option<u32>, node_count: usize) -> u32 {
    let applicable = || {
        BOUNDARIES
            .iter()
            .filter(|boundary| boundary.node_counts.contains(&node_count))
            .map(|boundary| boundary.seconds)
    };
    applicable()
        .find(|seconds| current == Some(*seconds))
        .or_else(|| applicable().next())
        .unwrap_or(0)
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("node_ttl");
    run::enqueue_changed(&context.nodes, &queue);
    run::controller(context, &queue, "node_ttl", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(node) = context.nodes.get("", &key.name) else { return Ok(None) };
    let current = node.metadata.annotation(TTL);
    let desired = ttl_seconds(current.parse().ok(), context.nodes.count()).to_string();
    if current == desired {
        return Ok(None);
    }
    let patch = Patch::Merge(json!({ "metadata": { "annotations": { TTL: desired } } }));
    ignore_not_found(context.client().patch::<()>(NODES, "", &key.name, None, patch).await)
        .map(|()| None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_grows_with_cluster_size() {
        let cases = [
            (None, 1, 0),
            (None, 95, 0),
            (Some(15), 95, 15),
            (Some(15), 89, 0),
            (None, 101, 15),
            (None, 5000, 300),
        ];
        for (current, node_count, expected) in cases {
            assert_eq!(ttl_seconds(current, node_count), expected, "{current:?} {node_count}");
        }
    }
}

//! Maintains node labels: gives a node with the control-plane taint the control-plane role label,
//! which a node may not set itself, and copies the OS and architecture labels to their
//! `beta.kubernetes.io` names.
//!
//! <https://kubernetes.io/docs/reference/labels-annotations-taints/#node-role-kubernetes-io-control-plane>

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_api::resources::NODES;
use kontiki_client::{Patch, reflector::ObjectKey};
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    node_lifecycle::Node,
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads nodes);

/// Key of both the taint and the label.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// Stable labels and their deprecated aliases, which old manifests still use.
const BETA_LABELS: [(&str, &str); 2] = [
    ("kubernetes.io/os", "beta.kubernetes.io/os"),
    ("kubernetes.io/arch", "beta.kubernetes.io/arch"),
];

/// The labels that must be added to or updated on a node.
pub fn missing_labels(node: &Node) -> Map<String, Value> {
    let labels = &node.metadata.labels;
    let is_control_plane = node.spec.taints.iter().any(|taint| taint.key == CONTROL_PLANE);
    let role = (is_control_plane && !labels.contains_key(CONTROL_PLANE))
        .then(|| (CONTROL_PLANE.to_owned(), json!("")));
    let beta_labels = BETA_LABELS.iter().filter_map(|(name, beta)| {
        let value = labels.get(*name).filter(|value| labels.get(*beta) != Some(value))?;
        Some(((*beta).to_owned(), json!(value)))
    });
    role.into_iter().chain(beta_labels).collect()
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("node_role");
    run::enqueue_changed(&context.nodes, &queue);
    run::controller(context, &queue, "node_role", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let labels =
        context.nodes.get("", &key.name).map(|node| missing_labels(&node)).unwrap_or_default();
    if labels.is_empty() {
        return Ok(None);
    }
    let patch = Patch::Merge(json!({ "metadata": { "labels": labels } }));
    ignore_not_found(context.client().patch::<()>(NODES, "", &key.name, None, patch).await)
        .map(|()| None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn missing_for(taints: Value, labels: Value) -> Value {
        let node = json!({"metadata": {"labels": labels}, "spec": {"taints": taints}});
        Value::Object(missing_labels(&serde_json::from_value(node).unwrap()))
    }

    #[test]
    fn control_plane_taint_adds_role_label_once() {
        let taint = json!([{"key": CONTROL_PLANE, "effect": "NoSchedule"}]);
        assert_eq!(missing_for(taint.clone(), json!({})), json!({CONTROL_PLANE: ""}));
        assert_eq!(missing_for(taint, json!({CONTROL_PLANE: ""})), json!({}));
        assert_eq!(missing_for(json!([]), json!({})), json!({}));
    }

    #[test]
    fn os_label_is_copied_to_its_beta_name() {
        let beta = json!({"beta.kubernetes.io/os": "linux"});
        assert_eq!(missing_for(json!([]), json!({"kubernetes.io/os": "linux"})), beta);
        assert_eq!(
            missing_for(
                json!([]),
                json!({"kubernetes.io/os": "linux", "beta.kubernetes.io/os": "other"})
            ),
            beta
        );
        assert_eq!(
            missing_for(
                json!([]),
                json!({"kubernetes.io/os": "linux", "beta.kubernetes.io/os": "linux"})
            ),
            json!({})
        );
    }
}

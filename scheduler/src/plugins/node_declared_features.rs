//! `NodeDeclaredFeatures`: requires that a node declares the optional features that the pod needs.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-declared-features/>

use super::Rejection;
use crate::model::{Node, Pod};

/// Plugin name.
pub const NAME: &str = "NodeDeclaredFeatures";

/// Whether the node declares every feature that the pod needs.
pub fn has_required_features(pod: &Pod, node: &Node) -> bool {
    pod.spec
        .features
        .iter()
        .all(|name| node.status.declared_features.iter().any(|declared| declared == name))
}

/// Rejects nodes that lack a required feature.
pub fn filter(pod: &Pod, node: &Node) -> Option<Rejection> {
    (!has_required_features(pod, node))
        .then(|| Rejection::unresolvable(NAME, "node(s) didn't match Pod's required features"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn node_must_declare_required_features() {
        let rules = json!([{"action": "RestartAllContainers"}]);
        let pod = |rules| {
            serde_json::from_value(
                json!({"metadata": {}, "spec": {"containers": [{"restartPolicyRules": rules}]}}),
            )
            .unwrap()
        };
        let node = |declared| {
            serde_json::from_value(
                json!({"metadata": {}, "status": {"declaredFeatures": declared}}),
            )
            .unwrap()
        };
        let able = node(json!(["Other", "RestartAllContainersOnContainerExits"]));
        let other = node(json!(null));
        assert_eq!(
            (
                has_required_features(&pod(rules.clone()), &able),
                has_required_features(&pod(rules), &other)
            ),
            (true, false)
        );
        assert!(has_required_features(&pod(json!(null)), &other));
    }
}

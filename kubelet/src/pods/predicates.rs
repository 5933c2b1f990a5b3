//! Checks a pod's node selector, node affinity and tolerations against its node. Pure.
//!
//! The scheduler checks the same, but a pod that is created with `nodeName` bypasses it.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/>

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kontiki_api::{
    node_selector::RequiredNodeAffinity,
    taint::{NO_EXECUTE, Toleration, untolerated},
};

use super::model::{self, Termination};
use crate::node::watcher::Node;

/// Returns a rejection if the node does not match the pod's selector or affinity, or has an
/// untolerated `NoExecute` taint.
pub fn check_node_match(pod: &Pod, node: &Node) -> Option<Termination> {
    let is_selected =
        required_node_affinity(pod).matches(&node.metadata.name, &node.metadata.labels);
    let (predicate, cause) = if !is_selected {
        ("NodeAffinity", "node(s) didn't match Pod's node affinity/selector")
    } else if !model::is_static(pod)
        && untolerated(&node.spec.taints, &tolerations(pod), &[NO_EXECUTE]).is_some()
    {
        ("TaintToleration", "node(s) had taints that the pod didn't tolerate")
    } else {
        return None;
    };
    let message = format!("Predicate {predicate} failed: {cause}");
    Some(Termination {
        reason: predicate.to_owned(),
        message,
        is_rejected: true,
        ..Termination::default()
    })
}

/// The pod's node selector and required node affinity.
fn required_node_affinity(pod: &Pod) -> RequiredNodeAffinity {
    let has_constraints = |spec: &&PodSpec| spec.node_selector.is_some() || spec.affinity.is_some();
    let spec =
        pod.spec.as_ref().filter(has_constraints).and_then(|spec| serde_json::to_value(spec).ok());
    RequiredNodeAffinity::from_pod_spec(&spec.unwrap_or_default())
}

pub fn tolerations(pod: &Pod) -> Vec<Toleration> {
    let declared =
        pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let read = |toleration: &k8s_openapi::api::core::v1::Toleration| Toleration {
        key: text(&toleration.key),
        operator: text(&toleration.operator),
        value: text(&toleration.value),
        effect: text(&toleration.effect),
        toleration_seconds: toleration.toleration_seconds,
    };
    declared.iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn reason(spec: Value, taints: &Value) -> Option<String> {
        let metadata = json!({"name": "n", "labels": {"disk": "ssd"}});
        let node: Node =
            serde_json::from_value(json!({"metadata": metadata, "spec": {"taints": taints}}))
                .unwrap();
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        check_node_match(&pod, &node).map(|termination| termination.reason)
    }

    #[test]
    fn pod_is_admitted_only_if_node_matches_selector_and_affinity() {
        let named = |name: &str| {
            let terms = json!([{
                "matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}],
            }]);
            let required = json!({
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
            });
            json!({"containers": [], "affinity": {"nodeAffinity": required}})
        };
        let rejection = Some("NodeAffinity".to_owned());
        for (spec, expected) in [
            (json!({"containers": []}), &None),
            (json!({"containers": [], "nodeSelector": {"disk": "ssd"}}), &None),
            (json!({"containers": [], "nodeSelector": {"disk": "hdd"}}), &rejection),
            (named("n"), &None),
            (named("other"), &rejection),
        ] {
            assert_eq!(&reason(spec.clone(), &json!([])), expected, "{spec}");
        }
    }

    #[test]
    fn pod_is_rejected_for_untolerated_no_execute_taint() {
        let taint = |effect: &str| json!([{"key": "k", "value": "v", "effect": effect}]);
        let tolerating = |toleration: Value| json!({"containers": [], "tolerations": [toleration]});
        let rejection = Some("TaintToleration".to_owned());
        assert_eq!(reason(json!({"containers": []}), &taint("NoExecute")), rejection);
        assert_eq!(
            reason(json!({"containers": []}), &taint("NoSchedule")),
            None,
            "only the scheduler enforces NoSchedule taints"
        );
        for (toleration, is_tolerated) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "value": "v", "effect": "NoExecute"}), true),
            (json!({"key": "k", "value": "other"}), false),
            (json!({"key": "k", "operator": "Exists", "effect": "NoSchedule"}), false),
        ] {
            let expected = rejection.clone().filter(|_| !is_tolerated);
            assert_eq!(
                reason(tolerating(toleration.clone()), &taint("NoExecute")),
                expected,
                "{toleration}"
            );
        }
    }
}

//! Decides which nodes should run a DaemonSet's pod. No I/O.

use kontiki_api::{
    node_selector::RequiredNodeAffinity,
    taint::{NO_EXECUTE, NO_SCHEDULE, Toleration, untolerated},
};
use serde_json::{Value, json};

use crate::{
    model::{Meta, TemplateSpec},
    node_lifecycle::Node,
};

/// The node constraints of a pod template.
#[derive(Clone, Debug)]
pub struct Placement {
    node_name: Option<String>,
    affinity: RequiredNodeAffinity,
    tolerations: Vec<Toleration>,
}

/// Key and effect of the taints that every DaemonSet pod tolerates.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", NO_EXECUTE),
    ("node.kubernetes.io/unreachable", NO_EXECUTE),
    ("node.kubernetes.io/disk-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/memory-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/pid-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/unschedulable", NO_SCHEDULE),
];
/// The additional taint that `hostNetwork` pods tolerate.
const HOST_NETWORK_TOLERATION: (&str, &str) =
    ("node.kubernetes.io/network-unavailable", NO_SCHEDULE);

fn default_tolerations(host_network: bool) -> impl Iterator<Item = (&'static str, &'static str)> {
    DEFAULT_TOLERATIONS.into_iter().chain(host_network.then_some(HOST_NETWORK_TOLERATION))
}

/// A node's eligibility for a DaemonSet's pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eligibility {
    /// A new pod should be created on the node.
    pub should_run: bool,
    /// An existing pod may keep running on the node.
    pub should_continue_running: bool,
}

impl Placement {
    /// Extracts a template's constraints and adds the default DaemonSet tolerations.
    pub fn from_template(template: &Value) -> Self {
        let TemplateSpec { node_name, host_network, mut tolerations, .. } =
            TemplateSpec::from_template(template);
        tolerations.extend(
            default_tolerations(host_network).map(|(key, effect)| Toleration::exists(key, effect)),
        );
        let node_name = node_name.filter(|name| !name.is_empty());
        Self {
            node_name,
            affinity: RequiredNodeAffinity::from_pod_spec(&template["spec"]),
            tolerations,
        }
    }

    /// Checks a node against the template's node name, affinity and tolerations.
    pub fn eligibility(&self, node: &Node) -> Eligibility {
        let Meta { name, labels, .. } = &node.metadata;
        if self.node_name.as_ref().is_some_and(|required| required != name)
            || !self.affinity.matches(name, labels)
        {
            return Eligibility { should_run: false, should_continue_running: false };
        }
        let taints = &node.spec.taints;
        let should_run =
            untolerated(taints, &self.tolerations, &[NO_SCHEDULE, NO_EXECUTE]).is_none();
        Eligibility {
            should_run,
            should_continue_running: should_run
                || untolerated(taints, &self.tolerations, &[NO_EXECUTE]).is_none(),
        }
    }
}

/// Adds the default tolerations and pins the pod to `node`. It uses node affinity, so that the
/// scheduler still binds the pod.
pub fn pin_to_node(pod: &mut Value, node: &str) {
    let host_network = TemplateSpec::from_template(pod).host_network;
    let mut tolerations = pod["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
    for (key, effect) in default_tolerations(host_network) {
        let toleration = json!({ "key": key, "operator": "Exists", "effect": effect });
        // Overwrite a matching toleration: its `tolerationSeconds` would get the pod evicted.
        let is_same_taint = |existing: &&mut Value| {
            existing["key"] == key
                && existing["operator"] == "Exists"
                && existing["effect"] == effect
        };
        for existing in tolerations.iter_mut().filter(is_same_taint) {
            existing.clone_from(&toleration);
        }
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
    pod["spec"]["tolerations"] = json!(tolerations);
    let term =
        json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
    pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({ "nodeSelectorTerms": [term] });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(name: &str, taints: Value) -> Node {
        serde_json::from_value(json!({
            "metadata": {"name": name, "labels": {"disk": "ssd"}},
            "spec": {"taints": taints},
        }))
        .unwrap()
    }

    #[test]
    fn eligibility_depends_on_node_name_labels_affinity_and_taints() {
        let term = |key: &str, value: &str| {
            let terms =
                json!([{"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}]);
            json!({
                "affinity": {
                    "nodeAffinity": {
                        "requiredDuringSchedulingIgnoredDuringExecution": {
                            "nodeSelectorTerms": terms,
                        },
                    },
                },
            })
        };
        let taint = |key: &str, effect: &str| json!([{"key": key, "effect": effect}]);
        let cases = [
            (json!({}), json!([]), (true, true)),
            (json!({"nodeName": "other"}), json!([]), (false, false)),
            (json!({"nodeSelector": {"disk": "ssd"}}), json!([]), (true, true)),
            (json!({"nodeSelector": {"disk": "hdd"}}), json!([]), (false, false)),
            (term("disk", "ssd"), json!([]), (true, true)),
            (term("disk", "hdd"), json!([]), (false, false)),
            (json!({}), taint("x", "NoSchedule"), (false, true)),
            (json!({}), taint("x", "NoExecute"), (false, false)),
            (json!({}), taint("x", "PreferNoSchedule"), (true, true)),
            (json!({}), taint("node.kubernetes.io/not-ready", "NoExecute"), (true, true)),
            (json!({}), taint("node.kubernetes.io/unschedulable", "NoSchedule"), (true, true)),
            (
                json!({}),
                taint("node.kubernetes.io/network-unavailable", "NoSchedule"),
                (false, true),
            ),
            (
                json!({"hostNetwork": true}),
                taint("node.kubernetes.io/network-unavailable", "NoSchedule"),
                (true, true),
            ),
        ];
        for (spec, taints, (should_run, should_continue_running)) in cases {
            let actual = Placement::from_template(&json!({ "spec": spec }))
                .eligibility(&node("n", taints.clone()));
            assert_eq!(
                actual,
                Eligibility { should_run, should_continue_running },
                "{spec} {taints}"
            );
        }
    }

    #[test]
    fn unreachable_toleration_overrides_template_toleration_seconds() {
        let unlimited = json!({
            "key": "node.kubernetes.io/unreachable",
            "operator": "Exists",
            "effect": "NoExecute",
        });
        let mut limited = unlimited.clone();
        limited["tolerationSeconds"] = json!(300);
        let mut pod = json!({"spec": {"tolerations": [limited]}});
        pin_to_node(&mut pod, "n");
        assert_eq!(pod["spec"]["tolerations"][0], unlimited);
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), DEFAULT_TOLERATIONS.len());
    }

    #[test]
    fn pin_to_node_sets_target_node_and_is_idempotent() {
        let mut pod = json!({
            "spec": {
                "affinity": {
                    "nodeAffinity": {
                        "requiredDuringSchedulingIgnoredDuringExecution": {
                            "nodeSelectorTerms": [{}],
                        },
                    },
                },
            },
        });
        pin_to_node(&mut pod, "n");
        let pinned: crate::model::Pod = serde_json::from_value(pod.clone()).unwrap();
        assert_eq!(pinned.target_node(), "n");
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), DEFAULT_TOLERATIONS.len());
        let before = pod.clone();
        pin_to_node(&mut pod, "n");
        assert_eq!(pod, before);
    }
}

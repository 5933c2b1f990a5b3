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
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", NO_EXECUTE),
    ("node.kubernetes.io/unreachable", NO_EXECUTE),
    ("node.kubernetes.io/disk-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/memory-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/pid-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/unschedulable", NO_SCHEDULE),
];
/// The additional taint that `hostNetwork` pods tolerate.
const TOLERATED_BY_HOST_NETWORK: (&str, &str) =
    ("node.kubernetes.io/network-unavailable", NO_SCHEDULE);

fn tolerated(host_network: bool) -> impl Iterator<Item = (&'static str, &'static str)> {
    TOLERATED.into_iter().chain(host_network.then_some(TOLERATED_BY_HOST_NETWORK))
}

/// A node's eligibility for a DaemonSet's pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eligibility {
    /// A new pod should be created on the node.
    pub start: bool,
    /// An existing pod may keep running on the node.
    pub stay: bool,
}

impl Placement {
    /// Extracts a template's constraints and adds the default DaemonSet tolerations.
    pub fn from_template(template: &Value) -> Self {
        let TemplateSpec { node_name, host_network, mut tolerations, .. } =
            TemplateSpec::from_template(template);
        tolerations
            .extend(tolerated(host_network).map(|(key, effect)| Toleration::exists(key, effect)));
        let node_name = node_name.filter(|name| !name.is_empty());
        Self { node_name, affinity: RequiredNodeAffinity::of(&template["spec"]), tolerations }
    }

    /// Checks a node against the template's node name, affinity and tolerations.
    pub fn eligibility(&self, node: &Node) -> Eligibility {
        let Meta { name, labels, .. } = &node.metadata;
        if self.node_name.as_ref().is_some_and(|wanted| wanted != name)
            || !self.affinity.matches(name, labels)
        {
            return Eligibility { start: false, stay: false };
        }
        let taints = &node.spec.taints;
        let start = untolerated(taints, &self.tolerations, &[NO_SCHEDULE, NO_EXECUTE]).is_none();
        Eligibility {
            start,
            stay: start || untolerated(taints, &self.tolerations, &[NO_EXECUTE]).is_none(),
        }
    }
}

/// Adds the default tolerations and pins the pod to `node`. It uses node affinity, so that the
/// scheduler still binds the pod.
pub fn pin_to_node(pod: &mut Value, node: &str) {
    let host_network = TemplateSpec::from_template(pod).host_network;
    let mut tolerations = pod["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
    for (key, effect) in tolerated(host_network) {
        let toleration = json!({ "key": key, "operator": "Exists", "effect": effect });
        // Overwrite a matching toleration: its `tolerationSeconds` would get the pod evicted.
        let is_alike = |own: &&mut Value| {
            own["key"] == key && own["operator"] == "Exists" && own["effect"] == effect
        };
        for own in tolerations.iter_mut().filter(is_alike) {
            own.clone_from(&toleration);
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
        for (spec, taints, (start, stay)) in cases {
            let found = Placement::from_template(&json!({ "spec": spec }))
                .eligibility(&node("n", taints.clone()));
            assert_eq!(found, Eligibility { start, stay }, "{spec} {taints}");
        }
    }

    #[test]
    fn unreachable_toleration_overrides_template_toleration_seconds() {
        let for_ever = json!({
            "key": "node.kubernetes.io/unreachable",
            "operator": "Exists",
            "effect": "NoExecute",
        });
        let mut for_a_time = for_ever.clone();
        for_a_time["tolerationSeconds"] = json!(300);
        let mut pod = json!({"spec": {"tolerations": [for_a_time]}});
        pin_to_node(&mut pod, "n");
        assert_eq!(pod["spec"]["tolerations"][0], for_ever);
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), TOLERATED.len());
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
        let aimed: crate::model::Pod = serde_json::from_value(pod.clone()).unwrap();
        assert_eq!(aimed.target_node(), "n");
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), TOLERATED.len());
        let again = pod.clone();
        pin_to_node(&mut pod, "n");
        assert_eq!(pod, again);
    }
}

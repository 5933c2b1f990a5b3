//! Decides which nodes should run a DaemonSet's pod. No I/O.

use kontiki_api::{
    node_selector::RequiredNodeAffinity,
    taint::{NO_EXECUTE, NO_SCHEDULE, Toleration, untolerated},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{model::Meta, node_lifecycle::Node};

/// What of a template decides about nodes.
#[derive(Clone, Debug)]
pub struct Placement {
    node_name: Option<String>,
    affinity: RequiredNodeAffinity,
    tolerations: Vec<Toleration>,
}

/// What every pod of a DaemonSet tolerates: key and effect.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", NO_EXECUTE),
    ("node.kubernetes.io/unreachable", NO_EXECUTE),
    ("node.kubernetes.io/disk-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/memory-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/pid-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/unschedulable", NO_SCHEDULE),
];
/// What those in the node's own network tolerate besides.
const TOLERATED_BY_HOST_NETWORK: (&str, &str) = ("node.kubernetes.io/network-unavailable", NO_SCHEDULE);

fn tolerated(host_network: bool) -> impl Iterator<Item = (&'static str, &'static str)> {
    TOLERATED.into_iter().chain(host_network.then_some(TOLERATED_BY_HOST_NETWORK))
}

/// Whether a node gets a pod, and whether one that is there may stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eligibility {
    /// A pod is started there.
    pub start: bool,
    /// A pod that is there stays.
    pub stay: bool,
}

impl Placement {
    /// That of a template.
    pub fn of(template: &Value) -> Self {
        let spec = &template["spec"];
        let mut tolerations = Vec::<Toleration>::deserialize(&spec["tolerations"]).unwrap_or_default();
        tolerations.extend(tolerated(spec["hostNetwork"] == true).map(|(key, effect)| Toleration::exists(key, effect)));
        let node_name = spec["nodeName"].as_str().filter(|name| !name.is_empty()).map(str::to_owned);
        Self { node_name, affinity: RequiredNodeAffinity::of(spec), tolerations }
    }

    /// Whether a node suits.
    pub fn eligibility(&self, node: &Node) -> Eligibility {
        let Meta { name, labels, .. } = &node.metadata;
        if self.node_name.as_ref().is_some_and(|wanted| wanted != name) || !self.affinity.matches(name, labels) {
            return Eligibility { start: false, stay: false };
        }
        let taints = &node.spec.taints;
        let start = untolerated(taints, &self.tolerations, &[NO_SCHEDULE, NO_EXECUTE]).is_none();
        Eligibility { start, stay: start || untolerated(taints, &self.tolerations, &[NO_EXECUTE]).is_none() }
    }
}

/// Makes a pod one for that node alone: by affinity to the node's name, so that the scheduler still decides.
pub fn pin_to_node(pod: &mut Value, node: &str) {
    let host_network = pod["spec"]["hostNetwork"] == true;
    let mut tolerations = pod["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
    for (key, effect) in tolerated(host_network) {
        let toleration = json!({ "key": key, "operator": "Exists", "effect": effect });
        // The template's own may be for a time only, after which the pod would be evicted.
        let is_alike = |own: &&mut Value| own["key"] == key && own["operator"] == "Exists" && own["effect"] == effect;
        for own in tolerations.iter_mut().filter(is_alike) {
            own.clone_from(&toleration);
        }
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
    pod["spec"]["tolerations"] = json!(tolerations);
    let term = json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
    pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({ "nodeSelectorTerms": [term] });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(name: &str, taints: Value) -> Node {
        serde_json::from_value(json!({"metadata": {"name": name, "labels": {"disk": "ssd"}}, "spec": {"taints": taints}}))
            .unwrap()
    }

    #[test]
    fn nodes_suit_by_name_labels_affinity_and_taints() {
        let term = |key: &str, value: &str| {
            let terms = json!([{"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}]);
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}})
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
            (json!({}), taint("node.kubernetes.io/network-unavailable", "NoSchedule"), (false, true)),
            (json!({"hostNetwork": true}), taint("node.kubernetes.io/network-unavailable", "NoSchedule"), (true, true)),
        ];
        for (spec, taints, (start, stay)) in cases {
            let found = Placement::of(&json!({ "spec": spec })).eligibility(&node("n", taints.clone()));
            assert_eq!(found, Eligibility { start, stay }, "{spec} {taints}");
        }
    }

    #[test]
    fn a_node_that_is_out_of_reach_is_tolerated_for_ever_whatever_the_template_says() {
        let for_ever = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"});
        let mut for_a_time = for_ever.clone();
        for_a_time["tolerationSeconds"] = json!(300);
        let mut pod = json!({"spec": {"tolerations": [for_a_time]}});
        pin_to_node(&mut pod, "n");
        assert_eq!(pod["spec"]["tolerations"][0], for_ever);
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), TOLERATED.len());
    }

    #[test]
    fn a_pod_is_aimed_at_its_node_alone() {
        let mut pod = json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{}]}}}}});
        pin_to_node(&mut pod, "n");
        let aimed: crate::model::Pod = serde_json::from_value(pod.clone()).unwrap();
        assert_eq!(aimed.target_node(), "n");
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), TOLERATED.len());
        let again = pod.clone();
        pin_to_node(&mut pod, "n");
        assert_eq!(pod, again);
    }
}

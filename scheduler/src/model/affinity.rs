//! Affinities and spread constraints, parsed from a pod's spec.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/>

use kontiki_api::{
    node_selector::NodeSelectorTerm,
    selector::{LabelSelector, Requirement},
};
use serde_json::Value;

use super::{HOSTNAME, Labels, Node, ZONE, pod::Pod};

fn list<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    value.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().map(text).collect()
}

/// Reads the preferences of a pod's `affinity.nodeAffinity`, with their weights.
pub fn preferred_nodes(affinity: &Value) -> Vec<(i64, NodeSelectorTerm)> {
    let preferred = list(affinity, "/preferredDuringSchedulingIgnoredDuringExecution");
    preferred
        .map(|one| {
            (one["weight"].as_i64().unwrap_or(0), NodeSelectorTerm::parse(&one["preference"]))
        })
        .collect()
}

/// A parsed `PodAffinityTerm`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodTerm {
    /// Selects the other pods. `None` matches no pods.
    pub selector: Option<LabelSelector>,
    /// Namespaces of the pods to match. Defaults to the namespace of the pod that has the term, if
    /// there is no namespace selector.
    pub namespaces: Vec<String>,
    /// Selects additional namespaces.
    pub namespace_selector: Option<LabelSelector>,
    /// The node label whose value defines a topology domain.
    pub topology_key: String,
}

impl PodTerm {
    /// Reads a `PodAffinityTerm` of a pod in `namespace`.
    pub fn parse(term: &Value, namespace: &str) -> Self {
        let selector = |value: &Value| value.is_object().then(|| LabelSelector::from_value(value));
        let mut namespaces = texts(&term["namespaces"]);
        let namespace_selector = selector(&term["namespaceSelector"]);
        if namespaces.is_empty() && namespace_selector.is_none() {
            namespaces.push(namespace.to_owned());
        }
        Self {
            selector: selector(&term["labelSelector"]),
            namespaces,
            namespace_selector,
            topology_key: text(&term["topologyKey"]),
        }
    }

    /// Whether the term matches a pod's namespace and labels. `labels_of` returns a namespace's
    /// labels.
    pub fn matches<'a>(&self, pod: &Pod, labels_of: impl Fn(&str) -> Option<&'a Labels>) -> bool {
        let namespace = &pod.metadata.namespace;
        let inside = self.namespaces.contains(namespace)
            || self.namespace_selector.as_ref().is_some_and(|selector| {
                selector.is_empty()
                    || labels_of(namespace).is_some_and(|labels| selector.matches(labels))
            });
        inside && self.selects(pod)
    }

    /// Whether the term matches a pod's labels, ignoring its namespace.
    pub fn selects(&self, pod: &Pod) -> bool {
        self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.metadata.labels))
    }
}

/// Inter-pod affinity or anti-affinity.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodAffinity {
    /// Terms that must all be satisfied.
    pub required: Vec<PodTerm>,
    /// Preferred terms, with their weights.
    pub preferred: Vec<(i64, PodTerm)>,
}

impl PodAffinity {
    /// Reads `affinity.podAffinity` or `affinity.podAntiAffinity` of a pod in `namespace`.
    pub fn parse(affinity: &Value, namespace: &str) -> Self {
        let preferred = list(affinity, "/preferredDuringSchedulingIgnoredDuringExecution");
        let required = list(affinity, "/requiredDuringSchedulingIgnoredDuringExecution");
        Self {
            required: required.map(|term| PodTerm::parse(term, namespace)).collect(),
            preferred: preferred
                .map(|one| {
                    (
                        one["weight"].as_i64().unwrap_or(0),
                        PodTerm::parse(&one["podAffinityTerm"], namespace),
                    )
                })
                .collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.required.is_empty() && self.preferred.is_empty()
    }
}

/// A parsed `TopologySpreadConstraint`.
#[derive(Clone, Debug, PartialEq)]
pub struct SpreadConstraint {
    /// Maximum difference in matching pods between a domain and the domain with the fewest.
    pub max_skew: i64,
    /// The node label whose value defines a topology domain.
    pub topology_key: String,
    /// True for `whenUnsatisfiable: ScheduleAnyway`.
    pub soft: bool,
    /// Selects the pods to count, including `matchLabelKeys`.
    pub selector: LabelSelector,
    /// With fewer eligible domains than this, the global minimum is treated as 0.
    pub min_domains: usize,
    /// `nodeAffinityPolicy: Honor`: count only nodes that match the pod's node affinity.
    pub honors_affinity: bool,
    /// `nodeTaintsPolicy: Honor`: count only nodes whose taints the pod tolerates.
    pub honors_taints: bool,
}

impl SpreadConstraint {
    /// Reads a `TopologySpreadConstraint` of a pod with these labels.
    pub fn parse(constraint: &Value, labels: &Labels) -> Self {
        let mut requirements = Vec::new();
        for key in texts(&constraint["matchLabelKeys"]) {
            if let Some(value) = labels.get(&key) {
                requirements.push(Requirement::In(key, vec![value.clone()]));
            }
        }
        let selector = LabelSelector::from_value(&constraint["labelSelector"]);
        Self {
            max_skew: constraint["maxSkew"].as_i64().unwrap_or(1),
            topology_key: text(&constraint["topologyKey"]),
            soft: constraint["whenUnsatisfiable"] == "ScheduleAnyway",
            selector: selector.and(requirements),
            min_domains: constraint["minDomains"]
                .as_u64()
                .and_then(|count| usize::try_from(count).ok())
                .unwrap_or(1),
            honors_affinity: constraint["nodeAffinityPolicy"] != "Ignore",
            honors_taints: constraint["nodeTaintsPolicy"] == "Honor",
        }
    }

    /// Returns the default constraints for pods that have none: spread over hosts, and more loosely
    /// over zones.
    pub fn system_defaults(selector: &LabelSelector) -> Vec<Self> {
        let constraint = |topology_key: &str, max_skew| Self {
            max_skew,
            topology_key: topology_key.to_owned(),
            soft: true,
            selector: selector.clone(),
            min_domains: 1,
            honors_affinity: true,
            honors_taints: false,
        };
        vec![constraint(HOSTNAME, 3), constraint(ZONE, 5)]
    }

    /// Whether a node is eligible under the constraint's affinity and taint policies.
    pub fn counts(&self, pod: &Pod, node: &Node) -> bool {
        (!self.honors_affinity || pod.selects(node))
            && (!self.honors_taints || pod.untolerated(node).is_none())
    }
}

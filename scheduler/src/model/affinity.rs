//! Affinities and spread constraints, parsed from a pod's spec.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/>

use kontiki_api::{
    node_selector::NodeSelectorTerm,
    selector::{LabelSelector, Requirement},
};
use serde::Deserialize;
use serde_json::Value;

use super::{
    HOSTNAME, Labels, Node, ZONE,
    decode::{label_selector, lenient},
    pod::Pod,
};

/// A pod's `spec.affinity`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RawAffinity {
    #[serde(deserialize_with = "lenient")]
    pub node_affinity: RawNodeAffinity,
    #[serde(deserialize_with = "lenient")]
    pub pod_affinity: RawPodAffinity,
    #[serde(deserialize_with = "lenient")]
    pub pod_anti_affinity: RawPodAffinity,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RawNodeAffinity {
    #[serde(
        rename = "preferredDuringSchedulingIgnoredDuringExecution",
        deserialize_with = "lenient"
    )]
    preferred: Vec<RawPreferredTerm>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawPreferredTerm {
    #[serde(deserialize_with = "lenient")]
    weight: i64,
    preference: Value,
}

impl RawNodeAffinity {
    /// The preferred terms, with their weights.
    pub fn preferred_terms(&self) -> Vec<(i64, NodeSelectorTerm)> {
        self.preferred
            .iter()
            .map(|term| (term.weight, NodeSelectorTerm::parse(&term.preference)))
            .collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RawPodAffinity {
    #[serde(
        rename = "requiredDuringSchedulingIgnoredDuringExecution",
        deserialize_with = "lenient"
    )]
    required: Vec<PodAffinityTerm>,
    #[serde(
        rename = "preferredDuringSchedulingIgnoredDuringExecution",
        deserialize_with = "lenient"
    )]
    preferred: Vec<RawWeightedTerm>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawWeightedTerm {
    #[serde(deserialize_with = "lenient")]
    weight: i64,
    #[serde(deserialize_with = "lenient")]
    pod_affinity_term: PodAffinityTerm,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RawSpreadConstraint {
    #[serde(deserialize_with = "lenient")]
    max_skew: Option<i64>,
    #[serde(deserialize_with = "lenient")]
    topology_key: String,
    #[serde(deserialize_with = "lenient")]
    when_unsatisfiable: UnsatisfiableAction,
    #[serde(deserialize_with = "label_selector")]
    label_selector: Option<LabelSelector>,
    #[serde(deserialize_with = "lenient")]
    match_label_keys: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    min_domains: Option<usize>,
    #[serde(deserialize_with = "lenient")]
    node_affinity_policy: Option<NodeInclusionPolicy>,
    #[serde(deserialize_with = "lenient")]
    node_taints_policy: Option<NodeInclusionPolicy>,
}

#[derive(Default, PartialEq, Deserialize)]
enum UnsatisfiableAction {
    ScheduleAnyway,
    #[default]
    #[serde(other)]
    DoNotSchedule,
}

#[derive(PartialEq, Deserialize)]
enum NodeInclusionPolicy {
    Honor,
    Ignore,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodAffinityTerm {
    /// Selects the other pods. `None` matches no pods.
    #[serde(rename = "labelSelector", deserialize_with = "label_selector")]
    pub selector: Option<LabelSelector>,
    /// Namespaces of the pods to match. Defaults to the namespace of the pod that has the term, if
    /// there is no namespace selector.
    #[serde(deserialize_with = "lenient")]
    pub namespaces: Vec<String>,
    /// Selects additional namespaces.
    #[serde(deserialize_with = "label_selector")]
    pub namespace_selector: Option<LabelSelector>,
    /// The node label whose value defines a topology domain.
    #[serde(deserialize_with = "lenient")]
    pub topology_key: String,
}

impl PodAffinityTerm {
    /// Restricts a term that selects no namespaces to `namespace`, that of its pod.
    fn with_default_namespace(mut self, namespace: &str) -> Self {
        if self.namespaces.is_empty() && self.namespace_selector.is_none() {
            self.namespaces.push(namespace.to_owned());
        }
        self
    }

    /// Whether the term matches a pod's namespace and labels. `namespace_labels` returns a
    /// namespace's labels.
    pub fn matches<'a>(
        &self,
        pod: &Pod,
        namespace_labels: impl Fn(&str) -> Option<&'a Labels>,
    ) -> bool {
        let namespace = &pod.metadata.namespace;
        let matches_namespace = self.namespaces.contains(namespace)
            || self.namespace_selector.as_ref().is_some_and(|selector| {
                selector.is_empty()
                    || namespace_labels(namespace).is_some_and(|labels| selector.matches(labels))
            });
        matches_namespace && self.matches_labels(pod)
    }

    /// Whether the term matches a pod's labels, ignoring its namespace.
    pub fn matches_labels(&self, pod: &Pod) -> bool {
        self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.metadata.labels))
    }
}

/// Inter-pod affinity or anti-affinity.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodAffinity {
    /// Terms that must all be satisfied.
    pub required: Vec<PodAffinityTerm>,
    /// Preferred terms, with their weights.
    pub preferred: Vec<(i64, PodAffinityTerm)>,
}

impl PodAffinity {
    /// Reads `affinity.podAffinity` or `affinity.podAntiAffinity` of a pod in `namespace`.
    pub(super) fn new(raw: RawPodAffinity, namespace: &str) -> Self {
        let weighted = |term: RawWeightedTerm| {
            (term.weight, term.pod_affinity_term.with_default_namespace(namespace))
        };
        Self {
            required: raw
                .required
                .into_iter()
                .map(|term| term.with_default_namespace(namespace))
                .collect(),
            preferred: raw.preferred.into_iter().map(weighted).collect(),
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
    pub(super) fn new(raw: RawSpreadConstraint, labels: &Labels) -> Self {
        let mut requirements = Vec::new();
        for key in raw.match_label_keys {
            if let Some(value) = labels.get(&key) {
                requirements.push(Requirement::In(key, vec![value.clone()]));
            }
        }
        Self {
            max_skew: raw.max_skew.unwrap_or(1),
            topology_key: raw.topology_key,
            soft: raw.when_unsatisfiable == UnsatisfiableAction::ScheduleAnyway,
            selector: raw.label_selector.unwrap_or_default().and(requirements),
            min_domains: raw.min_domains.unwrap_or(1),
            honors_affinity: raw.node_affinity_policy != Some(NodeInclusionPolicy::Ignore),
            honors_taints: raw.node_taints_policy == Some(NodeInclusionPolicy::Honor),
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
    pub fn is_node_eligible(&self, pod: &Pod, node: &Node) -> bool {
        (!self.honors_affinity || pod.matches_node_affinity(node))
            && (!self.honors_taints || pod.untolerated_taint(node).is_none())
    }
}

//! Matches nodes against a node selector, or against a pod's `nodeSelector` and required node
//! affinity. A selector is parsed once and matched many times.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/>

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{
    object::Pointer,
    selector::{LabelSelector, LabelSource, Requirement},
};

/// The only node field supported in `matchFields`.
const NAME: &str = "metadata.name";

/// A parsed node selector term. An empty term matches no nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeSelectorTerm {
    labels: Vec<Requirement>,
    fields: Vec<Requirement>,
    matches_nothing: bool,
}

impl NodeSelectorTerm {
    /// Parses a term. One invalid requirement makes the term match no nodes.
    #[must_use]
    pub fn parse(term: &Value) -> Self {
        let read = |name: &str| -> Option<Vec<Requirement>> {
            list(&term[name]).map(requirement).collect()
        };
        let labels = read("matchExpressions");
        let fields = read("matchFields");
        let is_invalid = labels.is_none() || fields.is_none();
        let labels = labels.unwrap_or_default();
        let fields = fields.unwrap_or_default();
        Self {
            matches_nothing: is_invalid || labels.is_empty() && fields.is_empty(),
            labels,
            fields,
        }
    }

    /// Whether the node satisfies every requirement.
    #[must_use]
    pub fn matches(&self, name: &str, labels: &impl LabelSource) -> bool {
        !self.matches_nothing
            && LabelSelector::matches_all(&self.labels, labels)
            && LabelSelector::matches_all(&self.fields, &Field { name })
    }

    /// The node names that the term is restricted to, or `None` if it is unrestricted. Empty if the
    /// name requirements contradict each other.
    fn names(&self) -> Option<BTreeSet<&str>> {
        let name_sets = self.fields.iter().filter_map(|field| match field {
            Requirement::In(key, values) if key == NAME => {
                Some(values.iter().map(String::as_str).collect())
            }
            _ => None,
        });
        name_sets
            .reduce(|names: BTreeSet<&str>, others| names.intersection(&others).copied().collect())
    }
}

struct Field<'a> {
    name: &'a str,
}

impl LabelSource for Field<'_> {
    fn label(&self, key: &str) -> Option<&str> {
        (key == NAME).then_some(self.name)
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn requirement(expression: &Value) -> Option<Requirement> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let key = text(&expression["key"]);
    let values = list(&expression["values"]).map(text).collect::<Vec<_>>();
    let bound = || values.first().and_then(|value| value.parse().ok());
    Some(match expression["operator"].as_str()? {
        "In" => Requirement::In(key, values),
        "NotIn" => Requirement::NotIn(key, values),
        "Exists" => Requirement::Exists(key),
        "DoesNotExist" => Requirement::DoesNotExist(key),
        "Gt" => Requirement::GreaterThan(key, bound()?),
        "Lt" => Requirement::LessThan(key, bound()?),
        _ => return None,
    })
}

/// A parsed node selector, whose terms are ORed.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeSelector {
    terms: Vec<NodeSelectorTerm>,
}

impl NodeSelector {
    /// Returns `None` if `nodeSelectorTerms` is absent.
    #[must_use]
    pub fn parse(selector: &Value) -> Option<Self> {
        let terms = selector.get("nodeSelectorTerms")?;
        Some(Self { terms: list(terms).map(NodeSelectorTerm::parse).collect() })
    }

    /// Whether the node matches at least one term.
    #[must_use]
    pub fn matches(&self, name: &str, labels: &impl LabelSource) -> bool {
        self.terms.iter().any(|term| term.matches(name, labels))
    }
}

/// A pod's `nodeSelector` and required node affinity.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequiredNodeAffinity {
    labels: Vec<Requirement>,
    affinity: Option<NodeSelector>,
}

impl RequiredNodeAffinity {
    /// Parses the constraints from a pod spec.
    #[must_use]
    pub fn from_pod_spec(spec: &Value) -> Self {
        let to_requirement = |(key, value): (&String, &Value)| {
            Requirement::In(key.clone(), vec![value.as_str().unwrap_or_default().to_owned()])
        };
        let affinity =
            spec.at("/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution");
        Self {
            labels: spec["nodeSelector"]
                .as_object()
                .into_iter()
                .flatten()
                .map(to_requirement)
                .collect(),
            affinity: affinity.and_then(NodeSelector::parse),
        }
    }

    /// Whether the node matches both the node selector and the affinity.
    #[must_use]
    pub fn matches(&self, name: &str, labels: &impl LabelSource) -> bool {
        LabelSelector::matches_all(&self.labels, labels)
            && self.affinity.as_ref().is_none_or(|selector| selector.matches(name, labels))
    }

    /// The candidate node names, if every affinity term restricts `metadata.name`.
    #[must_use]
    pub fn names(&self) -> Option<BTreeSet<&str>> {
        let terms = &self.affinity.as_ref()?.terms;
        let names: Option<Vec<_>> = terms.iter().map(NodeSelectorTerm::names).collect();
        names.filter(|names| !names.is_empty()).map(|names| names.into_iter().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    fn labels() -> BTreeMap<String, String> {
        [("disk", "ssd"), ("cores", "8")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into()
    }

    fn affinity(terms: &Value) -> Value {
        json!({
            "affinity": {
                "nodeAffinity": {
                    "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
                },
            },
        })
    }

    #[test]
    fn node_selector_and_affinity_match_labels_and_names() {
        let label = |key: &str, operator: &str, values: &[&str]| {
            affinity(&json!([{
                "matchExpressions": [{"key": key, "operator": operator, "values": values}],
            }]))
        };
        let named = |name: &str| {
            affinity(
                &json!([{}, {"matchFields": [{"key": NAME, "operator": "In", "values": [name]}]}]),
            )
        };
        for (spec, is_met) in [
            (json!({}), true),
            (json!({"nodeSelector": {"disk": "ssd"}}), true),
            (json!({"nodeSelector": {"disk": "hdd"}}), false),
            (json!({"nodeSelector": {"zone": ""}}), false),
            (label("disk", "In", &["hdd", "ssd"]), true),
            (label("disk", "NotIn", &["ssd"]), false),
            (label("zone", "NotIn", &["a"]), true),
            (label("disk", "Exists", &[]), true),
            (label("disk", "DoesNotExist", &[]), false),
            (label("cores", "Gt", &["7"]), true),
            (label("cores", "Lt", &["8"]), false),
            (label("cores", "Gt", &["many"]), false),
            (label("disk", "Like", &["ssd"]), false),
            (named("n"), true),
            (named("other"), false),
            (affinity(&json!([{}])), false),
            (affinity(&json!([])), false),
        ] {
            assert_eq!(
                RequiredNodeAffinity::from_pod_spec(&spec).matches("n", &labels()),
                is_met,
                "{spec}"
            );
        }
    }

    #[test]
    fn candidate_names_are_returned_only_if_every_term_restricts_names() {
        let term = |names: &[&str]| {
            json!({
                "matchFields": [{"key": NAME, "operator": "In", "values": names}],
            })
        };
        let unrestricted = json!({"matchExpressions": [{"key": "disk", "operator": "Exists"}]});
        let both = json!({
            "matchFields": [term(&["a"])["matchFields"][0], term(&["b"])["matchFields"][0]],
        });
        for (terms, names) in [
            (json!([term(&["a"]), term(&["b"])]), Some(vec!["a", "b"])),
            (json!([term(&["a"]), unrestricted]), None),
            (json!([both]), Some(vec![])),
            (json!([]), None),
        ] {
            let expected = names.map(|names| names.into_iter().collect::<BTreeSet<_>>());
            assert_eq!(
                RequiredNodeAffinity::from_pod_spec(&affinity(&terms)).names(),
                expected,
                "{terms}"
            );
        }
    }
}

//! Label selectors, parsed once.

use serde::{Deserialize, Serialize};

use super::{Labels, open_enum};

/// A label selector. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub match_labels: Labels,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub match_expressions: Vec<Requirement>,
}

/// An entry of `matchExpressions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Requirement {
    pub key: String,
    pub operator: Operator,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
}

open_enum! {
    Operator { In, NotIn, Exists, DoesNotExist }
}

impl Requirement {
    /// Whether a label's value (`None` if absent) satisfies the requirement.
    pub fn matches(&self, label: Option<&str>) -> bool {
        let is_listed = || self.values.iter().any(|value| label == Some(value));
        match self.operator {
            Operator::In => is_listed(),
            Operator::NotIn => !is_listed(),
            Operator::Exists => label.is_some(),
            Operator::DoesNotExist => label.is_none(),
            Operator::Other(_) => false,
        }
    }
}

impl Selector {
    /// Whether the selector matches an object with these labels.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|requirement| {
                requirement.matches(labels.get(&requirement.key).map(String::as_str))
            })
    }

    /// Whether the selector has no requirements.
    pub fn is_empty(&self) -> bool {
        self.match_labels.is_empty() && self.match_expressions.is_empty()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn selector_evaluates_match_labels_and_match_expressions() {
        let labels = Labels::from([("app".to_owned(), "web".to_owned())]);
        let cases = [
            (json!({"matchLabels": {"app": "web"}}), true),
            (json!({"matchLabels": {"app": "db"}}), false),
            (
                json!({
                    "matchExpressions": [{"key": "app", "operator": "In", "values": ["web", "x"]}],
                }),
                true,
            ),
            (
                json!({
                    "matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}],
                }),
                false,
            ),
            (json!({"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}]}), true),
            (json!({"matchExpressions": [{"key": "tier", "operator": "Exists"}]}), false),
            (json!({}), true),
        ];
        for (selector, expected) in cases {
            let parsed: Selector = serde_json::from_value::<Value>(selector.clone())
                .and_then(serde_json::from_value)
                .unwrap();
            assert_eq!(parsed.matches(&labels), expected, "{selector}");
        }
    }
}

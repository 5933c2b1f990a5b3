//! Label and field selectors: parsed once, matched often.
//!
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#label-selectors>

use std::collections::BTreeMap;

use std::fmt;

use serde_json::Value;

mod fields;
mod label_parser;

pub use fields::{FieldSelector, FieldTerm};

/// An invalid label or field selector, with Kubernetes' message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("found '{token}', expected: {expected}")]
    UnexpectedToken { token: String, expected: &'static str },
    #[error("found '{token}' expected: '('")]
    MissingValueList { token: String },
    #[error("{path}: Invalid value: {value:?}: {detail}")]
    InvalidValue { path: String, value: String, detail: String },
    #[error("unable to parse requirement: {0}")]
    InvalidRequirement(Box<ParseError>),
    /// A term of a field selector has no operator.
    #[error("invalid selector: '{selector}'; can't understand '{term}'")]
    InvalidTerm { selector: String, term: String },
    #[error("invalid field selector: invalid escape sequence: {0}")]
    InvalidEscape(String),
    #[error("invalid field selector: unescaped character in value: {code_point}")]
    UnescapedCharacter { code_point: u32 },
}

/// A set of labels that a selector can be matched against.
pub trait LabelSource {
    fn label(&self, key: &str) -> Option<&str>;
}

impl LabelSource for BTreeMap<String, String> {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl LabelSource for crate::object::Labels {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key)
    }
}

/// The labels of a decoded object or pod template, as a JSON object of strings.
impl LabelSource for Value {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }
}

/// A requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// The label has one of these values.
    In(String, Vec<String>),
    /// The label is absent or has none of these values.
    NotIn(String, Vec<String>),
    Exists(String),
    DoesNotExist(String),
    /// The label's value is an integer greater than the given bound.
    GreaterThan(String, i64),
    /// The label's value is an integer less than the given bound.
    LessThan(String, i64),
}

impl Requirement {
    fn matches(&self, labels: &impl LabelSource) -> bool {
        let number = |key: &String| labels.label(key).and_then(|value| value.parse::<i64>().ok());
        let contains =
            |values: &[String], value: &str| values.iter().any(|candidate| candidate == value);
        match self {
            Self::In(key, values) => labels.label(key).is_some_and(|value| contains(values, value)),
            Self::NotIn(key, values) => {
                labels.label(key).is_none_or(|value| !contains(values, value))
            }
            Self::Exists(key) => labels.label(key).is_some(),
            Self::DoesNotExist(key) => labels.label(key).is_none(),
            Self::GreaterThan(key, bound) => number(key).is_some_and(|value| value > *bound),
            Self::LessThan(key, bound) => number(key).is_some_and(|value| value < *bound),
        }
    }
}

/// A conjunction of requirements. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
}

impl LabelSelector {
    /// Parses the text form: `a=b,c!=d,e in (f,g),h notin (i),j,!k`.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        label_parser::parse(text).map(|requirements| Self { requirements })
    }

    /// Reads a `LabelSelector` object, or a plain map such as a Service's selector.
    #[must_use]
    pub fn from_value(value: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let equal =
            |(key, value): (&String, &Value)| Requirement::In(key.clone(), vec![text(value)]);
        let structured = value.get("matchLabels").is_some_and(Value::is_object)
            || value.get("matchExpressions").is_some_and(Value::is_array);
        let plain = if structured { value.get("matchLabels") } else { Some(value) };
        let mut requirements: Vec<_> =
            plain.and_then(Value::as_object).into_iter().flatten().map(equal).collect();
        for expression in
            value.get("matchExpressions").and_then(Value::as_array).into_iter().flatten()
        {
            let key = text(&expression["key"]);
            let values = expression["values"].as_array().into_iter().flatten().map(text).collect();
            requirements.push(match expression["operator"].as_str() {
                Some("In") => Requirement::In(key, values),
                Some("NotIn") => Requirement::NotIn(key, values),
                Some("Exists") => Requirement::Exists(key),
                _ => Requirement::DoesNotExist(key),
            });
        }
        Self { requirements }
    }

    #[must_use]
    pub fn new(requirements: Vec<Requirement>) -> Self {
        Self { requirements }
    }

    /// Adds requirements to the selector.
    #[must_use]
    pub fn and(mut self, requirements: impl IntoIterator<Item = Requirement>) -> Self {
        self.requirements.extend(requirements);
        self
    }

    #[must_use]
    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }

    /// Whether the selector has no requirements, and so matches everything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    #[must_use]
    pub fn matches(&self, labels: &impl LabelSource) -> bool {
        Self::matches_all(&self.requirements, labels)
    }

    #[must_use]
    pub fn matches_all(requirements: &[Requirement], labels: &impl LabelSource) -> bool {
        requirements.iter().all(|requirement| requirement.matches(labels))
    }
}

/// Formats the text form, sorted by key.
impl fmt::Display for LabelSelector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |requirement: &Requirement| match requirement {
            Requirement::In(key, values) if values.len() == 1 => format!("{key}={}", values[0]),
            Requirement::In(key, values) => format!("{key} in ({})", join_sorted(values)),
            Requirement::NotIn(key, values) if values.len() == 1 => format!("{key}!={}", values[0]),
            Requirement::NotIn(key, values) => format!("{key} notin ({})", join_sorted(values)),
            Requirement::Exists(key) => key.clone(),
            Requirement::DoesNotExist(key) => format!("!{key}"),
            Requirement::GreaterThan(key, bound) => format!("{key}>{bound}"),
            Requirement::LessThan(key, bound) => format!("{key}<{bound}"),
        };
        let mut parts: Vec<String> = self.requirements.iter().map(text).collect();
        parts
            .sort_by(|left, right| left.trim_start_matches('!').cmp(right.trim_start_matches('!')));
        formatter.write_str(&parts.join(","))
    }
}

fn join_sorted(values: &[String]) -> String {
    values
        .iter()
        .map(String::as_str)
        .collect::<std::collections::BTreeSet<_>>()
        .into_iter()
        .collect::<Vec<_>>()
        .join(",")
}

/// Formats a `LabelSelector` like Go's `String()` method, for the messages and columns that use
/// that form.
#[must_use]
pub fn to_go_string(selector: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels: BTreeMap<_, _> = labels.map(|(key, value)| (key, text(value))).collect();
    let labels: String =
        labels.into_iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let requirement = |expression: &Value| {
        let values: Vec<String> =
            expression["values"].as_array().into_iter().flatten().map(text).collect();
        let key = text(&expression["key"]);
        let operator = text(&expression["operator"]);
        format!(
            "LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{}],}},",
            values.join(" ")
        )
    };
    let requirements: String =
        selector["matchExpressions"].as_array().into_iter().flatten().map(requirement).collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},\
         MatchExpressions:[]LabelSelectorRequirement{{{requirements}}},}}"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn labels(text: &str) -> BTreeMap<String, String> {
        text.split(',')
            .filter_map(|pair| pair.split_once('='))
            .map(|(k, v)| (k.into(), v.into()))
            .collect()
    }

    #[test]
    fn label_selectors_match_as_documented() {
        for (selector, set, expected) in [
            ("a=b", "a=b", true),
            ("a==b", "a=c", false),
            ("a!=b", "", true),
            ("a", "a=", true),
            ("!a", "a=1", false),
            ("a in (x, y),b notin (z)", "a=y", true),
            ("a in (x,y)", "", false),
            ("a notin (x)", "a=x", false),
            ("a>5", "a=6", true),
            ("a<5", "a=6", false),
            ("", "a=1", true),
        ] {
            assert_eq!(
                LabelSelector::parse(selector).unwrap().matches(&labels(set)),
                expected,
                "{selector} {set}"
            );
        }
    }

    #[test]
    fn plain_map_and_match_labels_parse_to_the_same_selector() {
        let plain = LabelSelector::from_value(&json!({"app": "nginx"}));
        let structured = LabelSelector::from_value(&json!({"matchLabels": {"app": "nginx"}}));
        assert_eq!(plain, structured);
        let expression =
            json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["nginx"]}]});
        assert!(!LabelSelector::from_value(&expression).matches(&labels("app=nginx")));
    }
}

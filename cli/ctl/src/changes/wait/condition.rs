//! Parses and evaluates the conditions of `wait --for`. Performs no I/O.

use anyhow::{Result, bail, ensure};
use kontiki_api::object::meta;
use serde_json::Value;

use crate::{
    jsonpath::{self, Template},
    object::{items, text},
};

/// A parsed value of `--for`.
pub enum Condition {
    /// The object exists.
    Create,
    /// The object is gone.
    Delete,
    /// An entry of `status.conditions` has the given type and status, compared case-insensitively.
    Status {
        type_: String,
        /// The expected status.
        status: String,
    },
    /// A field exists, or has a value.
    Field {
        /// Selects the field.
        path: Template,
        /// `None` accepts any value.
        value: Option<String>,
    },
}

impl Condition {
    /// Parses one value of the flag.
    pub fn parse(source: &str) -> Result<Self> {
        match source.split_once('=') {
            None if source.eq_ignore_ascii_case("create") => Ok(Self::Create),
            None if source.eq_ignore_ascii_case("delete") => Ok(Self::Delete),
            Some(("condition", rest)) if !rest.is_empty() => {
                let (type_, status) = rest.split_once('=').unwrap_or((rest, "true"));
                Ok(Self::Status { type_: type_.to_owned(), status: status.to_owned() })
            }
            Some(("jsonpath", rest)) => {
                let (path, value) = split_value(rest);
                let value = value.map(|value| value.trim_matches(['\'', '"']).trim().to_owned());
                ensure!(!path.is_empty(), "jsonpath expression cannot be empty");
                ensure!(
                    value.as_deref() != Some(""),
                    "jsonpath wait has to have a value after equal sign, like \
                     --for=jsonpath='{{.status.readyReplicas}}'=3"
                );
                Ok(Self::Field { path: Template::parse_relaxed(path)?, value })
            }
            _ => bail!("unrecognized condition: {source:?}"),
        }
    }

    /// Whether an existing object meets the condition.
    pub fn is_met(&self, object: &Value) -> Result<bool> {
        match self {
            Self::Create => Ok(true),
            Self::Delete => Ok(false),
            Self::Status { type_, status } => {
                let conditions = items(&object["status"]["conditions"]);
                let matched = conditions
                    .iter()
                    .find(|condition| text(&condition["type"]).eq_ignore_ascii_case(type_));
                Ok(matched.is_some_and(|matched| {
                    let observed = matched["observedGeneration"]
                        .as_i64()
                        .or(object["status"]["observedGeneration"].as_i64());
                    observed.is_none_or(|observed| observed >= meta::generation(object))
                        && text(&matched["status"]).eq_ignore_ascii_case(status)
                }))
            }
            Self::Field { path, value } => match (path.find(object)?.as_slice(), value) {
                ([], _) => Ok(false),
                ([_], None) => Ok(true),
                ([Value::Object(_) | Value::Array(_)], _) => {
                    bail!("jsonpath leads to a nested object or list which is not supported")
                }
                ([matched], Some(value)) => Ok(jsonpath::display(matched).trim() == value),
                _ => bail!("given jsonpath expression matches more than one value"),
            },
        }
    }
}

/// Splits at the first `=` outside the brackets of a filter.
fn split_value(source: &str) -> (&str, Option<&str>) {
    let mut depth = 0;
    for (index, character) in source.char_indices() {
        match character {
            '[' | '{' => depth += 1,
            ']' | '}' => depth -= 1,
            '=' if depth == 0 => return (&source[..index], Some(&source[index + 1..])),
            _ => {}
        }
    }
    (source, None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_are_evaluated_like_kubectl() {
        let conditions = json!([
            {"type": "Ready", "status": "True"},
            {"type": "Old", "status": "True", "observedGeneration": 1},
        ]);
        let object = json!({
            "metadata": {"generation": 2},
            "status": {"replicas": 3, "conditions": conditions},
        });
        let check = |source: &str| {
            Condition::parse(source).and_then(|condition| condition.is_met(&object)).ok()
        };
        for (source, expected) in [
            ("condition=ready", Some(true)),
            ("condition=Ready=false", Some(false)),
            ("condition=Old", Some(false)),
            ("jsonpath={.status.replicas}=3", Some(true)),
            ("jsonpath=.status.replicas='2'", Some(false)),
            ("jsonpath={.status.absent}", Some(false)),
            ("jsonpath={.status.conditions[?(@.type==\"Ready\")].status}=True", Some(true)),
            ("jsonpath={.status.conditions[*].status}=True", None),
            ("jsonpath={.status}=x", None),
            ("jsonpath={.status.replicas}=", None),
            ("ready", None),
        ] {
            assert_eq!(check(source), expected, "{source}");
        }
    }
}

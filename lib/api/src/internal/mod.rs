//! Formats values in messages as Kubernetes does: as its internal types, not as the versioned types
//! that clients send.
//!
//! kube-apiserver holds objects in unversioned types whose fields have Go names and their own
//! order, and are present even when unset. Clients see these types when a message quotes a whole
//! struct or shows a diff of two.
//!
//! The text file in this directory describes the types of v1.36, grouped by package. Each line is
//! one field: its name, its JSON name if that is not the same name with a lowercase initial, and
//! its shape. `*` marks a nullable field, `+` a field that is inlined into the enclosing type, and
//! `omit_empty` a field that is omitted when empty.

use std::{borrow::Cow, collections::HashMap, sync::LazyLock};

use serde_json::{Map, Value};
use similar::TextDiff;

const TABLE: &str = include_str!("kubernetes-1.36.txt");
/// Number of context lines in a diff.
const DIFF_CONTEXT_LINES: usize = 3;
/// Fields of the versioned PodSpec that the internal type stores in the pod's security context.
const SECURITY_CONTEXT_FIELDS: [&str; 5] =
    ["hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace", "hostUsers"];

struct Field {
    name: &'static str,
    /// The JSON name in the versioned API. Empty for a member of a union type.
    json_name: Cow<'static, str>,
    shape: &'static str,
    omit_empty: bool,
}

static TYPES: LazyLock<HashMap<&'static str, Vec<Field>>> = LazyLock::new(|| {
    let types = TABLE
        .trim_start_matches("type ")
        .split("\ntype ")
        .map(|text| text.split_once('\n').unwrap_or((text, "")));
    types.map(|(name, fields)| (name, fields.lines().filter_map(field).collect())).collect()
});

fn field(line: &'static str) -> Option<Field> {
    let mut tokens = line.split_ascii_whitespace();
    let name = tokens.next()?;
    let shape = tokens.next()?;
    let (name, json_name) = match name.split_once('=') {
        Some((name, json_name)) => (name, Cow::Borrowed(json_name)),
        None => (name, Cow::Owned(name[..1].to_lowercase() + &name[1..])),
    };
    Some(Field { name, json_name, shape, omit_empty: tokens.next().is_some() })
}

/// A value in Kubernetes' internal representation. Unlike JSON objects, structs preserve field
/// order.
#[derive(Debug, PartialEq)]
enum Internal {
    Scalar(Value),
    List(Vec<Internal>),
    Struct(Vec<(String, Internal)>),
}

impl Internal {
    fn convert(shape: &str, value: &Value) -> Self {
        if let Some(inner) = shape.strip_prefix('*') {
            return if value.is_null() {
                Self::Scalar(Value::Null)
            } else {
                Self::convert(inner, value)
            };
        }
        if let Some(item) = shape.strip_prefix("[]") {
            let items = value
                .as_array()
                .map(|items| items.iter().map(|value| Self::convert(item, value)).collect());
            return items.map_or(Self::Scalar(Value::Null), Self::List);
        }
        if let Some(item) = shape.strip_prefix("{}") {
            let members = |map: &Map<String, Value>| {
                map.iter().map(|(key, value)| (key.clone(), Self::convert(item, value))).collect()
            };
            return value
                .as_object()
                .map_or(Self::Scalar(Value::Null), |map| Self::Struct(members(map)));
        }
        match (shape, value) {
            ("string", Value::Null) => Self::Scalar("".into()),
            ("quantity", Value::Null) => Self::Scalar("0".into()),
            ("int", Value::Null) => Self::Scalar(0.into()),
            ("bool", Value::Null) => Self::Scalar(false.into()),
            _ => match TYPES.get(shape) {
                Some(fields) => Self::Struct(members(shape, fields, value)),
                None => Self::Scalar(value.clone()),
            },
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Scalar(value) => {
                matches!(value, Value::Null | Value::Bool(false)) || *value == 0 || *value == ""
            }
            Self::List(items) => items.is_empty(),
            Self::Struct(members) => members.is_empty(),
        }
    }

    /// Serializes as Go's JSON encoder does: indented if `depth` is set, otherwise compact.
    fn write(&self, depth: Option<usize>, text: &mut String) {
        let (open, close) = match self {
            Self::Scalar(value) => return text.push_str(&to_escaped_json(value)),
            Self::List(_) => ('[', ']'),
            Self::Struct(_) => ('{', '}'),
        };
        let new_line = |depth: Option<usize>, text: &mut String| {
            if let Some(depth) = depth {
                text.push('\n');
                text.extend(std::iter::repeat_n(' ', depth));
            }
        };
        let inner_depth = depth.map(|depth| depth + 1);
        text.push(open);
        let separate = |text: &mut String| {
            if !text.ends_with(open) {
                text.push(',');
            }
            new_line(inner_depth, text);
        };
        match self {
            Self::Scalar(_) => {}
            Self::List(items) => items.iter().for_each(|item| {
                separate(text);
                item.write(inner_depth, text);
            }),
            Self::Struct(members) => members.iter().for_each(|(name, member)| {
                separate(text);
                text.push_str(&to_escaped_json(&name.as_str().into()));
                text.push_str(if depth.is_some() { ": " } else { ":" });
                member.write(inner_depth, text);
            }),
        }
        if !self.is_empty() {
            new_line(depth, text);
        }
        text.push(close);
    }
}

fn members(shape: &str, fields: &[Field], value: &Value) -> Vec<(String, Internal)> {
    let moved;
    let value = if shape == "core.PodSpec" {
        moved = with_security_context(value);
        &moved
    } else {
        value
    };
    let mut members = Vec::with_capacity(fields.len());
    for field in fields {
        if field.name == "+" {
            // ObjectMeta is the only inlined struct that is nested (as `metadata`) in the versioned
            // type.
            let inner = if field.shape == "v1.ObjectMeta" { &value["metadata"] } else { value };
            if let Internal::Struct(inner) = Internal::convert(field.shape, inner) {
                members.extend(inner);
            }
            continue;
        }
        let member = match field.json_name.as_ref() {
            "" => union_member(field.shape, value),
            json_name => {
                Internal::convert(field.shape, value.get(json_name).unwrap_or(&Value::Null))
            }
        };
        if !(field.omit_empty && member.is_empty()) {
            members.push((field.name.to_owned(), member));
        }
    }
    members
}

/// Converts one member of a union type. The internal type has a separate field for each
/// alternative.
fn union_member(shape: &str, value: &Value) -> Internal {
    let has_shape = match shape.as_bytes() {
        [b'*', ..] => value.is_object(),
        [b'[', ..] => value.is_array(),
        _ => return Internal::Scalar((*value != Value::Bool(false)).into()),
    };
    Internal::convert(shape, if has_shape { value } else { &Value::Null })
}

fn with_security_context(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let Some(members) = spec.as_object_mut() else { return spec };
    let moved_fields = SECURITY_CONTEXT_FIELDS.map(|field| (field, members.remove(field)));
    let context = members.entry("securityContext").or_insert_with(|| Map::new().into());
    for (field, value) in moved_fields {
        context[field] = value.unwrap_or_default();
    }
    spec
}

/// Serializes to JSON with Go's HTML escaping.
#[must_use]
pub fn to_escaped_json(value: &Value) -> String {
    value.to_string().replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}

/// Formats a value for an error message. `shape` is a type from the table, such as `core.PodSpec`
/// or `[]core.ServicePort`.
#[must_use]
pub fn format_value(shape: &str, value: &Value) -> String {
    let mut text = String::new();
    Internal::convert(shape, value).write(None, &mut text);
    text
}

/// Returns a unified diff of two values of type `shape`, without the file header.
#[must_use]
pub fn unified_diff(shape: &str, old: &Value, new: &Value) -> String {
    let [old, new] = [old, new].map(|value| {
        let mut text = String::new();
        Internal::convert(shape, value).write(Some(0), &mut text);
        text + "\n"
    });
    TextDiff::from_lines(&old, &new).unified_diff().context_radius(DIFF_CONTEXT_LINES).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_referenced_types_are_in_the_table() {
        for field in TYPES.values().flatten() {
            let shape = field.shape.trim_start_matches(['*', '[', ']', '{', '}']);
            assert!(!shape.contains('.') || TYPES.contains_key(shape), "{shape}");
        }
    }

    #[test]
    fn structs_are_formatted_as_kubernetes_internal_types() {
        let source = json!({"persistentVolumeName": "a<b"});
        assert_eq!(
            format_value(
                "storage.VolumeAttachmentSpec",
                &json!({"attacher": "a.b", "nodeName": "n", "source": source})
            ),
            r#"{"Attacher":"a.b","Source":{"PersistentVolumeName":"a\u003cb","InlineVolumeSpec":null},"NodeName":"n"}"#
        );
        let template = format_value(
            "core.PodTemplateSpec",
            &json!({"metadata": {"labels": {"a": "b"}}, "spec": {"hostNetwork": true}}),
        );
        assert!(
            template.starts_with(r#"{"labels":{"a":"b"},"Spec":{"Volumes":null,"#),
            "{template}"
        );
        assert!(
            template.contains(r#""SecurityContext":{"HostNetwork":true,"HostPID":false,"#),
            "{template}"
        );
        let schema = json!({"items": {"type": "string"}, "additionalProperties": false});
        let schema = format_value("apiextensions.JSONSchemaProps", &schema);
        assert!(
            schema.contains(r#""Items":{"Schema":{"ID":"","#)
                && schema.contains(r#""JSONSchemas":null}"#),
            "{schema}"
        );
        assert!(
            schema.contains(r#""AdditionalProperties":{"Allows":false,"Schema":null}"#),
            "{schema}"
        );
    }

    #[test]
    fn diff_includes_context_lines() {
        let claim = |size: &str| {
            json!({
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": size}},
            })
        };
        assert_eq!(
            unified_diff("core.PersistentVolumeClaimSpec", &claim("1Gi"), &claim("2Gi")),
            "@@ -6,7 +6,7 @@\n  \"Resources\": {\n   \"Limits\": null,\n   \"Requests\": {\n\
             -   \"storage\": \"1Gi\"\n\
             +   \"storage\": \"2Gi\"\n   }\n  },\n  \"VolumeName\": \"\",\n"
        );
    }
}

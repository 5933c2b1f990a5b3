//! Validation of the keywords in a CRD schema: which ones Kubernetes supports, and in which
//! combinations.
//!
//! Takes the unparsed schema and returns a [`FieldError`] with Kubernetes' message for each error.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#validation>

use serde_json::{Map, Value};

use super::extensions;
use crate::check::Errors;
use crate::field::FieldError;

/// JSON Schema keywords that CRD schemas do not support.
const UNSUPPORTED: [&str; 6] =
    ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];
const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The TypeMeta and ObjectMeta properties of a root or embedded resource.
const META_FIELDS: [&str; 3] = ["metadata", "kind", "apiVersion"];

/// One level of a schema and its field path.
pub(super) struct SchemaNode<'a> {
    pub map: &'a Map<String, Value>,
    pub path: &'a str,
}

impl SchemaNode<'_> {
    /// Path of a keyword.
    pub fn keyword_path(&self, keyword: &str) -> String {
        format!("{}.{keyword}", self.path)
    }

    /// The keyword's value, unless it is absent or null.
    pub fn get(&self, keyword: &str) -> Option<&Value> {
        self.map.get(keyword).filter(|value| !value.is_null())
    }

    /// The keyword's value as a string, or the empty string.
    pub fn text(&self, keyword: &str) -> &str {
        self.get(keyword).and_then(Value::as_str).unwrap_or_default()
    }

    /// Whether the keyword is set to true.
    pub fn is_true(&self, keyword: &str) -> bool {
        self.get(keyword) == Some(&Value::Bool(true))
    }
}

/// Context inherited from the enclosing schema levels.
#[derive(Clone, Default)]
struct ParentContext {
    is_root: bool,
    is_inside_metadata: bool,
    /// If set, defaults are forbidden, and this is the reason given in the error.
    defaults_forbidden_reason: Option<String>,
}

/// Validates a schema recursively.
pub(super) fn check(schema: &Value, path: &str, errors: &mut Errors) {
    check_node(schema, path, &ParentContext { is_root: true, ..ParentContext::default() }, errors);
}

/// Whether the schema or a nested schema sets `$schema`, which CRDs do not support.
pub(super) fn has_schema_keyword(schema: &Value) -> bool {
    let Some(map) = schema.as_object() else { return false };
    let properties = map
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(_, inner)| inner);
    map.get("$schema").is_some_and(|value| !is_empty(value))
        || properties
            .chain(map.get("items"))
            .chain(map.get("additionalProperties"))
            .any(has_schema_keyword)
}

/// Whether Kubernetes can convert the schema to its structural representation. If not, the
/// structural checks are skipped.
pub(super) fn is_convertible_to_structural(schema: &Value) -> bool {
    let Some(map) = schema.as_object() else { return true };
    let is_set = |keyword: &&str| map.get(*keyword).is_some_and(|value| !is_empty(value));
    let items = map.get("items").unwrap_or(&Value::Null);
    let properties = map
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(_, inner)| inner);
    !UNSUPPORTED.iter().any(is_set)
        && !items.is_array()
        && properties
            .chain([items])
            .chain(map.get("additionalProperties"))
            .all(is_convertible_to_structural)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Object(map) => map.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::String(text) => text.is_empty(),
        _ => false,
    }
}

fn check_node(schema: &Value, path: &str, parent: &ParentContext, errors: &mut Errors) {
    let Some(map) = schema.as_object() else { return };
    let node = SchemaNode { map, path };
    check_standard_keywords(&node, parent, errors);
    let properties = map
        .get("properties")
        .and_then(Value::as_object)
        .filter(|properties| !properties.is_empty());
    if let Some(additional) = node.get("additionalProperties") {
        if properties.is_some() && *additional != true {
            let detail = "additionalProperties and properties are mutual exclusive";
            errors.push(FieldError::forbidden(node.keyword_path("additionalProperties"), detail));
        }
        let reason = "inside additionalProperties applying to object metadata";
        let defaults_forbidden_reason = if parent.is_inside_metadata {
            Some(reason.to_owned())
        } else {
            parent.defaults_forbidden_reason.clone()
        };
        let parent = ParentContext { is_root: false, defaults_forbidden_reason, ..parent.clone() };
        check_node(additional, &node.keyword_path("additionalProperties"), &parent, errors);
    }
    let child_context = ParentContext { is_root: false, ..parent.clone() };
    for (name, property) in properties.into_iter().flatten() {
        let path = format!("{path}.properties[{name}]");
        let is_meta_field = (parent.is_root || node.is_true("x-kubernetes-embedded-resource"))
            && META_FIELDS.contains(&name.as_str());
        if is_meta_field {
            let defaults_forbidden_reason = if parent.is_root {
                Some(format!("in top-level {name}"))
            } else {
                parent.defaults_forbidden_reason.clone()
            };
            check_node(
                property,
                &path,
                &ParentContext {
                    is_root: false,
                    is_inside_metadata: true,
                    defaults_forbidden_reason,
                },
                errors,
            );
        } else {
            check_node(property, &path, &child_context, errors);
        }
    }
    check_node(
        node.get("not").unwrap_or(&Value::Null),
        &node.keyword_path("not"),
        &child_context,
        errors,
    );
    for keyword in ["allOf", "oneOf", "anyOf"] {
        for (index, schema) in
            node.get(keyword).and_then(Value::as_array).into_iter().flatten().enumerate()
        {
            check_node(schema, &format!("{path}.{keyword}[{index}]"), &child_context, errors);
        }
    }
    check_node(
        node.get("items").unwrap_or(&Value::Null),
        &node.keyword_path("items"),
        &child_context,
        errors,
    );
    extensions::check(&node, errors);
}

/// Validates the standard keywords at one level.
fn check_standard_keywords(node: &SchemaNode<'_>, parent: &ParentContext, errors: &mut Errors) {
    let type_ = node.text("type");
    if !type_.is_empty() && !TYPES.contains(&type_) {
        errors.push(FieldError::not_supported(node.keyword_path("type"), &type_.into(), &TYPES));
    }
    if node.get("default").is_some()
        && let Some(reason) = &parent.defaults_forbidden_reason
    {
        errors.push(FieldError::forbidden(
            node.keyword_path("default"),
            format!("must not be set {reason}"),
        ));
    }
    for keyword in UNSUPPORTED
        .into_iter()
        .filter(|keyword| node.get(keyword).is_some_and(|value| !is_empty(value)))
    {
        errors.push(FieldError::forbidden(
            node.keyword_path(keyword),
            format!("{keyword} is not supported"),
        ));
    }
    if type_ == "null" {
        errors.push(FieldError::forbidden(
            node.keyword_path("type"),
            "type cannot be set to null, use nullable as an alternative",
        ));
    }
    if node.get("items").is_some_and(Value::is_array) {
        errors.push(FieldError::forbidden(
            node.keyword_path("items"),
            "items must be a schema object and not an array",
        ));
    }
    if parent.is_inside_metadata && node.is_true("x-kubernetes-embedded-resource") {
        let detail = "must not be used inside of resource meta";
        errors.push(FieldError::forbidden(
            node.keyword_path("x-kubernetes-embedded-resource"),
            detail,
        ));
    }
    if node.is_true("uniqueItems") {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.push(FieldError::forbidden(node.keyword_path("uniqueItems"), detail));
    }
}

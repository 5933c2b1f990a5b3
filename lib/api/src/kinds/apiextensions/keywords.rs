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
pub(super) struct Level<'a> {
    pub map: &'a Map<String, Value>,
    pub path: &'a str,
}

impl Level<'_> {
    /// Path of a keyword.
    pub fn at(&self, keyword: &str) -> String {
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
    pub fn is(&self, keyword: &str) -> bool {
        self.get(keyword) == Some(&Value::Bool(true))
    }
}

/// Context inherited from the enclosing schema levels.
#[derive(Clone, Default)]
struct ParentContext {
    is_root: bool,
    is_inside_metadata: bool,
    /// If set, defaults are forbidden, and this is the reason given in the error.
    no_defaults: Option<String>,
}

/// Validates a schema recursively.
pub(super) fn check(schema: &Value, path: &str, errors: &mut Errors) {
    level(schema, path, &ParentContext { is_root: true, ..ParentContext::default() }, errors);
}

/// Whether the schema or a nested schema sets `$schema`, which CRDs do not support.
pub(super) fn has_schema_keyword(schema: &Value) -> bool {
    let Some(map) = schema.as_object() else { return false };
    let members = map
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(_, inner)| inner);
    map.get("$schema").is_some_and(|value| !is_empty(value))
        || members
            .chain(map.get("items"))
            .chain(map.get("additionalProperties"))
            .any(has_schema_keyword)
}

/// Whether Kubernetes can convert the schema to its structural representation. If not, the
/// structural checks are skipped.
pub(super) fn is_readable(schema: &Value) -> bool {
    let Some(map) = schema.as_object() else { return true };
    let is_set = |word: &&str| map.get(*word).is_some_and(|value| !is_empty(value));
    let items = map.get("items").unwrap_or(&Value::Null);
    let members = map
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(_, inner)| inner);
    !UNSUPPORTED.iter().any(is_set)
        && !items.is_array()
        && members.chain([items]).chain(map.get("additionalProperties")).all(is_readable)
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

fn level(schema: &Value, path: &str, above: &ParentContext, errors: &mut Errors) {
    let Some(map) = schema.as_object() else { return };
    let here = Level { map, path };
    plain(&here, above, errors);
    let properties = map
        .get("properties")
        .and_then(Value::as_object)
        .filter(|properties| !properties.is_empty());
    if let Some(additional) = here.get("additionalProperties") {
        if properties.is_some() && *additional != true {
            let detail = "additionalProperties and properties are mutual exclusive";
            errors.push(FieldError::forbidden(here.at("additionalProperties"), detail));
        }
        let reason = "inside additionalProperties applying to object metadata";
        let no_defaults = if above.is_inside_metadata {
            Some(reason.to_owned())
        } else {
            above.no_defaults.clone()
        };
        let above = ParentContext { is_root: false, no_defaults, ..above.clone() };
        level(additional, &here.at("additionalProperties"), &above, errors);
    }
    let inner = ParentContext { is_root: false, ..above.clone() };
    for (name, property) in properties.into_iter().flatten() {
        let path = format!("{path}.properties[{name}]");
        let is_own = (above.is_root || here.is("x-kubernetes-embedded-resource"))
            && META_FIELDS.contains(&name.as_str());
        if is_own {
            let no_defaults = if above.is_root {
                Some(format!("in top-level {name}"))
            } else {
                above.no_defaults.clone()
            };
            level(
                property,
                &path,
                &ParentContext { is_root: false, is_inside_metadata: true, no_defaults },
                errors,
            );
        } else {
            level(property, &path, &inner, errors);
        }
    }
    level(here.get("not").unwrap_or(&Value::Null), &here.at("not"), &inner, errors);
    for word in ["allOf", "oneOf", "anyOf"] {
        for (index, schema) in
            here.get(word).and_then(Value::as_array).into_iter().flatten().enumerate()
        {
            level(schema, &format!("{path}.{word}[{index}]"), &inner, errors);
        }
    }
    level(here.get("items").unwrap_or(&Value::Null), &here.at("items"), &inner, errors);
    extensions::check(&here, errors);
}

/// Validates the standard keywords at one level.
fn plain(here: &Level<'_>, above: &ParentContext, errors: &mut Errors) {
    let type_ = here.text("type");
    if !type_.is_empty() && !TYPES.contains(&type_) {
        errors.push(FieldError::not_supported(here.at("type"), &type_.into(), &TYPES));
    }
    if let (Some(_), Some(reason)) = (here.get("default"), &above.no_defaults) {
        errors.push(FieldError::forbidden(here.at("default"), format!("must not be set {reason}")));
    }
    for word in
        UNSUPPORTED.into_iter().filter(|word| here.get(word).is_some_and(|value| !is_empty(value)))
    {
        errors.push(FieldError::forbidden(here.at(word), format!("{word} is not supported")));
    }
    if type_ == "null" {
        errors.push(FieldError::forbidden(
            here.at("type"),
            "type cannot be set to null, use nullable as an alternative",
        ));
    }
    if here.get("items").is_some_and(Value::is_array) {
        errors.push(FieldError::forbidden(
            here.at("items"),
            "items must be a schema object and not an array",
        ));
    }
    if above.is_inside_metadata && here.is("x-kubernetes-embedded-resource") {
        let detail = "must not be used inside of resource meta";
        errors.push(FieldError::forbidden(here.at("x-kubernetes-embedded-resource"), detail));
    }
    if here.is("uniqueItems") {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.push(FieldError::forbidden(here.at("uniqueItems"), detail));
    }
}

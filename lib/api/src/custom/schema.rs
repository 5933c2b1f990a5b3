//! A CRD's `openAPIV3Schema`, parsed into a tree for repeated traversal by pruning, defaulting and
//! validation.
//!
//! Parses JSON into a [`Schema`] with compiled patterns. `structural.rs` checks separately whether
//! the schema is structural. Parsing never rejects a schema that passed API validation.

use std::{collections::BTreeMap, fmt};

use kontiki_cel::{Regexp, compile_regexp};
use serde_json::{Map, Value, json};

use super::formats;
use crate::{internal, path::Path};

/// A schema node.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    /// `object`, `array`, `string`, `integer`, `number`, `boolean` or empty.
    pub type_: String,
    /// Shown by `kubectl explain`.
    pub description: String,
    pub title: String,
    pub properties: BTreeMap<String, Schema>,
    /// `additionalProperties`.
    pub additional: Additional,
    /// The schema of an array's items.
    pub items: Option<Box<Schema>>,
    pub nullable: bool,
    pub default: Option<Value>,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub preserve_unknown_fields: bool,
    /// `x-kubernetes-embedded-resource`.
    pub embedded_resource: bool,
    /// `x-kubernetes-int-or-string`.
    pub int_or_string: bool,
    /// `x-kubernetes-list-type`.
    pub list_type: String,
    /// `x-kubernetes-list-map-keys`.
    pub list_map_keys: Vec<String>,
    /// `x-kubernetes-map-type`.
    pub map_type: String,
    /// Validation constraints.
    pub constraints: Constraints,
    /// `x-kubernetes-validations`.
    pub rules: Vec<Rule>,
    /// Whether server-side apply accepts undeclared fields, because this node or an ancestor
    /// preserves unknown fields.
    pub apply_preserves_unknown: bool,
}

/// The value of `additionalProperties`.
#[derive(Clone, Debug, Default)]
pub enum Additional {
    #[default]
    Unset,
    /// The boolean form.
    Any(bool),
    /// The schema of a map's values.
    Schema(Box<Schema>),
}

/// The OpenAPI validation constraints of a schema node.
#[derive(Clone, Debug, Default)]
pub struct Constraints {
    /// Such as `date-time`.
    pub format: String,
    pub maximum: Option<f64>,
    pub exclusive_maximum: bool,
    pub minimum: Option<f64>,
    pub exclusive_minimum: bool,
    pub multiple_of: Option<f64>,
    /// In code points.
    pub max_length: Option<u64>,
    /// In code points.
    pub min_length: Option<u64>,
    /// The source of the regular expression.
    pub pattern: String,
    /// The compiled `pattern`; `None` if it is empty or malformed.
    pub regex: Option<Regexp>,
    pub max_items: Option<u64>,
    pub min_items: Option<u64>,
    pub max_properties: Option<u64>,
    pub min_properties: Option<u64>,
    pub required: Vec<String>,
    /// The allowed values; empty if unrestricted.
    pub enum_: Vec<Value>,
    pub all_of: Vec<Schema>,
    pub any_of: Vec<Schema>,
    pub one_of: Vec<Schema>,
    pub not: Option<Box<Schema>>,
}

/// An entry of `x-kubernetes-validations`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// The CEL expression.
    pub rule: String,
    /// The error message if the rule fails.
    pub message: String,
    /// A CEL expression that computes the error message.
    pub message_expression: String,
    /// The reason in the Status cause, such as `FieldValueInvalid`.
    pub reason: String,
    /// Relative path of the field that the error is reported on.
    pub field_path: String,
    /// Whether `oldSelf` is a CEL optional, so that the rule also runs on create.
    pub optional_old_self: Option<bool>,
}

/// Formats the rule as Kubernetes does in errors.
impl fmt::Display for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = Some(&self.reason).filter(|reason| !reason.is_empty());
        let rule = json!({
            "rule": self.rule,
            "message": self.message,
            "messageExpression": self.message_expression,
            "reason": reason,
            "fieldPath": self.field_path,
            "optionalOldSelf": self.optional_old_self,
        });
        formatter.write_str(&internal::format_value("apiextensions.ValidationRule", &rule))
    }
}

fn text(map: &Map<String, Value>, name: &str) -> String {
    map.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn flag(map: &Map<String, Value>, name: &str) -> bool {
    map.get(name).and_then(Value::as_bool).unwrap_or(false)
}

fn strings(map: &Map<String, Value>, name: &str) -> Vec<String> {
    let items = map.get(name).and_then(Value::as_array).into_iter().flatten();
    items.filter_map(|item| item.as_str().map(str::to_owned)).collect()
}

impl Schema {
    /// Parses a schema. Malformed keywords are treated as unset.
    #[must_use]
    pub fn parse(value: &Value) -> Self {
        let Some(map) = value.as_object() else { return Self::default() };
        let properties = map.get("properties").and_then(Value::as_object).into_iter().flatten();
        let mut schema = Self {
            type_: text(map, "type"),
            description: text(map, "description"),
            title: text(map, "title"),
            properties: properties
                .map(|(name, schema)| (name.clone(), Self::parse(schema)))
                .collect(),
            additional: match map.get("additionalProperties") {
                None | Some(Value::Null) => Additional::Unset,
                Some(Value::Bool(any)) => Additional::Any(*any),
                Some(schema) => Additional::Schema(Box::new(Self::parse(schema))),
            },
            items: map
                .get("items")
                .filter(|items| items.is_object())
                .map(|items| Box::new(Self::parse(items))),
            nullable: flag(map, "nullable"),
            default: map.get("default").filter(|default| !default.is_null()).cloned(),
            preserve_unknown_fields: flag(map, "x-kubernetes-preserve-unknown-fields"),
            embedded_resource: flag(map, "x-kubernetes-embedded-resource"),
            int_or_string: flag(map, "x-kubernetes-int-or-string"),
            list_type: text(map, "x-kubernetes-list-type"),
            list_map_keys: strings(map, "x-kubernetes-list-map-keys"),
            map_type: text(map, "x-kubernetes-map-type"),
            constraints: Constraints::parse(map),
            rules: map
                .get("x-kubernetes-validations")
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .map(Rule::parse)
                .collect(),
            apply_preserves_unknown: false,
        };
        if schema.preserve_unknown_fields {
            schema.preserve_unknown_for_apply();
        }
        schema
    }

    /// Lets server-side apply manage undeclared fields, at any depth.
    pub(super) fn preserve_unknown_for_apply(&mut self) {
        self.apply_preserves_unknown = true;
        self.properties.values_mut().for_each(Self::preserve_unknown_for_apply);
        self.items.iter_mut().for_each(|items| items.preserve_unknown_for_apply());
        if let Additional::Schema(values) = &mut self.additional {
            values.preserve_unknown_for_apply();
        }
    }

    /// Extends `path` by `name`, as a property or as a map key.
    pub(super) fn child_path<'a>(&self, path: &'a Path<'a>, name: &'a str) -> Path<'a> {
        if self.properties.contains_key(name) {
            Path::Field(path, name)
        } else {
            Path::Key(path, name)
        }
    }

    /// Schema of a field: a property, or the map's values.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<&Self> {
        self.properties.get(name).or(match &self.additional {
            Additional::Schema(schema) => Some(schema),
            Additional::Unset | Additional::Any(_) => None,
        })
    }

    /// The enforced format; empty if the format is unknown for the type.
    #[must_use]
    pub fn format(&self) -> &str {
        let format = self.constraints.format.as_str();
        if !format.is_empty() && formats::is_known(&self.type_, format) { format } else { "" }
    }

    /// The direct child schemas, including those in `allOf`, `anyOf`, `oneOf` and `not`.
    pub fn children(&self) -> impl Iterator<Item = &Self> {
        let additional = match &self.additional {
            Additional::Schema(schema) => Some(schema.as_ref()),
            Additional::Unset | Additional::Any(_) => None,
        };
        let constraints = &self.constraints;
        let combined = constraints
            .all_of
            .iter()
            .chain(&constraints.any_of)
            .chain(&constraints.one_of)
            .chain(constraints.not.as_deref());
        self.properties.values().chain(additional).chain(self.items.as_deref()).chain(combined)
    }
}

impl Constraints {
    fn parse(map: &Map<String, Value>) -> Self {
        let number = |name: &str| map.get(name).and_then(Value::as_f64);
        let count = |name: &str| map.get(name).and_then(Value::as_u64);
        let schemas = |name: &str| -> Vec<Schema> {
            map.get(name)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .map(Schema::parse)
                .collect()
        };
        let pattern = text(map, "pattern");
        Self {
            format: text(map, "format"),
            maximum: number("maximum"),
            exclusive_maximum: flag(map, "exclusiveMaximum"),
            minimum: number("minimum"),
            exclusive_minimum: flag(map, "exclusiveMinimum"),
            multiple_of: number("multipleOf"),
            max_length: count("maxLength"),
            min_length: count("minLength"),
            regex: if pattern.is_empty() { None } else { compile_regexp(&pattern).ok() },
            pattern,
            max_items: count("maxItems"),
            min_items: count("minItems"),
            max_properties: count("maxProperties"),
            min_properties: count("minProperties"),
            required: strings(map, "required"),
            enum_: map.get("enum").and_then(Value::as_array).cloned().unwrap_or_default(),
            all_of: schemas("allOf"),
            any_of: schemas("anyOf"),
            one_of: schemas("oneOf"),
            not: map
                .get("not")
                .filter(|not| not.is_object())
                .map(|not| Box::new(Schema::parse(not))),
        }
    }
}

impl Rule {
    fn parse(value: &Value) -> Self {
        let string =
            |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        Self {
            rule: string("rule"),
            message: string("message"),
            message_expression: string("messageExpression"),
            reason: string("reason"),
            field_path: string("fieldPath"),
            optional_old_self: value.get("optionalOldSelf").and_then(Value::as_bool),
        }
    }
}

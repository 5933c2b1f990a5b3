//! Checks that a schema is structural: every value has one type, declared outside `allOf`, `anyOf`,
//! `oneOf` and `not`.
//!
//! Returns a sorted list with a [`FieldError`] for each violation. A CRD with a violation is
//! rejected; one that is already stored gets the `NonStructuralSchema` condition.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#specifying-a-structural-schema>

use serde_json::Value;

use super::schema::{Additional, Constraints, Schema};
use crate::{field::FieldError, object::Pointer};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Returns the schema's violations of the structural rules, sorted.
#[must_use]
pub fn validate(path: &str, schema: &Schema) -> Vec<FieldError> {
    let mut errors = Vec::new();
    check_invariants(schema, Level::Root, path, &mut errors);
    check_completeness(&schema.constraints, schema, path, path, &mut errors);
    errors.sort_by_key(ToString::to_string);
    errors
}

fn property_path(path: &str, name: &str) -> String {
    format!("{path}.properties[{name}]")
}

fn check_invariants(schema: &Schema, level: Level, path: &str, errors: &mut Vec<FieldError>) {
    if schema.type_ == "array" && schema.items.is_none() {
        errors.push(FieldError::required(format!("{path}.items"), "must be specified"));
    }
    if let Some(items) = &schema.items {
        check_invariants(items, Level::Item, &format!("{path}.items"), errors);
    }
    for (name, field) in &schema.properties {
        check_invariants(field, Level::Field, &property_path(path, name), errors);
    }
    if !matches!(schema.additional, Additional::Unset) && level == Level::Root {
        errors.push(FieldError::forbidden(
            format!("{path}.additionalProperties"),
            "must not be used at the root",
        ));
    }
    if let Additional::Schema(values) = &schema.additional {
        check_invariants(values, Level::Field, &format!("{path}.additionalProperties"), errors);
    }
    check_extensions(schema, path, errors);
    let first_all_of = schema
        .constraints
        .all_of
        .first()
        .is_some_and(|first| is_int_or_string(&first.constraints.any_of));
    check_constraints(
        &schema.constraints,
        is_int_or_string(&schema.constraints.any_of),
        first_all_of,
        path,
        errors,
    );
    check_type(schema, level, path, errors);
    let has_metadata = level == Level::Root || schema.embedded_resource;
    for name in ["kind", "apiVersion"] {
        if let Some(field) =
            schema.properties.get(name).filter(|field| has_metadata && field.type_ != "string")
        {
            let field_path = format!("{}.type", property_path(path, name));
            errors.push(FieldError::invalid(
                field_path,
                &field.type_.as_str().into(),
                "must be string",
            ));
        }
    }
    if let Some(metadata) = schema.properties.get("metadata") {
        check_metadata(metadata, has_metadata, level, &property_path(path, "metadata"), errors);
    }
    if schema.embedded_resource && !schema.preserve_unknown_fields && schema.properties.is_empty() {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
                      x-kubernetes-preserve-unknown-fields";
        errors.push(FieldError::required(format!("{path}.properties"), detail));
    }
}

fn check_extensions(schema: &Schema, path: &str, errors: &mut Vec<FieldError>) {
    let detail = "must be false if x-kubernetes-int-or-string is true";
    if schema.int_or_string && schema.preserve_unknown_fields {
        errors.push(FieldError::invalid(
            format!("{path}.x-kubernetes-preserve-unknown-fields"),
            &true.into(),
            detail,
        ));
    }
    if schema.int_or_string && schema.embedded_resource {
        errors.push(FieldError::invalid(
            format!("{path}.x-kubernetes-embedded-resource"),
            &true.into(),
            detail,
        ));
    }
}

fn check_type(schema: &Schema, level: Level, path: &str, errors: &mut Vec<FieldError>) {
    let field_path = format!("{path}.type");
    if schema.embedded_resource && schema.type_ != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        errors.push(if schema.type_.is_empty() {
            FieldError::required(field_path.clone(), detail)
        } else {
            FieldError::invalid(field_path.clone(), &schema.type_.as_str().into(), detail)
        });
    } else if schema.type_.is_empty() && !schema.int_or_string && !schema.preserve_unknown_fields {
        let detail = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.push(FieldError::required(field_path.clone(), detail));
    }
    if schema.embedded_resource && !matches!(schema.additional, Additional::Unset) {
        let detail = "must not be used if x-kubernetes-embedded-resource is set";
        errors.push(FieldError::forbidden(format!("{path}.additionalProperties"), detail));
    }
    if level == Level::Root && !schema.type_.is_empty() && schema.type_ != "object" {
        errors.push(FieldError::invalid(
            field_path,
            &schema.type_.as_str().into(),
            "must be object at the root",
        ));
    }
}

fn check_metadata(
    metadata: &Schema,
    required: bool,
    level: Level,
    path: &str,
    errors: &mut Vec<FieldError>,
) {
    if required && metadata.type_ != "object" {
        errors.push(FieldError::invalid(
            format!("{path}.type"),
            &metadata.type_.as_str().into(),
            "must be object",
        ));
    }
    let only_names =
        metadata.properties.keys().all(|name| matches!(name.as_str(), "name" | "generateName"));
    let bare = metadata.items.is_none()
        && matches!(metadata.additional, Additional::Unset)
        && !metadata.nullable
        && !metadata.preserve_unknown_fields
        && !metadata.embedded_resource
        && !metadata.int_or_string
        && metadata.description.is_empty()
        && metadata.title.is_empty()
        && metadata.rules.is_empty()
        && metadata.constraints.is_empty();
    if level == Level::Root && !(only_names && bare) {
        let detail = "must not specify anything other than name and generateName, but metadata is \
                      implicitly specified";
        errors.push(FieldError::forbidden(path, detail));
    }
}

/// Whether this is the int-or-string `anyOf`, the only one that may specify types.
fn is_int_or_string(any_of: &[Schema]) -> bool {
    let bare = |schema: &Schema, type_: &str| {
        schema.type_ == type_ && schema.constraints.is_empty() && schema.properties.is_empty()
    };
    matches!(any_of, [first, second] if bare(first, "integer") && bare(second, "string"))
}

impl Constraints {
    /// Whether there are no constraints.
    fn is_empty(&self) -> bool {
        let numbers = [self.maximum, self.minimum, self.multiple_of];
        let counts = [
            self.max_length,
            self.min_length,
            self.max_items,
            self.min_items,
            self.max_properties,
            self.min_properties,
        ];
        self.format.is_empty()
            && self.pattern.is_empty()
            && numbers.iter().all(Option::is_none)
            && counts.iter().all(Option::is_none)
            && self.required.is_empty()
            && self.enum_.is_empty()
            && self.all_of.is_empty()
            && self.any_of.is_empty()
            && self.one_of.is_empty()
            && self.not.is_none()
    }
}

fn check_constraints(
    constraints: &Constraints,
    skip_any_of: bool,
    skip_first_all_of: bool,
    path: &str,
    errors: &mut Vec<FieldError>,
) {
    if !skip_any_of {
        for (index, schema) in constraints.any_of.iter().enumerate() {
            check_nested(schema, false, &format!("{path}.anyOf[{index}]"), errors);
        }
    }
    for (index, schema) in constraints.all_of.iter().enumerate() {
        check_nested(
            schema,
            skip_first_all_of && index == 0,
            &format!("{path}.allOf[{index}]"),
            errors,
        );
    }
    for (index, schema) in constraints.one_of.iter().enumerate() {
        check_nested(schema, false, &format!("{path}.oneOf[{index}]"), errors);
    }
    if let Some(schema) = &constraints.not {
        check_nested(schema, false, &format!("{path}.not"), errors);
    }
    if !constraints.pattern.is_empty()
        && let Err(error) = kontiki_cel::compile_regexp(&constraints.pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.push(FieldError::invalid(
            format!("{path}.pattern"),
            &constraints.pattern.as_str().into(),
            detail,
        ));
    }
}

/// A schema inside `allOf`, `anyOf`, `oneOf` or `not` may only add constraints, not declare
/// structure.
fn check_nested(schema: &Schema, skip_any_of: bool, path: &str, errors: &mut Vec<FieldError>) {
    check_constraints(&schema.constraints, skip_any_of, false, path, errors);
    if let Some(items) = &schema.items {
        check_nested(items, false, &format!("{path}.items"), errors);
    }
    for (name, field) in &schema.properties {
        check_nested(field, false, &property_path(path, name), errors);
    }
    let forbidden = [
        (!schema.type_.is_empty(), "type", "must be empty to be structural"),
        (
            !matches!(schema.additional, Additional::Unset),
            "additionalProperties",
            "must be undefined to be structural",
        ),
        (schema.default.is_some(), "default", "must be undefined to be structural"),
        (!schema.title.is_empty(), "title", "must be empty to be structural"),
        (!schema.description.is_empty(), "description", "must be empty to be structural"),
        (schema.nullable, "nullable", "must be false to be structural"),
        (
            schema.preserve_unknown_fields,
            "x-kubernetes-preserve-unknown-fields",
            "must be false to be structural",
        ),
        (
            schema.embedded_resource,
            "x-kubernetes-embedded-resource",
            "must be false to be structural",
        ),
        (schema.int_or_string, "x-kubernetes-int-or-string", "must be false to be structural"),
        (
            !schema.list_map_keys.is_empty(),
            "x-kubernetes-list-map-keys",
            "must be empty to be structural",
        ),
        (
            !schema.list_type.is_empty(),
            "x-kubernetes-list-type",
            "must be undefined to be structural",
        ),
        (
            !schema.map_type.is_empty(),
            "x-kubernetes-map-type",
            "must be undefined to be structural",
        ),
        (!schema.rules.is_empty(), "x-kubernetes-validations", "must be empty to be structural"),
    ];
    for (is_violated, field, detail) in forbidden {
        if is_violated {
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }
    if schema.properties.contains_key("metadata") {
        errors.push(FieldError::forbidden(
            property_path(path, "metadata"),
            "must not be specified in a nested context",
        ));
    }
}

/// Checks that each field constrained inside `allOf`, `anyOf`, `oneOf` or `not` is also declared
/// outside. This is enforced only for those keywords at the root.
fn check_completeness(
    constraints: &Constraints,
    structure: &Schema,
    nested_path: &str,
    structure_path: &str,
    errors: &mut Vec<FieldError>,
) {
    if let Some(schema) = &constraints.not {
        check_nested_completeness(
            schema,
            Some(structure),
            &format!("{nested_path}.not"),
            structure_path,
            errors,
        );
    }
    for (name, schemas) in [
        ("allOf", &constraints.all_of),
        ("anyOf", &constraints.any_of),
        ("oneOf", &constraints.one_of),
    ] {
        for (index, schema) in schemas.iter().enumerate() {
            check_nested_completeness(
                schema,
                Some(structure),
                &format!("{nested_path}.{name}[{index}]"),
                structure_path,
                errors,
            );
        }
    }
}

fn check_nested_completeness(
    schema: &Schema,
    structure: Option<&Schema>,
    nested_path: &str,
    structure_path: &str,
    errors: &mut Vec<FieldError>,
) {
    let Some(structure) = structure else {
        errors.push(FieldError::required(
            structure_path,
            format!("because it is defined in {nested_path}"),
        ));
        return;
    };
    check_completeness(&schema.constraints, structure, nested_path, structure_path, errors);
    if let Some(items) = &schema.items {
        check_nested_completeness(
            items,
            structure.items.as_deref(),
            &format!("{nested_path}.items"),
            &format!("{structure_path}.items"),
            errors,
        );
    }
    for (name, field) in &schema.properties {
        check_nested_completeness(
            field,
            structure.properties.get(name),
            &property_path(nested_path, name),
            &property_path(structure_path, name),
            errors,
        );
    }
}

/// The message of a stored CRD's `NonStructuralSchema` condition; `None` if all its schemas are
/// structural.
#[must_use]
pub fn condition_message(spec: &Value) -> Option<String> {
    let mut errors = Vec::new();
    if spec["preserveUnknownFields"] == true {
        errors.push(FieldError::invalid(
            "spec.preserveUnknownFields",
            &true.into(),
            "must be false",
        ));
    }
    for (index, version) in spec["versions"].as_array().into_iter().flatten().enumerate() {
        if let Some(schema) =
            version.at("/schema/openAPIV3Schema").filter(|schema| schema.is_object())
        {
            errors.extend(validate(
                &format!("spec.versions[{index}].schema.openAPIV3Schema"),
                &Schema::parse(schema),
            ));
        }
    }
    match errors.as_slice() {
        [] => None,
        [error] => Some(error.to_string()),
        violations => Some(format!(
            "[{}]",
            violations.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(schema: Value, expected: &[&str]) {
        let errors: Vec<String> =
            validate("s", &Schema::parse(&schema)).iter().map(ToString::to_string).collect();
        assert_eq!(errors, expected, "{schema}");
    }

    #[test]
    fn each_structural_violation_is_reported() {
        check(
            json!({
                "type": "object",
                "properties": {"spec": {"type": "object"}, "metadata": {"type": "object"}},
            }),
            &[],
        );
        check(json!({}), &["s.type: Required value: must not be empty at the root"]);
        check(
            json!({"type": "string"}),
            &["s.type: Invalid value: \"string\": must be object at the root"],
        );
        check(
            json!({"type": "object", "properties": {"a": {}}}),
            &["s.properties[a].type: Required value: must not be empty for specified object \
               fields"],
        );
        check(
            json!({"type": "object", "properties": {"a": {"type": "array"}}}),
            &["s.properties[a].items: Required value: must be specified"],
        );
        check(
            json!({"type": "object", "properties": {"a": {"type": "array", "items": {}}}}),
            &["s.properties[a].items.type: Required value: must not be empty for specified array \
               items"],
        );
        check(
            json!({"type": "object", "anyOf": [{"properties": {"b": {"type": "string"}}}]}),
            &[
                "s.anyOf[0].properties[b].type: Forbidden: must be empty to be structural",
                "s.properties[b]: Required value: because it is defined in \
                 s.anyOf[0].properties[b]",
            ],
        );
        let inner = json!({"type": "object", "anyOf": [{"properties": {"b": {"pattern": "x"}}}]});
        check(json!({"type": "object", "properties": {"a": inner}}), &[]);
        check(
            json!({"type": "object", "properties": {"a": {"x-kubernetes-int-or-string": true,
            "anyOf": [{"type": "integer"}, {"type": "string"}]}}}),
            &[],
        );
        check(
            json!({
                "type": "object",
                "properties": {
                    "metadata": {"type": "object", "properties": {"labels": {"type": "object"}}},
                },
            }),
            &["s.properties[metadata]: Forbidden: must not specify anything other than name and \
               generateName, but metadata is implicitly specified"],
        );
        check(
            json!({"type": "object", "additionalProperties": {"type": "string"}}),
            &["s.additionalProperties: Forbidden: must not be used at the root"],
        );
    }
}

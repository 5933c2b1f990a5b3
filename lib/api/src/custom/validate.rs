//! Validation of a value against a schema, with the messages of Kubernetes' OpenAPI validator.
//!
//! Returns a [`FieldError`] for each violated constraint. CEL rules are not evaluated here;
//! `kontiki-cel` does that.

use serde_json::Value;

use super::{
    lists::{OldItems, is_unchanged},
    scalars::{check_enum, check_format, check_number, check_string},
    schema::{Additional, Constraints, Schema},
    validation_result::{ERRORS_MAX, ValidationResult, error, pathless_error},
};
use crate::{
    field::{ErrorType, FieldError},
    path::Path,
};

/// The largest integer that an `f64` represents unambiguously, 2^53 - 1.
const SAFE_INTEGER_MAX: f64 = 9_007_199_254_740_991.0;

/// The JSON Schema type name of a value.
#[must_use]
pub fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns the violated constraints. Errors in values that are unchanged from `old` are ratcheted,
/// even if the schema has become stricter.
#[must_use]
pub fn validate(value: &Value, old: Option<&Value>, schema: &Schema) -> Vec<FieldError> {
    let errors = check(value, None, schema, &Path::ROOT).errors;
    if errors.is_empty() || old.is_none() {
        errors
    } else {
        check(value, old, schema, &Path::ROOT).errors
    }
}

fn check(value: &Value, old: Option<&Value>, schema: &Schema, path: &Path<'_>) -> ValidationResult {
    let result = check_constraints(value, old, schema, path);
    let is_ratcheted =
        !result.errors.is_empty() && old.is_some_and(|old| is_unchanged(value, old, schema));
    if is_ratcheted { ValidationResult::default() } else { result }
}

fn check_constraints(
    value: &Value,
    old: Option<&Value>,
    schema: &Schema,
    path: &Path<'_>,
) -> ValidationResult {
    let mut result = ValidationResult::default();
    let constraints = &schema.constraints;
    let enum_result = || ValidationResult::from_errors(check_enum(value, constraints, path));
    let type_ = || {
        let error = check_type(value, schema, path);
        ValidationResult {
            match_count: u32::from(error.is_none()),
            ..ValidationResult::from_errors(error)
        }
    };
    if value.is_null() {
        result.merge(type_());
        result.merge(enum_result());
        return result;
    }
    let format = schema.format();
    if schema.int_or_string || !schema.type_.is_empty() || !format.is_empty() {
        result.merge_applicable(type_());
    }
    result.merge_applicable(check_combinations(value, old, constraints, path));
    match value {
        Value::String(text) => {
            result.merge_applicable(ValidationResult::from_errors(check_string(
                text,
                constraints,
                path,
            )));
            if !format.is_empty() {
                result.merge_applicable(ValidationResult::from_errors(check_format(
                    text,
                    constraints,
                    path,
                )));
            }
        }
        Value::Number(_) => result.merge_applicable(check_number(value, schema, path)),
        Value::Array(items) => result.merge_applicable(check_array(items, old, schema, path)),
        _ => {}
    }
    result.merge_applicable(enum_result());
    if let Value::Object(map) = value {
        result.merge_applicable(check_object(map, old, schema, path));
    }
    result.match_count += 1;
    result
}

fn check_type(value: &Value, schema: &Schema, path: &Path<'_>) -> Option<FieldError> {
    let found = json_type(value);
    let format = schema.format();
    let is_valid = match (schema.type_.as_str(), found) {
        (_, "null") => schema.nullable || schema.type_.is_empty() && !schema.int_or_string,
        ("", found) if schema.int_or_string => {
            matches!(found, "integer" | "string") || is_integer(value)
        }
        ("integer", "number") => is_integer(value),
        ("number", "integer") => true,
        ("", found) => format.is_empty() || matches!(found, "string" | "array"),
        (expected, found) => expected == found,
    };
    // With a format, the message names formats instead of types. Booleans and objects have an empty
    // format.
    let (expected, found) = match value {
        Value::Number(number) if !format.is_empty() => {
            (format, if number.is_f64() { "float64" } else { "int64" })
        }
        Value::Bool(_) | Value::Object(_) if !format.is_empty() => (format, ""),
        _ if schema.int_or_string => ("integer,string", found),
        _ => (schema.type_.as_str(), found),
    };
    let detail = || format!("{path} in body must be of type {expected}: {found:?}");
    (!is_valid).then(|| error(ErrorType::TypeInvalid, path, found.into(), detail()))
}

/// Whether a float counts as an integer. Floats with a magnitude above `SAFE_INTEGER_MAX` do not,
/// because they are imprecise.
fn is_integer(value: &Value) -> bool {
    value.as_f64().is_some_and(|number| number.fract() == 0.0 && number.abs() <= SAFE_INTEGER_MAX)
}

fn check_array(
    items: &[Value],
    old: Option<&Value>,
    schema: &Schema,
    path: &Path<'_>,
) -> ValidationResult {
    let mut result = ValidationResult { match_count: 1, ..ValidationResult::default() };
    let constraints = &schema.constraints;
    let count = items.len() as u64;
    if let Some(inner) = &schema.items {
        let old_items = old
            .filter(|_| schema.list_type == "map")
            .map(|old| OldItems::new(old, &schema.list_map_keys));
        for (index, item) in items.iter().enumerate() {
            if result.errors.len() >= ERRORS_MAX {
                break;
            }
            let old = old_items.as_ref().and_then(|old_items| old_items.find(item));
            result.merge(check(item, old, inner, &Path::Index(path, index)));
        }
    }
    if let Some(min) = constraints.min_items.filter(|min| count < *min) {
        let detail = format!("{path} in body should have at least {min} items");
        result.add(error(ErrorType::Invalid, path, count.into(), detail));
    }
    if let Some(max) = constraints.max_items.filter(|max| count > *max) {
        result.add(too_many(path, count, max));
    }
    result
}

fn too_many(path: &Path<'_>, count: u64, max: u64) -> FieldError {
    let items = if max == 1 { "item" } else { "items" };
    error(ErrorType::TooMany, path, count.into(), format!("must have at most {max} {items}"))
}

fn check_object(
    map: &serde_json::Map<String, Value>,
    old: Option<&Value>,
    schema: &Schema,
    path: &Path<'_>,
) -> ValidationResult {
    let mut result = ValidationResult::default();
    let constraints = &schema.constraints;
    let count = map.len() as u64;
    if let Some(min) = constraints.min_properties.filter(|min| count < *min) {
        let detail = format!("{path} in body should have at least {min} properties");
        result.add(error(ErrorType::Invalid, path, count.into(), detail));
    }
    if let Some(max) = constraints.max_properties.filter(|max| count > *max) {
        result.add(too_many(path, count, max));
    }
    for (name, value) in map {
        // `apiVersion` and `kind` are determined by the request, so they are never ratcheted.
        let is_type_meta = path.is_empty() && matches!(name.as_str(), "apiVersion" | "kind");
        let old = old.filter(|_| !is_type_meta).and_then(|old| old.get(name));
        match (schema.properties.get(name), &schema.additional) {
            (Some(field), _) => result.merge(check(value, old, field, &Path::Field(path, name))),
            (None, Additional::Schema(values)) => {
                result.merge(check(value, old, values, &Path::Field(path, name)));
            }
            (None, Additional::Unset | Additional::Any(_)) => {}
        }
    }
    for name in constraints.required.iter().filter(|name| !map.contains_key(*name)) {
        result.add(FieldError::required(&Path::Field(path, name), ""));
    }
    result
}

/// The failed alternative with the highest match count.
fn best_failure(failures: Vec<ValidationResult>) -> ValidationResult {
    let pick_better = |best: ValidationResult, next: ValidationResult| {
        if next.match_count > best.match_count { next } else { best }
    };
    failures.into_iter().reduce(pick_better).unwrap_or_default()
}

fn check_combinations(
    value: &Value,
    old: Option<&Value>,
    constraints: &Constraints,
    path: &Path<'_>,
) -> ValidationResult {
    let mut result = ValidationResult { match_count: 1, ..ValidationResult::default() };
    let partition = |schemas: &[Schema]| -> (Vec<ValidationResult>, Vec<ValidationResult>) {
        schemas
            .iter()
            .map(|schema| check(value, old, schema, path))
            .partition(|result| result.errors.is_empty())
    };
    if !constraints.any_of.is_empty() {
        let mut failures = Vec::new();
        let passed = constraints.any_of.iter().find_map(|schema| {
            let candidate = check(value, old, schema, path);
            let is_valid = candidate.errors.is_empty();
            if is_valid {
                Some(candidate)
            } else {
                failures.push(candidate);
                None
            }
        });
        if passed.is_none() {
            result
                .add(pathless_error(format!("{path:?} must validate at least one schema (anyOf)")));
        }
        result.merge(passed.unwrap_or_else(|| best_failure(failures)));
    }
    if !constraints.one_of.is_empty() {
        let (passed, failures) = partition(&constraints.one_of);
        let found = match passed.len() {
            1 => None,
            0 => Some("Found none valid".to_owned()),
            count => Some(format!("Found {count} valid alternatives")),
        };
        if let Some(found) = &found {
            result.add(pathless_error(format!(
                "{path:?} must validate one and only one schema (oneOf). {found}"
            )));
        }
        if passed.len() <= 1 {
            result.merge(passed.into_iter().next().unwrap_or_else(|| best_failure(failures)));
        }
    }
    if !constraints.all_of.is_empty() {
        let (passed, failures) = partition(&constraints.all_of);
        let suffix = if passed.is_empty() { ". None validated" } else { "" };
        let message = (!failures.is_empty())
            .then(|| format!("{path:?} must validate all the schemas (allOf){suffix}"));
        passed.into_iter().chain(failures).for_each(|alternative| result.merge(alternative));
        message.into_iter().for_each(|message| result.add(pathless_error(message)));
    }
    if constraints
        .not
        .as_deref()
        .is_some_and(|schema| check(value, old, schema, path).errors.is_empty())
    {
        result.add(pathless_error(format!("{path:?} must not validate the schema (not)")));
    }
    result
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::lists::validate_lists, *};

    fn check(schema: Value, value: Value, expected: &[&str]) {
        let schema = Schema::parse(&json!({"type": "object", "properties": {"a": schema}}));
        let value = json!({ "a": value });
        let errors =
            validate(&value, None, &schema).into_iter().chain(validate_lists(&value, &schema));
        assert_eq!(errors.map(|error| error.to_string()).collect::<Vec<_>>(), expected, "{value}");
    }

    #[test]
    fn constraint_errors_match_kubernetes_messages() {
        check(json!({"type": "string"}), json!("x"), &[]);
        check(
            json!({"type": "string"}),
            json!(1),
            &["a: Invalid value: \"integer\": a in body must be of type string: \"integer\""],
        );
        check(
            json!({"type": "string"}),
            json!(null),
            &["a: Invalid value: \"null\": a in body must be of type string: \"null\""],
        );
        check(json!({"type": "string", "nullable": true}), json!(null), &[]);
        check(json!({"type": "integer"}), json!(1.0), &[]);
        check(json!({"type": "number"}), json!(1), &[]);
        check(json!({"x-kubernetes-int-or-string": true}), json!("1"), &[]);
        check(
            json!({"x-kubernetes-int-or-string": true}),
            json!(true),
            &["a: Invalid value: \"boolean\": a in body must be of type integer,string: \
               \"boolean\""],
        );
        check(
            json!({"type": "string", "maxLength": 1}),
            json!("xy"),
            &["a: Too long: may not be more than 1 byte"],
        );
        check(
            json!({"type": "string", "minLength": 1}),
            json!(""),
            &["a: Invalid value: \"\": a in body should be at least 1 chars long"],
        );
        check(
            json!({"type": "string", "pattern": "^a$"}),
            json!("b"),
            &["a: Invalid value: \"b\": a in body should match '^a$'"],
        );
        check(
            json!({"type": "string", "enum": ["x", "y"]}),
            json!("z"),
            &["a: Unsupported value: \"z\": supported values: \"x\", \"y\""],
        );
        check(
            json!({"type": "string", "format": "date-time"}),
            json!("z"),
            &["a: Invalid value: \"z\": a in body must be of type date-time: \"z\""],
        );
        check(
            json!({"type": "integer", "maximum": 3}),
            json!(4),
            &["a: Invalid value: 4: a in body should be less than or equal to 3"],
        );
        check(
            json!({"type": "integer", "minimum": 3, "exclusiveMinimum": true}),
            json!(3),
            &["a: Invalid value: 3: a in body should be greater than 3"],
        );
        check(
            json!({"type": "integer", "multipleOf": 2}),
            json!(3),
            &["a: Invalid value: 3: a in body should be a multiple of 2"],
        );
        let formatted = json!({"type": "integer", "format": "int32"});
        check(
            formatted.clone(),
            json!("x"),
            &["a: Invalid value: \"string\": a in body must be of type integer: \"string\""],
        );
        check(
            formatted.clone(),
            json!(true),
            &["a: Invalid value: \"\": a in body must be of type int32: \"\""],
        );
        check(
            formatted,
            json!(1.5),
            &[
                "a: Invalid value: \"float64\": a in body must be of type int32: \"float64\"",
                "<nil>: Invalid value: \"\": Checked value must be of type integer with format \
                 int32 in a",
            ],
        );
        for (factor, value, is_valid) in [
            (0.01, 0.07, true),
            (0.1, 0.3, true),
            (0.1, 0.35, false),
            (2.5, 7.5, true),
            (0.5, 0.2, false),
        ] {
            let found = validate(
                &json!({"a": value}),
                None,
                &Schema::parse(&json!({"properties": {"a": {"multipleOf": factor}}})),
            );
            assert_eq!(found.is_empty(), is_valid, "{value} with multipleOf {factor}");
        }
        let list = json!({
            "type": "array",
            "items": {"type": "string"},
            "minItems": 2,
            "maxItems": 2,
            "x-kubernetes-list-type": "set",
        });
        check(
            list.clone(),
            json!([]),
            &["a: Invalid value: 0: a in body should have at least 2 items"],
        );
        check(list.clone(), json!(["x", "y", "z"]), &["a: Too many: 3: must have at most 2 items"]);
        check(list, json!(["x", "x"]), &["a[1]: Duplicate value: \"x\""]);
        check(
            json!({
                "type": "array",
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["n"],
                "items": {"type": "object", "properties": {"n": {"type": "string"}}},
            }),
            json!([{"n": "x"}, {"n": "x"}]),
            &["a[1]: Duplicate value: {\"n\":\"x\"}"],
        );
        check(
            json!({"type": "array", "items": {"type": "string"}, "maxItems": 1}),
            json!([1, "y"]),
            &[
                "a[0]: Invalid value: \"integer\": a[0] in body must be of type string: \
                 \"integer\"",
                "a: Too many: 2: must have at most 1 item",
            ],
        );
        check(
            json!({"type": "integer", "format": "int32"}),
            json!(1_u64 << 40),
            &["<nil>: Invalid value: \"\": Checked value must be of type integer with format \
               int32 in a"],
        );
        check(json!({"type": "object", "required": ["b"]}), json!({}), &["a.b: Required value"]);
        check(
            json!({"type": "string", "format": "unheard-of"}),
            json!(1),
            &["a: Invalid value: \"integer\": a in body must be of type string: \"integer\""],
        );
        check(
            json!({"type": "object", "additionalProperties": {"type": "integer"}}),
            json!({"k": "x"}),
            &["a.k: Invalid value: \"string\": a.k in body must be of type integer: \"string\""],
        );
    }

    #[test]
    fn fractional_bounds_are_truncated_for_integer_values() {
        check(json!({"type": "number", "minimum": 0.5}), json!(0), &[]);
        check(
            json!({"type": "number", "maximum": 1.5, "exclusiveMaximum": true}),
            json!(1),
            &["a: Invalid value: 1: a in body should be less than 1"],
        );
        check(
            json!({"type": "number", "multipleOf": 0.5}),
            json!(3),
            &["a: Invalid value: 0: factor MultipleOf declared for a must be positive: 0"],
        );
        check(
            json!({"type": "integer", "minimum": 0.5}),
            json!(1),
            &["<nil>: Invalid value: \"\": Minimum boundary value must be of type integer \
               (default format) in a"],
        );
    }

    #[test]
    fn number_beyond_int64_is_not_an_integer() {
        for large in [json!(1_u64 << 63), json!(1e20)] {
            check(
                json!({"type": "integer"}),
                large,
                &[
                    "a: Invalid value: \"number\": a in body must be of type integer: \"number\"",
                    "<nil>: Invalid value: \"\": Checked value must be of type integer (default \
                     format) in a",
                ],
            );
        }
    }

    #[test]
    fn one_of_any_of_all_of_and_not_are_validated() {
        let one_of = json!({"type": "object", "oneOf": [{"required": ["x"]}, {"required": ["y"]}]});
        check(one_of.clone(), json!({"x": 1}), &[]);
        check(
            one_of.clone(),
            json!({"x": 1, "y": 1}),
            &["<nil>: Invalid value: \"\": \"a\" must validate one and only one schema (oneOf). \
               Found 2 valid alternatives"],
        );
        check(
            one_of,
            json!({}),
            &[
                "<nil>: Invalid value: \"\": \"a\" must validate one and only one schema (oneOf). \
                 Found none valid",
                "a.x: Required value",
            ],
        );
        check(
            json!({"type": "string", "not": {"enum": ["x"]}}),
            json!("x"),
            &["<nil>: Invalid value: \"\": \"a\" must not validate the schema (not)"],
        );
        check(json!({"type": "integer", "anyOf": [{"minimum": 5}, {"maximum": 1}]}), json!(6), &[]);
        // The errors of the best-matching alternative are reported.
        check(
            json!({
                "type": "object",
                "oneOf": [
                    {"properties": {"t": {"not": {"enum": ["ip"]}}}},
                    {
                        "properties": {
                            "t": {"enum": ["ip"]},
                            "v": {"anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]},
                        },
                    },
                ],
            }),
            json!({"t": "ip", "v": "x"}),
            &[
                "<nil>: Invalid value: \"\": \"a\" must validate one and only one schema (oneOf). \
                 Found none valid",
                "<nil>: Invalid value: \"\": \"a.v\" must validate at least one schema (anyOf)",
                "a.v: Invalid value: \"x\": a.v in body must be of type ipv4: \"x\"",
            ],
        );
        check(
            json!({"type": "integer", "allOf": [{"minimum": 5}, {"maximum": 1}]}),
            json!(6),
            &[
                "a: Invalid value: 6: a in body should be less than or equal to 1",
                "<nil>: Invalid value: \"\": \"a\" must validate all the schemas (allOf)",
            ],
        );
    }
}

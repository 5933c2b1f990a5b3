//! Validation of string, number and enum constraints, with the messages of Kubernetes' OpenAPI
//! validator.

use serde_json::{Value, json};

use super::{
    formats,
    schema::{Constraints, Schema},
    validation_result::{ValidationResult, error, error_path, pathless_error},
};
use crate::{
    field::{ErrorType, FieldError},
    path::Path,
};

pub(super) fn check_enum(
    value: &Value,
    constraints: &Constraints,
    path: &Path<'_>,
) -> Option<FieldError> {
    if constraints.enum_.is_empty()
        || constraints.enum_.iter().any(|allowed| !value.is_null() && json_equal(allowed, value))
    {
        return None;
    }
    let text =
        |allowed: &Value| allowed.as_str().map_or_else(|| allowed.to_string(), str::to_owned);
    let allowed: Vec<String> = constraints.enum_.iter().map(text).collect();
    let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
    Some(FieldError::not_supported(error_path(path), value, &allowed))
}

/// JSON equality that treats 1 and 1.0 as equal.
fn json_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => left.as_f64() == right.as_f64(),
        _ => left == right,
    }
}

/// The first length or pattern constraint that a string violates.
pub(super) fn check_string(
    text: &str,
    constraints: &Constraints,
    path: &Path<'_>,
) -> Option<FieldError> {
    let length = text.chars().count() as u64;
    if let Some(max) = constraints.max_length.filter(|max| length > *max) {
        return Some(FieldError::too_long(
            error_path(path),
            usize::try_from(max).unwrap_or(usize::MAX),
        ));
    }
    let detail = if let Some(min) = constraints.min_length.filter(|min| length < *min) {
        format!("{path} in body should be at least {min} chars long")
    } else if constraints.regex.as_ref().is_some_and(|expression| !expression.is_match(text)) {
        format!("{path} in body should match '{}'", constraints.pattern)
    } else {
        return None;
    };
    Some(error(ErrorType::Invalid, path, text.into(), detail))
}

pub(super) fn check_format(
    text: &str,
    constraints: &Constraints,
    path: &Path<'_>,
) -> Option<FieldError> {
    let detail = || format!("{path} in body must be of type {}: {text:?}", constraints.format);
    (!formats::is_valid(&constraints.format, text))
        .then(|| error(ErrorType::TypeInvalid, path, text.into(), detail()))
}

pub(super) fn check_number(value: &Value, schema: &Schema, path: &Path<'_>) -> ValidationResult {
    let mut result = ValidationResult { match_count: 1, ..ValidationResult::default() };
    let constraints = &schema.constraints;
    let Some(number) = value.as_f64() else { return result };
    let violation = |detail: String| error(ErrorType::Invalid, path, value.clone(), detail);
    let integer = value.as_i64().map_or_else(|| as_integer(number), |integer| Some(integer.into()));
    result.add_all(out_of_range("Checked", integer, schema, path));
    if let Some(factor) = constraints.multiple_of {
        let (factor, limit_error) = effective_limit("MultipleOf", factor, value, schema, path);
        result.add_all(limit_error);
        if factor <= 0.0 {
            let detail =
                format!("factor MultipleOf declared for {path} must be positive: {factor}");
            result.add(error(ErrorType::Invalid, path, json!(factor as i64), detail));
        } else if !is_multiple(value, factor) {
            result.add(violation(format!("{path} in body should be a multiple of {factor}")));
        }
    }
    if let Some(min) = constraints.minimum {
        let (min, limit_error) = effective_limit("Minimum boundary", min, value, schema, path);
        result.add_all(limit_error);
        if constraints.exclusive_minimum && number <= min {
            result.add(violation(format!("{path} in body should be greater than {min}")));
        } else if !constraints.exclusive_minimum && number < min {
            result
                .add(violation(format!("{path} in body should be greater than or equal to {min}")));
        }
    }
    if let Some(max) = constraints.maximum {
        let (max, limit_error) = effective_limit("Maximum boundary", max, value, schema, path);
        result.add_all(limit_error);
        if constraints.exclusive_maximum && number >= max {
            result.add(violation(format!("{path} in body should be less than {max}")));
        } else if !constraints.exclusive_maximum && number > max {
            result.add(violation(format!("{path} in body should be less than or equal to {max}")));
        }
    }
    result
}

/// Returns the effective minimum, maximum or `multipleOf` factor, and an error if it is invalid for
/// the schema's type. A valid limit is truncated to an integer if the validated value is an
/// integer.
fn effective_limit(
    name: &str,
    limit: f64,
    value: &Value,
    schema: &Schema,
    path: &Path<'_>,
) -> (f64, Option<FieldError>) {
    let error = out_of_range(name, as_integer(limit), schema, path);
    (if error.is_none() && value.is_i64() { limit.trunc() } else { limit }, error)
}

/// Whether a number is a multiple of `factor`, within floating-point tolerance.
fn is_multiple(value: &Value, factor: f64) -> bool {
    const TOLERANCE: f64 = 1e-9;
    if let Some(number) = value.as_i64()
        && factor.fract() == 0.0
        && factor >= 1.0
    {
        return number % factor as i64 == 0;
    }
    let number = value.as_f64().unwrap_or_default();
    let quotient = if factor < 1.0 { 1.0 / factor * number } else { number / factor };
    let rounded = quotient.round();
    quotient == rounded || (quotient - rounded).abs() < TOLERANCE * rounded.abs()
}

/// The number as an integer, if it has no fractional part.
fn as_integer(number: f64) -> Option<i128> {
    (number.fract() == 0.0).then_some(number as i128)
}

/// The error for a number that is fractional or out of range in an integer schema.
fn out_of_range(
    name: &str,
    integer: Option<i128>,
    schema: &Schema,
    path: &Path<'_>,
) -> Option<FieldError> {
    if schema.type_ != "integer" {
        return None;
    }
    let (format, fits) = match schema.format() {
        "int32" => {
            ("with format int32", integer.is_some_and(|integer| i32::try_from(integer).is_ok()))
        }
        "int64" => {
            ("with format int64", integer.is_some_and(|integer| i64::try_from(integer).is_ok()))
        }
        _ => ("(default format)", integer.is_some_and(|integer| i64::try_from(integer).is_ok())),
    };
    (!fits)
        .then(|| pathless_error(format!("{name} value must be of type integer {format} in {path}")))
}

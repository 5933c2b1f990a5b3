//! The result of validating a value against a schema: the errors, and how much of the schema
//! matched.

use serde_json::{Value, json};

use crate::{
    field::{ErrorType, FieldError},
    path::Path,
};

/// Limit on collected errors.
pub(super) const ERRORS_MAX: usize = 100;

pub(super) fn error_path(path: &Path<'_>) -> String {
    if path.is_empty() { "<nil>".to_owned() } else { path.to_string() }
}

/// Prefixes the field path of a separately validated value with the value's own `path`.
pub(super) fn prefix_path(path: &str, field: &str) -> String {
    match field {
        "" | "<nil>" => path.to_owned(),
        field if field.starts_with('[') => format!("{path}{field}"),
        field => format!("{path}.{field}"),
    }
}

pub(super) fn error(type_: ErrorType, path: &Path<'_>, value: Value, detail: String) -> FieldError {
    let invalid = FieldError::invalid(error_path(path), &value, detail);
    FieldError { type_, ..invalid }
}

/// An error without a field path.
pub(super) fn pathless_error(detail: String) -> FieldError {
    error(ErrorType::Invalid, &Path::ROOT, json!(""), detail)
}

/// The result of validating one value.
#[derive(Debug, Default)]
pub(super) struct ValidationResult {
    pub(super) errors: Vec<FieldError>,
    /// The match count, as in kube-openapi. If all alternatives fail, the one with the highest
    /// count was probably intended, and its errors are reported.
    pub(super) match_count: u32,
}

impl ValidationResult {
    pub(super) fn from_errors(errors: impl IntoIterator<Item = FieldError>) -> Self {
        let mut result = Self::default();
        result.add_all(errors);
        result
    }

    pub(super) fn add_all(&mut self, errors: impl IntoIterator<Item = FieldError>) {
        errors.into_iter().for_each(|error| self.add(error));
    }

    /// Adds an error unless it is a duplicate or the limit is reached.
    pub(super) fn add(&mut self, error: FieldError) {
        if self.errors.len() < ERRORS_MAX && !self.errors.contains(&error) {
            self.errors.push(error);
        }
    }

    /// Adds the errors and match count of a nested result.
    pub(super) fn merge(&mut self, other: Self) {
        self.match_count += other.match_count;
        self.add_all(other.errors);
    }

    /// Merges the result of a validator that applies to the value, and counts it as a match.
    pub(super) fn merge_applicable(&mut self, other: Self) {
        self.merge(other);
        self.match_count += 1;
    }
}

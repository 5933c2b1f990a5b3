//! The result of validating a value against a schema: the errors, and how much of the schema matched.

use serde_json::{Value, json};

use crate::{
    field::{ErrorType, FieldError},
    path::Path,
};

/// Errors that are collected at most.
pub(super) const ERRORS_MAX: usize = 100;

pub(super) fn at_root(path: &Path<'_>) -> String {
    if path.is_empty() { "<nil>".to_owned() } else { path.to_string() }
}

/// The field of a value that was judged by itself, as the object that it lies in names it.
pub(super) fn within(path: &str, field: &str) -> String {
    match field {
        "" | "<nil>" => path.to_owned(),
        field if field.starts_with('[') => format!("{path}{field}"),
        field => format!("{path}.{field}"),
    }
}

pub(super) fn error(type_: ErrorType, path: &Path<'_>, value: Value, detail: String) -> FieldError {
    let invalid = FieldError::invalid(at_root(path), &value, detail);
    FieldError { type_, ..invalid }
}

/// A mistake that is said of no field.
pub(super) fn general(detail: String) -> FieldError {
    error(ErrorType::Invalid, &Path::ROOT, json!(""), detail)
}

/// What looking at a value came to.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) errors: Vec<FieldError>,
    /// How much of the schema fits: of several schemas of which none does, the one that fits best was probably meant, and its
    /// errors are told. Counted as kube-openapi counts it.
    pub(super) fits: u32,
}

impl Outcome {
    pub(super) fn of(errors: impl IntoIterator<Item = FieldError>) -> Self {
        let mut outcome = Self::default();
        outcome.add_all(errors);
        outcome
    }

    pub(super) fn add_all(&mut self, errors: impl IntoIterator<Item = FieldError>) {
        errors.into_iter().for_each(|error| self.add(error));
    }

    /// The same is said once.
    pub(super) fn add(&mut self, error: FieldError) {
        if self.errors.len() < ERRORS_MAX && !self.errors.contains(&error) {
            self.errors.push(error);
        }
    }

    /// Adds what a part came to.
    pub(super) fn merge(&mut self, other: Self) {
        self.fits += other.fits;
        self.add_all(other.errors);
    }

    /// Adds what a check came to that could be made of such a value.
    pub(super) fn checked(&mut self, other: Self) {
        self.merge(other);
        self.fits += 1;
    }
}

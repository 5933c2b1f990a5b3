//! Errors of field management, with Kubernetes' messages.

use std::fmt;

/// A malformed `managedFields` entry or `fieldsV1` set.
#[derive(Debug, thiserror::Error)]
pub enum ManagedFieldsError {
    #[error("operation must be `Apply` or `Update`")]
    InvalidOperation,
    #[error("apiVersion must not be empty")]
    MissingApiVersion,
    #[error("missing fieldsType in managed fields entry")]
    MissingFieldsType,
    #[error("invalid fieldsType {0:?} in managed fields entry")]
    InvalidFieldsType(String),
    #[error("fieldsV1 is not an object")]
    NotAnObject,
    #[error("fieldsV1 is nested too deeply")]
    TooDeep,
    #[error("the value of {key:?} is not an object")]
    ChildNotAnObject { key: String },
    #[error("missing colon: {key}")]
    MissingColon { key: String },
    #[error("parsing key {key:?} as path element: {error}")]
    InvalidPathElement { key: String, error: serde_json::Error },
    #[error("{key:?}: {error}")]
    InvalidIndex { key: String, error: std::num::ParseIntError },
}

/// A list item that cannot be identified in its `set` or `map` list.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListKeyError {
    #[error("associative list without keys has an element that's a map type")]
    MapInSet,
    #[error("not supported: associative list with lists as elements")]
    ListInSet,
    #[error("associative list without keys has an element that's an explicit null")]
    NullInSet,
    #[error("associative list with keys may not have a null element")]
    NullInMapList,
    #[error("associative list with keys may not have non-map elements")]
    NonMapInMapList,
    /// Holds the quoted names of the key fields.
    #[error(
        "associative list with keys has an element that omits all key fields [{0}] (and doesn't \
         have default values for any key fields)"
    )]
    MissingKeys(String),
}

/// The ways in which an applied configuration violates its schema. Never empty.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub struct ValidationErrors(pub(super) Vec<String>);

impl fmt::Display for ValidationErrors {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [error] => formatter.write_str(error),
            errors => write!(formatter, "errors:\n  {}", errors.join("\n  ")),
        }
    }
}

/// An admission policy's mutation that cannot be applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutateError {
    #[error("failed to convert patch object to typed object: {0}")]
    Invalid(ValidationErrors),
    #[error(
        "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
        .paths.join(", ")
    )]
    Atomic { paths: Vec<String> },
}

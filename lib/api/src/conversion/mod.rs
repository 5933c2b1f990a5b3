//! Conversion between the storage version of a resource and its other served versions.
//!
//! These are pure functions on decoded objects. As in Kubernetes, data for which a version has no field is kept in annotations so
//! that it survives a round trip.

pub mod autoscaler;
pub mod definition;
pub mod event;

use serde_json::{Map, Value};

/// Between a served version and the stored one.
pub trait Conversion: Send + Sync + 'static {
    /// A served object, defaulted, as it is stored.
    fn to_stored(&self, served: Value) -> Value;

    /// A stored object as it is served.
    fn to_served(&self, stored: Value) -> Value;

    /// The stored version's name of a field that a selector names in the served version; `None` if
    /// that version knows no such field.
    fn stored_field(&self, served: &str) -> Option<&'static str>;
}

/// Moves a member to another name; one that is absent stays absent.
fn rename(object: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = object.remove(from) {
        object.insert(to.to_owned(), value);
    }
}

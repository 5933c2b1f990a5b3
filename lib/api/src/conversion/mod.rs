//! Conversion between the storage version of a resource and its other served versions.
//!
//! These are pure functions on decoded objects. As in Kubernetes, data for which a version has no
//! field is kept in annotations so that it survives a round trip.

pub mod autoscaler;
pub mod crd;
pub mod event;

use serde_json::{Map, Value};

/// Converts between a served version and the storage version.
pub trait Conversion: Send + Sync + 'static {
    /// Converts a defaulted object to the storage version.
    fn to_stored(&self, served: Value) -> Value;

    /// Converts a stored object to the served version.
    fn to_served(&self, stored: Value) -> Value;

    /// Maps a field selector name from the served to the storage version; `None` if the served
    /// version has no such field.
    fn stored_field(&self, served: &str) -> Option<&'static str>;
}

/// Renames a key if it is present.
fn rename(object: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = object.remove(from) {
        object.insert(to.to_owned(), value);
    }
}

//! The versions of a built-in kind, for field management.

use serde_json::Value;

use super::{Resource, find};
use crate::{
    managed::{ObjectSchema, Versions},
    object::text,
};

/// The versions of a resource.
pub struct BuiltInVersions<'r>(pub &'r Resource);

impl BuiltInVersions<'_> {
    /// Returns the same resource in `api_version`, which may be in another group, as with Events.
    fn find_version(&self, api_version: &str) -> Option<&'static Resource> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        find(group, version, self.0.key.plural).filter(|other| other.stored_as == self.0.stored_as)
    }
}

impl Versions for BuiltInVersions<'_> {
    fn with_schema(&self, api_version: &str, call: &mut dyn FnMut(&ObjectSchema<'_>)) {
        if let Some(type_) = self.find_version(api_version).and_then(Resource::type_) {
            call(&ObjectSchema::for_type(type_));
        }
    }

    fn convert(&self, object: &Value, api_version: &str) -> Option<Value> {
        let to = self.find_version(api_version)?;
        let current_version = text(object, "/apiVersion");
        if current_version == api_version || current_version.is_empty() {
            return Some(object.clone());
        }
        let from = self.find_version(current_version)?;
        Some(to.to_served(from.to_stored(object.clone())))
    }
}

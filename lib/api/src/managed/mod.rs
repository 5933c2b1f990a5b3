//! Field management and server-side apply.
//!
//! Takes an object before and after a write, the field manager and a view of the object's schema.
//! Returns the object with the `metadata.managedFields` to store; for an apply, returns the merged
//! object or the conflicts. The module is pure. Start at [`update`] and [`apply`]; [`shape`]
//! defines what a schema must provide.
//!
//! Invariant: after a write, the writer owns every field that it changed, and no manager owns an
//! absent field.
//!
//! Fields that were written in another version of the kind are compared in that version
//! (`versions.rs`). Field sets stay in their stored representation, so a no-op write decodes
//! nothing.
//!
//! <https://kubernetes.io/docs/reference/using-api/server-side-apply/>

mod apply;
mod compare;
mod entries;
mod error;
mod fields;
mod implicit;
mod last_applied;
mod manager;
mod mutate;
mod scale;
pub mod shape;
mod update;
mod versions;
mod walk;

pub use apply::{ApplyParams, apply, undecodable_result_error};
pub use entries::restore_if_invalid;
pub use error::{ManagedFieldsError, MutateError, ValidationErrors};
pub use fields::FieldSet;
pub use implicit::ImplicitFields;
pub use manager::{default_manager, validate_manager};
pub use mutate::mutate;
pub use scale::{from_scale, to_scale};
pub use update::{Writer, create, restore_timestamps, update};
pub use versions::{SingleVersion, Versions};

#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde_json::Value;

use compare::Comparison;
use shape::Node;

use crate::schema::Type;

/// The schema information that field management needs for one type.
#[derive(Clone)]
pub struct ObjectSchema<'s> {
    /// The root of the schema.
    pub node: Node<'s>,
    /// Fields that every object of the type has, which no manager owns.
    pub implicit: Arc<ImplicitFields>,
}

impl ObjectSchema<'static> {
    /// Returns the schema of a built-in type.
    #[must_use]
    pub fn for_type(type_: &'static Type) -> Self {
        Self { node: Node::for_type(type_), implicit: ImplicitFields::for_type(type_) }
    }
}

impl ObjectSchema<'_> {
    fn compare(&self, old: &Value, new: &Value) -> Comparison {
        let mut comparison = compare::compare(self.node, old, new);
        comparison.added = self.implicit.remove_from(comparison.added, new);
        comparison
    }
}

//! A table-driven strategy: most kinds need only a few flags, a few functions and a list of
//! columns.
//!
//! A kind sets what is specific to it and takes the rest from [`Kind::NEW`]. Its functions push
//! errors into one list and are pure.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::common::{self, AGE, NAME, restore_field};
use crate::{
    check::Errors,
    field::FieldError,
    names,
    strategy::{Column, Strategy, selector_value},
};

/// The flags and hooks that define a kind's strategy. Hooks that take two objects receive the new
/// one first, then the old one.
pub struct Kind {
    /// Whether the object has a status that only `/status` changes.
    pub has_status: bool,
    /// Metadata that a status update may not change.
    pub metadata_kept_by_status: &'static [&'static str],
    /// Whether `metadata.generation` is incremented when the object changes.
    pub has_generation: bool,
    /// Validates an object name and returns the error messages.
    pub validate_name: fn(&str) -> Vec<String>,
    pub defaults: fn(&mut Value),
    /// Prepares an object for creation, after its status has been reset.
    pub prepare_for_create: fn(&mut Value, Timestamp),
    /// Prepares an update, such as by restoring read-only fields. Runs after the old status has
    /// been restored.
    pub prepare_for_update: fn(&mut Value, &Value),
    /// Validation on create and, unless `validate_on_create_only` is set, on update.
    pub validate: fn(&Value, &mut Errors),
    /// Whether `validate` runs only on create, so that updates run only `validate_update`.
    pub validate_on_create_only: bool,
    /// Additional validation on update. Can also remove errors that `validate` reported.
    pub validate_update: fn(&Value, &Value, &mut Errors),
    /// Fills in fields omitted from a status update.
    pub complete_status: fn(&mut Value, &Value, Timestamp),
    pub validate_status: fn(&Value, &Value, &mut Errors),
    /// Restores the fields that an update through the named subresource (other than status) may not
    /// change.
    pub prepare_subresource: fn(&str, &mut Value, &Value),
    /// Fills in fields omitted from a non-status update. The first argument is the subresource
    /// name.
    pub complete_update: fn(&str, &mut Value, &Value, Timestamp),
    /// Validates an update through the named subresource (other than status).
    pub validate_subresource: fn(&str, &Value, &Value, &mut Errors),
    /// Kind-specific fields supported in field selectors.
    pub selectable_fields: &'static [&'static str],
    /// The object paths that `field_value` reads, if they differ from `selectable_fields`.
    pub selector_paths: Option<&'static [&'static str]>,
    /// Value of one of `selectable_fields`.
    pub field_value: fn(&Value, &str) -> String,
    pub columns: &'static [Column],
    /// Returns an object's table row, with one cell per column.
    pub cells: fn(&Value, Timestamp) -> Vec<Value>,
    /// Primary sort key of table rows. The name is the secondary key.
    pub row_rank: fn(&Value) -> i64,
    /// Returns the warnings for a write. The old object is `None` on create.
    pub warnings: fn(&Value, Option<&Value>) -> Vec<String>,
    /// Validation that applies only to writes through this API version. Receives the objects in the
    /// storage version.
    pub validate_version: fn(&Value, Option<&Value>, &mut Errors),
}

impl Kind {
    /// The base strategy: Name and Age columns, no status and no generation.
    pub const NEW: Self = Self {
        has_status: false,
        metadata_kept_by_status: &[],
        has_generation: false,
        validate_name: names::dns_subdomain,
        defaults: |_| {},
        prepare_for_create: |_, _| {},
        prepare_for_update: |_, _| {},
        validate: |_, _| {},
        validate_on_create_only: false,
        validate_update: |_, _, _| {},
        complete_status: |_, _, _| {},
        validate_status: |_, _, _| {},
        prepare_subresource: |_, new, old| new.clone_from(old),
        complete_update: |_, _, _, _| {},
        validate_subresource: |_, _, _, _| {},
        selectable_fields: &[],
        selector_paths: None,
        field_value: selector_value,
        columns: &[NAME, AGE],
        cells: |object, now| vec![common::name(object), common::age(object, now)],
        row_rank: |_| 0,
        warnings: |_, _| Vec::new(),
        validate_version: |_, _, _| {},
    };
    /// As [`Kind::NEW`], with a generation.
    pub const WITH_GENERATION: Self = Self { has_generation: true, ..Self::NEW };
    /// As [`Kind::NEW`], with a status.
    pub const WITH_STATUS: Self = Self { has_status: true, ..Self::NEW };
    /// As [`Kind::NEW`], with a status and a generation.
    pub const WITH_GENERATION_AND_STATUS: Self = Self { has_status: true, ..Self::WITH_GENERATION };
}

impl Strategy for Kind {
    fn set_defaults(&self, object: &mut Value) {
        (self.defaults)(object);
    }

    fn prepare_for_create(&self, object: &mut Value, now: Timestamp) {
        if self.has_status {
            object["status"] = json!({});
        }
        (self.prepare_for_create)(object, now);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        (self.validate)(object, &mut errors);
        errors
    }

    fn validate_version(&self, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        (self.validate_version)(new, old, &mut errors);
        errors
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        if self.has_status {
            restore_field(new, old, "status");
        }
        (self.prepare_for_update)(new, old);
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = if self.validate_on_create_only { Vec::new() } else { self.validate(new) };
        (self.validate_update)(new, old, &mut errors);
        errors
    }

    fn metadata_kept_by_status(&self) -> &'static [&'static str] {
        self.metadata_kept_by_status
    }

    fn complete_status(&self, new: &mut Value, old: &Value, now: Timestamp) {
        (self.complete_status)(new, old, now);
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        (self.validate_status)(new, old, &mut errors);
        errors
    }

    fn prepare_for_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value) {
        (self.prepare_subresource)(subresource, new, old);
    }

    fn complete_update(&self, subresource: &str, new: &mut Value, old: &Value, now: Timestamp) {
        (self.complete_update)(subresource, new, old, now);
    }

    fn validate_subresource_update(
        &self,
        subresource: &str,
        new: &Value,
        old: &Value,
    ) -> Vec<FieldError> {
        let mut errors = Vec::new();
        (self.validate_subresource)(subresource, new, old, &mut errors);
        errors
    }

    fn has_generation(&self) -> bool {
        self.has_generation
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        (self.validate_name)(name)
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        self.selectable_fields
    }

    fn selector_paths(&self) -> &'static [&'static str] {
        self.selector_paths.unwrap_or(self.selectable_fields)
    }

    fn field_value(&self, object: &Value, path: &str) -> String {
        (self.field_value)(object, path)
    }

    fn columns(&self) -> &'static [Column] {
        self.columns
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        (self.cells)(object, now)
    }

    fn row_rank(&self, object: &Value) -> i64 {
        (self.row_rank)(object)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        (self.warnings)(object, old)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_and_update_ignore_submitted_status() {
        let kind: &dyn Strategy = &Kind::WITH_GENERATION_AND_STATUS;
        let mut object = json!({"metadata": {"name": "a"}, "status": {"phase": "Forged"}});
        kind.prepare_for_create(&mut object, Timestamp::UNIX_EPOCH);
        assert_eq!(object["status"], json!({}));
        let old = json!({"status": {"phase": "Bound"}});
        kind.prepare_for_update(&mut object, &old);
        assert_eq!(object["status"], old["status"]);
    }

    #[test]
    fn field_selector_values_are_converted_to_strings() {
        let object = json!({"spec": {"type": "x", "unschedulable": true, "count": 3}});
        for (path, value) in [
            ("spec.type", "x"),
            ("spec.unschedulable", "true"),
            ("spec.count", "3"),
            ("spec.none", ""),
        ] {
            assert_eq!(selector_value(&object, path), value);
        }
    }
}

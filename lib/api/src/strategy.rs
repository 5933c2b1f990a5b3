//! Kind-specific behavior: the interface between the registry and `kinds/`.
//!
//! A strategy takes a decoded object (and the old object on an update) and returns the object to
//! store, or the field errors that reject it. Every method is a pure function of its arguments,
//! which include the time. Schema-driven work (unknown fields, list types, patches) uses the schema
//! table instead; a strategy contains only what the table cannot express.

use std::any::Any;

use jiff::Timestamp;
use serde_json::Value;

use crate::field::FieldError;

/// One printer column of a `Table`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// Heading, such as `Ready`.
    pub name: &'static str,
    /// OpenAPI type: `string`, `integer`, `boolean`, `date`.
    pub type_: &'static str,
    /// OpenAPI format; `name` marks the column with the object's name.
    pub format: &'static str,
    /// Columns with priority 0 are always shown; columns with priority 1 only with `-o wide`.
    pub priority: i32,
    pub description: &'static str,
}

/// Metadata that a status update cannot change. The UID is not listed because it is a precondition:
/// the update must fail if the name belongs to a different object.
const SYSTEM_METADATA: [&str; 6] = [
    "name",
    "namespace",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
];
/// User-editable metadata, preserved by kinds whose status updates cannot change any metadata.
pub const USER_METADATA: &[&str] = &["labels", "annotations", "finalizers", "ownerReferences"];

/// Behaviour of one kind.
pub trait Strategy: Any + Send + Sync + 'static {
    /// Whether a CRD defines the kind.
    fn is_custom(&self) -> bool {
        false
    }

    /// Fills in the fields that a user may leave out, as v1.36 does on decoding.
    fn set_defaults(&self, _object: &mut Value) {}

    /// Clears fields that a client may not set on create (status) and sets initial values.
    fn prepare_for_create(&self, _object: &mut Value, _now: Timestamp) {}

    /// Validates a new object. Metadata common to all kinds is checked elsewhere.
    fn validate(&self, object: &Value) -> Vec<FieldError>;

    /// Restores fields that an update through the main resource may not change (status).
    fn prepare_for_update(&self, _new: &mut Value, _old: &Value) {}

    /// Validates an update, including immutable fields.
    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError>;

    /// Like [`Strategy::validate_update`], but ignores errors that the old object already had
    /// (ratcheting). An object that predates a rule must stay updatable, if only to remove its
    /// finalizers.
    fn validate_change(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_update(new, old);
        if !errors.is_empty() && !self.is_custom() {
            let old_errors = self.validate(old);
            errors.retain(|error| !old_errors.contains(error));
        }
        errors
    }

    /// Additional metadata fields that an update through `/status` may not change. Empty for most
    /// kinds.
    fn metadata_kept_by_status(&self) -> &'static [&'static str] {
        &[]
    }

    /// Restores the fields that an update through `/status` may not change. Only the status and the
    /// metadata that the server does not manage can change.
    fn prepare_for_status_update(&self, new: &mut Value, old: &Value) {
        let metadata = new["metadata"].take();
        if let Some((new, old)) = new.as_object_mut().zip(old.as_object()) {
            let is_kept = |name: &str| !matches!(name, "status" | "metadata");
            new.retain(|name, value| !is_kept(name) || old.get(name) == Some(value));
            for (name, value) in old.iter().filter(|(name, _)| is_kept(name)) {
                new.entry(name).or_insert_with(|| value.clone());
            }
        }
        let Value::Object(mut metadata) = metadata else {
            return new["metadata"].clone_from(&old["metadata"]);
        };
        for field in SYSTEM_METADATA.iter().chain(self.metadata_kept_by_status()) {
            match old["metadata"].get(field) {
                Some(value) => metadata.insert((*field).to_owned(), value.clone()),
                None => metadata.remove(*field),
            };
        }
        new["metadata"] = Value::Object(metadata);
    }

    /// Fills in fields that a status update omits.
    fn complete_status(&self, _new: &mut Value, _old: &Value, _now: Timestamp) {}

    fn validate_status_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Restores fields that an update through a subresource other than `/status` may not change.
    fn prepare_for_subresource_update(&self, _subresource: &str, new: &mut Value, old: &Value) {
        *new = old.clone();
    }

    /// Fills in fields that a non-status update omits. `_subresource` is the subresource name.
    fn complete_update(&self, _subresource: &str, _new: &mut Value, _old: &Value, _now: Timestamp) {
    }

    /// Validates an update through a subresource other than `/status`.
    fn validate_subresource_update(
        &self,
        _subresource: &str,
        _new: &Value,
        _old: &Value,
    ) -> Vec<FieldError> {
        Vec::new()
    }

    /// Whether changes outside metadata and status increment `metadata.generation`.
    fn has_generation(&self) -> bool {
        false
    }

    /// A metadata field whose changes also increment `metadata.generation`.
    fn generation_metadata_field(&self) -> Option<&'static str> {
        None
    }

    /// Validates an object name. Returns one message per violated rule.
    fn validate_name(&self, name: &str) -> Vec<String> {
        crate::names::dns_subdomain(name)
    }

    /// Returns the deletion grace period, or `None` if objects of this kind are deleted
    /// immediately. `requested` comes from DeleteOptions.
    fn grace_period_seconds(&self, _object: &Value, _requested: Option<i64>) -> Option<i64> {
        None
    }

    /// Paths that a field selector may use in addition to `metadata.name` and `metadata.namespace`.
    fn selectable_fields(&self) -> &'static [&'static str] {
        &[]
    }

    /// Paths that [`Strategy::field_value`] reads. Only these paths are decoded before it is
    /// called.
    fn selector_paths(&self) -> &'static [&'static str] {
        self.selectable_fields()
    }

    /// Value of one of [`Strategy::selectable_fields`]; absent fields select as the empty string.
    fn field_value(&self, object: &Value, path: &str) -> String {
        selector_value(object, path)
    }

    /// Columns of this kind's `Table`.
    fn columns(&self) -> &'static [Column];

    /// One row: as many cells as there are [`Strategy::columns`].
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value>;

    /// Paths that a table row reads, for kinds with many large objects. Only these are decoded;
    /// `None` means no restriction.
    fn table_paths(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// Primary sort key of table rows. Ties are ordered by name.
    fn row_rank(&self, _object: &Value) -> i64 {
        0
    }

    /// The `conditions` of the object's `TableRow`.
    fn row_conditions(&self, _object: &Value) -> Option<Value> {
        None
    }

    /// Extra validation for writes through this API version only. Both objects are in the storage
    /// version.
    fn validate_version(&self, _new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
        Vec::new()
    }

    /// Returns the `Warning:` headers for a write of this object.
    fn warnings(&self, _object: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }
}

/// Returns the value at a path such as `spec.type` as the string that field selectors compare. An
/// absent field yields the empty string.
pub(crate) fn selector_value(object: &Value, path: &str) -> String {
    match crate::pointer::field(object, path) {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

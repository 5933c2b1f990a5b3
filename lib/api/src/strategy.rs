//! Kind-specific behavior: the interface between the registry and `kinds/`.
//!
//! A strategy takes a decoded object (and the old object on an update) and returns the object to store, or the field errors that
//! reject it. Every method is a pure function of its arguments, which include the time. Schema-driven work (unknown fields, list
//! types, patches) uses the schema table instead; a strategy contains only what the table cannot express.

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
    /// 0 is always shown, 1 only with `-o wide`.
    pub priority: i32,
    /// One line that says what the column shows.
    pub description: &'static str,
}

/// Metadata that no writer of a status changes. The UID is not here: whoever sends one means that object alone, and is told where
/// another has its name by now.
const SYSTEM_METADATA: [&str; 6] =
    ["name", "namespace", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"];
/// What kinds keep whose status update changes no metadata at all.
pub const USERS_METADATA: &[&str] = &["labels", "annotations", "finalizers", "ownerReferences"];

/// Behaviour of one kind.
pub trait Strategy: Send + Sync + 'static {
    /// What a CustomResourceDefinition says of this kind now; `None` for built-in kinds.
    fn custom(&self) -> Option<std::sync::Arc<crate::custom::strategy::Served>> {
        None
    }

    /// Fills in the fields that a user may leave out, as v1.36 does on decoding.
    fn set_defaults(&self, _object: &mut Value) {}

    /// Clears what a client may not set at creation (status) and sets what creation begins with.
    fn prepare_for_create(&self, _object: &mut Value, _now: Timestamp) {}

    /// Errors that refuse a creation. Metadata common to all kinds is checked elsewhere.
    fn validate(&self, object: &Value) -> Vec<FieldError>;

    /// Restores what an update through the main resource may not touch (status).
    fn prepare_for_update(&self, _new: &mut Value, _old: &Value) {}

    /// Errors that refuse an update, immutability included.
    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError>;

    /// As [`Strategy::validate_update`], but for what was wrong with the object before. Rules may be younger than an object, and
    /// something else in it can change all the same, if only to let it go.
    fn validate_change(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_update(new, old);
        if !errors.is_empty() && self.custom().is_none() {
            let known = self.validate(old);
            errors.retain(|error| !known.contains(error));
        }
        errors
    }

    /// Fields of metadata that an update through `/status` may not change. Most kinds let it change what any update may.
    fn metadata_kept_by_status(&self) -> &'static [&'static str] {
        &[]
    }

    /// Restores what an update through `/status` may not touch: everything but status and most metadata.
    fn prepare_for_status_update(&self, new: &mut Value, old: &Value) {
        let metadata = new["metadata"].take();
        if let Some((new, old)) = new.as_object_mut().zip(old.as_object()) {
            let is_kept = |name: &str| !matches!(name, "status" | "metadata");
            new.retain(|name, value| !is_kept(name) || old.get(name) == Some(value));
            for (name, value) in old.iter().filter(|(name, _)| is_kept(name)) {
                new.entry(name).or_insert_with(|| value.clone());
            }
        }
        let Value::Object(mut metadata) = metadata else { return new["metadata"].clone_from(&old["metadata"]) };
        for field in SYSTEM_METADATA.iter().chain(self.metadata_kept_by_status()) {
            match old["metadata"].get(field) {
                Some(value) => metadata.insert((*field).to_owned(), value.clone()),
                None => metadata.remove(*field),
            };
        }
        new["metadata"] = Value::Object(metadata);
    }

    /// Fills in what a sent status leaves out: new, old.
    fn complete_status(&self, _new: &mut Value, _old: &Value, _now: Timestamp) {}

    /// Errors that refuse a status update.
    fn validate_status_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Restores what an update through another subresource may not touch.
    fn prepare_for_part_update(&self, _part: &str, new: &mut Value, old: &Value) {
        *new = old.clone();
    }

    /// Fills in what an update leaves out, but for that of a status: the subresource's name, new, old.
    fn complete_update(&self, _part: &str, _new: &mut Value, _old: &Value, _now: Timestamp) {}

    /// Errors that refuse an update through another subresource.
    fn validate_part_update(&self, _part: &str, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Whether `metadata.generation` counts changes of everything but metadata and status.
    fn has_generation(&self) -> bool {
        false
    }

    /// The field of the metadata whose changes it counts as well.
    fn counted_metadata(&self) -> Option<&'static str> {
        None
    }

    /// Whether a name is a valid name of this kind: a reason per violated rule.
    fn validate_name(&self, name: &str) -> Vec<String> {
        crate::names::dns_subdomain(name)
    }

    /// Seconds of grace that a deletion begins with, where the kind is deleted gracefully.
    /// `None`: objects of this kind go at once. `requested` is what DeleteOptions asked for.
    fn grace_period_seconds(&self, _object: &Value, _requested: Option<i64>) -> Option<i64> {
        None
    }

    /// Paths that a field selector may name beside `metadata.name` and `metadata.namespace`.
    fn selectable_fields(&self) -> &'static [&'static str] {
        &[]
    }

    /// Paths of all that [`Strategy::field_value`] looks at: no more than these are decoded for it.
    fn selected_parts(&self) -> &'static [&'static str] {
        self.selectable_fields()
    }

    /// Value of one of [`Strategy::selectable_fields`]; absent fields select as the empty string.
    fn field_value(&self, object: &Value, path: &str) -> String {
        selected_text(object, path)
    }

    /// Columns of this kind's `Table`.
    fn columns(&self) -> &'static [Column];

    /// One row: as many cells as there are [`Strategy::columns`].
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value>;

    /// Paths of all that a row looks at, for kinds whose objects are many and large: no more than these are decoded for it.
    fn shown_parts(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// What rows of a table are ordered by before their names.
    fn row_rank(&self, _object: &Value) -> i64 {
        0
    }

    /// What a row of a table says beside its cells: `conditions` of a `TableRow`.
    fn row_conditions(&self, _object: &Value) -> Option<Value> {
        None
    }

    /// Further checks that only writes through this version are put to: the object as it will be stored, and as it was.
    fn validate_version(&self, _new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
        Vec::new()
    }

    /// `Warning:` headers that a write of this object deserves.
    fn warnings(&self, _object: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }
}

/// The value at a path such as `spec.type`, as selectors compare it; an absent one is empty.
pub(crate) fn selected_text(object: &Value, path: &str) -> String {
    match crate::object::field(object, path) {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

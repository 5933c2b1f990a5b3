//! Field management for writes other than apply: the manager takes ownership of every field that it
//! changed.

use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    ObjectSchema, Versions,
    entries::{self, Entry, InitialEntries, Operation},
    fields::FieldSet,
    manager::validate_names,
    versions::{Comparisons, reconcile},
};
use crate::{field::FieldError, object::meta};

/// The field manager and context of a write.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'w> {
    /// An empty name is recorded as `unknown`.
    pub manager: &'w str,
    /// The API group and version of the request.
    pub api_version: &'w str,
    /// The subresource being written; empty for the main resource.
    pub subresource: &'w str,
    /// The timestamp for the manager's entry.
    pub now: Timestamp,
}

impl Writer<'_> {
    pub(super) fn entry(&self, operation: Operation, fields: FieldSet) -> Entry {
        Entry {
            manager: if self.manager.is_empty() {
                "unknown".to_owned()
            } else {
                self.manager.to_owned()
            },
            operation,
            api_version: self.api_version.to_owned(),
            subresource: self.subresource.to_owned(),
            time: Some(meta::time(self.now)),
            fields,
        }
    }
}

/// Fields that no manager can own, because the server sets them or they identify the object.
pub(super) fn unowned_fields() -> &'static FieldSet {
    static UNOWNED: LazyLock<FieldSet> = LazyLock::new(|| {
        FieldSet::from_paths(&[
            &["apiVersion"],
            &["kind"],
            &["metadata"],
            &["metadata", "name"],
            &["metadata", "namespace"],
            &["metadata", "creationTimestamp"],
            &["metadata", "selfLink"],
            &["metadata", "uid"],
            &["metadata", "generation"],
            &["metadata", "managedFields"],
            &["metadata", "resourceVersion"],
        ])
    });
    &UNOWNED
}

/// Sets `managedFields` on create. The writer does not get ownership of fields under `ignored`.
/// Returns the validation errors of client-supplied entries.
pub fn create(
    object_schema: &ObjectSchema<'_>,
    new: &mut Value,
    ignored: &FieldSet,
    writer: &Writer<'_>,
) -> Vec<FieldError> {
    let InitialEntries { mut entries, from_client } =
        entries::take_initial(&Value::Null, new, true);
    let changed = object_schema
        .compare(&json!({}), new)
        .without(ignored)
        .into_changed()
        .difference(unowned_fields());
    // A copied or restored object may already have managers. They keep the fields that this write
    // does not set.
    entries
        .iter_mut()
        .for_each(|entry| entry.fields = std::mem::take(&mut entry.fields).difference(&changed));
    entries.retain(|entry| !entry.fields.is_empty());
    set_and_validate(
        new,
        entries::cap_update_entries(add_to_writer_entry(entries, changed, writer)),
        from_client,
    )
}

/// Sets `managedFields`, then validates the remaining entries if the client supplied them.
fn set_and_validate(new: &mut Value, entries: Vec<Entry>, from_client: bool) -> Vec<FieldError> {
    entries::set(new, entries);
    if from_client { validate_names(new) } else { Vec::new() }
}

/// Sets `managedFields` for an update from `live` to `new`, both in the writer's version. Changes
/// under `ignored` do not affect ownership. Returns the validation errors of client-supplied
/// entries.
pub fn update(
    object_schema: &ObjectSchema<'_>,
    versions: &dyn Versions,
    live: &Value,
    new: &mut Value,
    ignored: &FieldSet,
    writer: &Writer<'_>,
) -> Vec<FieldError> {
    let by_subresource = !writer.subresource.is_empty();
    let comparison = object_schema.compare(live, new).without(ignored);
    let is_same = comparison.is_subset(unowned_fields());
    if is_same && (by_subresource || meta::get(new, "managedFields").is_none()) {
        meta::copy(new, live, "managedFields");
        return Vec::new();
    }
    let InitialEntries { mut entries, from_client } =
        entries::take_initial(live, new, !by_subresource);
    // For an object without `managedFields`, tracking starts only with the first apply.
    if is_same || entries.is_empty() {
        return set_and_validate(new, entries, from_client);
    }
    reconcile(versions, &mut entries);
    let changed = comparison.clone().into_changed().difference(unowned_fields());
    let mut comparisons =
        Comparisons::new(versions, (live, new), ignored, (writer.api_version, comparison));
    remove_changed_fields(&mut entries, &mut comparisons, None);
    set_and_validate(
        new,
        entries::cap_update_entries(add_to_writer_entry(entries, changed, writer)),
        from_client,
    )
}

/// Restores the old entry timestamps if nothing else changed, so that the write is a no-op.
pub fn restore_timestamps(old: &Value, new: &mut Value) {
    let without_timestamps = |object: &Value| {
        let mut entries = entries::from_stored_object(object);
        entries.iter_mut().for_each(|entry| entry.time = None);
        entries
    };
    let managed_fields_differ =
        || meta::get(old, "managedFields") != meta::get(new, "managedFields");
    if equal_except_managed_fields(old, new)
        && managed_fields_differ()
        && without_timestamps(old) == without_timestamps(new)
    {
        meta::copy(new, old, "managedFields");
    }
}

/// Whether the objects are equal apart from `managedFields`. For most writes, this finds a
/// difference early.
fn equal_except_managed_fields(old: &Value, new: &Value) -> bool {
    let is_same = |old: &Value, new: &Value, excluded: &str| {
        let members = |object: &Value| {
            object
                .as_object()
                .map_or(0, |object| object.len() - usize::from(object.contains_key(excluded)))
        };
        let mut others =
            new.as_object().into_iter().flatten().filter(|(name, _)| *name != excluded);
        members(old) == members(new) && others.all(|(name, value)| old.get(name) == Some(value))
    };
    is_same(old, new, "metadata") && is_same(&old["metadata"], &new["metadata"], "managedFields")
}

/// Adds the changed fields to the writer's Update entry.
fn add_to_writer_entry(
    mut entries: Vec<Entry>,
    changed: FieldSet,
    writer: &Writer<'_>,
) -> Vec<Entry> {
    if !changed.is_empty() {
        let entry = writer.entry(Operation::Update, changed);
        match entries.iter_mut().find(|other| other.is_same_manager(&entry)) {
            Some(existing) => {
                let fields = std::mem::take(&mut existing.fields).union(&entry.fields);
                *existing = Entry { fields, ..entry };
            }
            None => entries.push(entry),
        }
    }
    entries
}

/// Removes the changed fields from every entry but `except`, comparing in each entry's API version.
pub(super) fn remove_changed_fields(
    entries: &mut Vec<Entry>,
    comparisons: &mut Comparisons<'_>,
    except: Option<&Entry>,
) {
    for entry in entries
        .iter_mut()
        .filter(|entry| except.is_none_or(|except| !entry.is_same_manager(except)))
    {
        let Some(comparison) = comparisons.in_version(&entry.api_version) else {
            // Drop entries for a removed API version.
            entry.fields = FieldSet::default();
            continue;
        };
        for lost in [&comparison.added, &comparison.modified, &comparison.removed] {
            entry.fields = std::mem::take(&mut entry.fields).difference(lost);
        }
    }
    entries.retain(|entry| !entry.fields.is_empty());
}

//! Field management for writes other than apply: the manager takes ownership of every field that it
//! changed.

use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::entries::InitialEntries;
use super::{
    Owned, Versions,
    entries::{self, Entry, Operation},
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
        FieldSet::of(&[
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
pub fn created(
    owned: &Owned<'_>,
    new: &mut Value,
    ignored: &FieldSet,
    writer: &Writer<'_>,
) -> Vec<FieldError> {
    let InitialEntries { mut entries, from_client } = entries::take(&Value::Null, new, true);
    let own =
        owned.compare(&json!({}), new).without(ignored).into_changed().difference(unowned_fields());
    // A copied or restored object may already have managers. They keep the fields that this write
    // does not set.
    entries
        .iter_mut()
        .for_each(|entry| entry.fields = std::mem::take(&mut entry.fields).difference(&own));
    entries.retain(|entry| !entry.fields.is_empty());
    finish(new, entries::cap(give(entries, own, writer)), from_client)
}

/// Sets `managedFields`, then validates the remaining entries if the client supplied them.
fn finish(new: &mut Value, entries: Vec<Entry>, from_client: bool) -> Vec<FieldError> {
    entries::set(new, entries);
    if from_client { validate_names(new) } else { Vec::new() }
}

/// Sets `managedFields` for an update from `live` to `new`, both in the writer's version. Changes
/// under `ignored` do not affect ownership. Returns the validation errors of client-supplied
/// entries.
pub fn update(
    owned: &Owned<'_>,
    versions: &dyn Versions,
    live: &Value,
    new: &mut Value,
    ignored: &FieldSet,
    writer: &Writer<'_>,
) -> Vec<FieldError> {
    let by_subresource = !writer.subresource.is_empty();
    let comparison = owned.compare(live, new).without(ignored);
    let is_same = comparison.is_within(unowned_fields());
    if is_same && (by_subresource || meta::get(new, "managedFields").is_none()) {
        meta::copy(new, live, "managedFields");
        return Vec::new();
    }
    let InitialEntries { mut entries, from_client } = entries::take(live, new, !by_subresource);
    // For an object without `managedFields`, tracking starts only with the first apply.
    if is_same || entries.is_empty() {
        return finish(new, entries, from_client);
    }
    reconcile(versions, &mut entries);
    let own = comparison.clone().into_changed().difference(unowned_fields());
    let mut comparisons =
        Comparisons::new(versions, (live, new), ignored, (writer.api_version, comparison));
    take(&mut entries, &mut comparisons, None);
    finish(new, entries::cap(give(entries, own, writer)), from_client)
}

/// Restores the old entry timestamps if nothing else changed, so that the write is a no-op.
pub fn keep_times(old: &Value, new: &mut Value) {
    let untimed = |object: &Value| {
        let mut entries = entries::of_stored(object);
        entries.iter_mut().for_each(|entry| entry.time = None);
        entries
    };
    let has_other_owners = || meta::get(old, "managedFields") != meta::get(new, "managedFields");
    if is_same_beside_owners(old, new) && has_other_owners() && untimed(old) == untimed(new) {
        meta::copy(new, old, "managedFields");
    }
}

/// Whether the objects are equal apart from `managedFields`. For most writes, this finds a
/// difference early.
fn is_same_beside_owners(old: &Value, new: &Value) -> bool {
    let is_same = |old: &Value, new: &Value, apart: &str| {
        let members = |object: &Value| {
            object
                .as_object()
                .map_or(0, |object| object.len() - usize::from(object.contains_key(apart)))
        };
        let mut others = new.as_object().into_iter().flatten().filter(|(name, _)| *name != apart);
        members(old) == members(new) && others.all(|(name, value)| old.get(name) == Some(value))
    };
    is_same(old, new, "metadata") && is_same(&old["metadata"], &new["metadata"], "managedFields")
}

/// Adds the changed fields to the writer's Update entry.
fn give(mut entries: Vec<Entry>, own: FieldSet, writer: &Writer<'_>) -> Vec<Entry> {
    if !own.is_empty() {
        let entry = writer.entry(Operation::Update, own);
        match entries.iter_mut().find(|other| other.is_of(&entry)) {
            Some(known) => {
                let fields = std::mem::take(&mut known.fields).union(&entry.fields);
                *known = Entry { fields, ..entry };
            }
            None => entries.push(entry),
        }
    }
    entries
}

/// Removes the changed fields from every entry but `except`, comparing in each entry's API version.
pub(super) fn take(
    entries: &mut Vec<Entry>,
    comparisons: &mut Comparisons<'_>,
    except: Option<&Entry>,
) {
    for entry in entries.iter_mut().filter(|entry| except.is_none_or(|except| !entry.is_of(except)))
    {
        let Some(comparison) = comparisons.of(&entry.api_version) else {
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

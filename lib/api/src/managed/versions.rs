//! Fields that are owned in a different API version from the one being written.
//!
//! A manager that wrote in another version owns that version's fields. To find out whether a write
//! changes them, the old and new objects are compared in that version. The field sets themselves
//! are never converted.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{ObjectSchema, compare::Comparison, entries::Entry, fields::FieldSet, walk};

/// The schemas of a kind's API versions, and conversion between them.
pub trait Versions {
    /// Invokes `call` with the version's schema. Does nothing for a removed version.
    fn with_schema(&self, api_version: &str, call: &mut dyn FnMut(&ObjectSchema<'_>));

    /// Converts an object from its own `apiVersion` to `api_version`. Returns `None` for a removed
    /// version.
    fn convert(&self, object: &Value, api_version: &str) -> Option<Value>;

    /// Whether the schemas may have changed since an object's `managedFields` were recorded.
    fn may_have_changed(&self) -> bool {
        false
    }
}

/// A kind whose versions all have the same schema.
pub struct SingleVersion<'o>(pub &'o ObjectSchema<'o>);

impl Versions for SingleVersion<'_> {
    fn with_schema(&self, _: &str, call: &mut dyn FnMut(&ObjectSchema<'_>)) {
        call(self.0);
    }

    fn convert(&self, object: &Value, _: &str) -> Option<Value> {
        Some(object.clone())
    }
}

/// Returns the result of `call` on the version's schema, or `None` for a removed version.
pub(super) fn in_version<T>(
    versions: &dyn Versions,
    api_version: &str,
    mut call: impl FnMut(&ObjectSchema<'_>) -> T,
) -> Option<T> {
    let mut result = None;
    versions.with_schema(api_version, &mut |object_schema| result = Some(call(object_schema)));
    result
}

/// Updates the entries' field sets to match the current schemas.
pub(super) fn reconcile(versions: &dyn Versions, entries: &mut [Entry]) {
    if !versions.may_have_changed() {
        return;
    }
    for entry in entries {
        versions.with_schema(&entry.api_version, &mut |object_schema| {
            walk::collapse_atomic_fields(object_schema.node, &mut entry.fields);
        });
    }
}

/// The comparison of the old and new object in each API version, computed lazily.
pub(super) struct Comparisons<'c> {
    versions: &'c dyn Versions,
    old: &'c Value,
    new: &'c Value,
    ignored: &'c FieldSet,
    by_version: BTreeMap<String, Option<Comparison>>,
}

impl<'c> Comparisons<'c> {
    /// Seeds the cache with the comparison in the version being written.
    pub fn new(
        versions: &'c dyn Versions,
        (old, new): (&'c Value, &'c Value),
        ignored: &'c FieldSet,
        (api_version, comparison): (&str, Comparison),
    ) -> Self {
        Self {
            versions,
            old,
            new,
            ignored,
            by_version: BTreeMap::from([(api_version.to_owned(), Some(comparison))]),
        }
    }

    /// Returns the comparison in `api_version`, or `None` for a removed version.
    pub fn in_version(&mut self, api_version: &str) -> Option<&Comparison> {
        if !self.by_version.contains_key(api_version) {
            let comparison = self.compare(api_version);
            self.by_version.insert(api_version.to_owned(), comparison);
        }
        self.by_version.get(api_version).and_then(Option::as_ref)
    }

    fn compare(&self, api_version: &str) -> Option<Comparison> {
        let old = self.versions.convert(self.old, api_version)?;
        let new = self.versions.convert(self.new, api_version)?;
        in_version(self.versions, api_version, |object_schema| {
            object_schema.compare(&old, &new).without(self.ignored)
        })
    }
}

/// Prunes across API versions: removes the fields that the manager applied last time but omits this
/// time, unless another manager owns them. `merged` and the result are in `api_version`. Returns
/// `None` if the last apply used an unknown version.
pub(super) fn prune(
    versions: &dyn Versions,
    merged: &Value,
    entries: &[Entry],
    last: &Entry,
    api_version: &str,
) -> Option<Value> {
    let version = last.api_version.as_str();
    let mut pruned = in_version(versions, version, |object_schema| {
        let merged = versions.convert(merged, version)?;
        Some(walk::remove(
            object_schema.node,
            merged,
            &walk::with_parent_fields(object_schema.node, &last.fields),
        ))
    })??;
    let mut owned_fields: BTreeMap<&str, FieldSet> = BTreeMap::new();
    for entry in entries {
        let set = owned_fields.entry(&entry.api_version).or_default();
        *set = std::mem::take(set).union(&entry.fields);
    }
    for (version, owned_fields) in &owned_fields {
        let added = in_version(versions, version, |object_schema| {
            let merged = versions.convert(merged, version)?;
            let pruned = versions.convert(&pruned, version)?;
            let all_fields = |value: &Value| {
                walk::with_parent_fields(
                    object_schema.node,
                    &walk::collect(object_schema.node, value),
                )
            };
            let kept = all_fields(&pruned)
                .union(&walk::with_parent_fields(object_schema.node, owned_fields));
            let removed = all_fields(&merged).difference(&kept);
            Some(walk::remove(object_schema.node, merged, &removed))
        });
        if let Some(Some(added)) = added {
            pruned = added;
        }
    }
    // Restore dangling fields that this manager never applied, along with their parents.
    let pruned = in_version(versions, version, |object_schema| {
        let merged = versions.convert(merged, version)?;
        let pruned = versions.convert(&pruned, version)?;
        let all_fields = |value: &Value| {
            walk::with_parent_fields(object_schema.node, &walk::collect(object_schema.node, value))
        };
        let removed = all_fields(&merged)
            .difference(&all_fields(&pruned))
            .intersection(&walk::with_parent_fields(object_schema.node, &last.fields));
        Some(walk::remove(object_schema.node, merged, &removed))
    })??;
    versions.convert(&pruned, api_version)
}

//! Server-side apply: merges an applied configuration, which lists the fields that its manager
//! wants to own, into the object.

use serde_json::{Map, Value, json};

use super::{
    ObjectSchema, Versions, Writer,
    compare::merge,
    entries::{self, Entry, Operation},
    fields::FieldSet,
    last_applied,
    update::{remove_changed_fields, unowned_fields},
    versions::{self, Comparisons},
    walk::{check, collect, remove, with_parent_fields},
};
use crate::{
    object::{meta, text},
    status::{Status, StatusCause, StatusDetails},
};

/// A server-side apply request.
#[derive(Clone, Copy)]
pub struct ApplyParams<'a> {
    /// The applied configuration.
    pub config: &'a Value,
    /// The field manager and request details.
    pub writer: Writer<'a>,
    /// The kind served at the request path.
    pub kind: &'a str,
    /// Whether to take ownership of conflicting fields.
    pub force: bool,
    /// Fields that this endpoint cannot set, including their descendants.
    pub ignored: &'a FieldSet,
}

/// The manager whose applies update the last-applied annotation and can take over fields from
/// client-side apply.
const KUBECTL: &str = "kubectl";
/// The manager assigned to existing fields on the first apply to an object without `managedFields`.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Applies a configuration to the live object. `live` is `None` if the object does not exist.
///
/// # Errors
/// As in Kubernetes: 400 if the kind does not match the request path, 409 on a conflict with
/// another manager, and 500 if the configuration violates the schema.
pub fn apply(
    object_schema: &ObjectSchema<'_>,
    versions: &dyn Versions,
    live: Option<&Value>,
    request: &ApplyParams<'_>,
) -> Result<Value, Status> {
    check_configuration(object_schema, request)?;
    let mut entries = live.map(entries::from_stored_object).unwrap_or_default();
    versions::reconcile(versions, &mut entries);
    let base = live.map_or_else(|| json!({}), without_managed_fields);
    if entries.is_empty() && live.is_some() {
        let existing = object_schema.compare(&json!({}), &base).without(request.ignored);
        let fields = existing.into_changed().difference(unowned_fields());
        let initial_writer = Writer { manager: BEFORE_FIRST_APPLY, ..request.writer };
        entries.push(initial_writer.entry(Operation::Update, fields));
    }
    // Only kubectl's apply may be retried with force, to migrate from client-side apply.
    let retry_entries = (request.writer.manager == KUBECTL).then(|| entries.clone());
    let mut result =
        merge_and_update_entries(object_schema, versions, &base, entries, request, request.force);
    if let Err(conflicts) = &mut result
        && let Some(entries) = retry_entries
        && let Some(client_side_fields) = live.and_then(|live| {
            last_applied::unchanged_fields(object_schema, live, request.writer.api_version)
        })
    {
        conflicts.retain_mut(|conflict| {
            conflict.fields = std::mem::take(&mut conflict.fields).difference(&client_side_fields);
            !conflict.fields.is_empty()
        });
        if conflicts.is_empty() {
            result =
                merge_and_update_entries(object_schema, versions, &base, entries, request, true);
        }
    }
    let (mut object, entries) = result.map_err(|conflicts| conflict_error(&conflicts))?;
    if request.writer.manager == KUBECTL {
        last_applied::update_annotation(&mut object, request.config);
    }
    entries::set(&mut object, entries);
    Ok(object)
}

/// Clones an object without `managedFields`, which can account for half of its size.
fn without_managed_fields(object: &Value) -> Value {
    let all_except = |object: &Value, excluded: &str| -> Map<String, Value> {
        let kept = object.as_object().into_iter().flatten().filter(|(name, _)| *name != excluded);
        kept.map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    let mut copy = all_except(object, "metadata");
    copy.extend(
        object
            .get("metadata")
            .map(|metadata| ("metadata".to_owned(), all_except(metadata, "managedFields").into())),
    );
    copy.into()
}

fn check_configuration(
    object_schema: &ObjectSchema<'_>,
    request: &ApplyParams<'_>,
) -> Result<(), Status> {
    let config = request.config;
    if (text(config, "/apiVersion"), text(config, "/kind"))
        != (request.writer.api_version, request.kind)
    {
        return Err(Status::bad_request(format!("invalid object type: {}", format_gvk(config))));
    }
    if meta::get(config, "managedFields").is_some() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    check(object_schema.node, config).map_err(|errors| {
        Status::failure(
            500,
            "",
            format!("failed to create typed patch object ({}): {errors}", describe_object(config)),
        )
    })
}

/// Formats an object's group, version and kind for apply errors.
fn format_gvk(object: &Value) -> String {
    let version = text(object, "/apiVersion");
    let kind = text(object, "/kind");
    let core = if version.contains('/') { "" } else { "/" };
    format!("{core}{version}, Kind={kind}")
}

fn describe_object(object: &Value) -> String {
    format!("{}/{}; {}", meta::namespace(object), meta::name(object), format_gvk(object))
}

/// The error for an apply whose merged object cannot be decoded as its type.
#[must_use]
pub fn undecodable_result_error(config: &Value, error: &str) -> Status {
    let description = describe_object(config);
    let type_ = format_gvk(config);
    let reason = format!("unable to convert unstructured object to {type_}: {error}");
    Status::failure(
        500,
        "",
        format!("failed to convert new object ({description}) to proper version: {reason}"),
    )
}

type Conflicts = Vec<Entry>;

fn merge_and_update_entries(
    object_schema: &ObjectSchema<'_>,
    versions: &dyn Versions,
    live: &Value,
    mut entries: Vec<Entry>,
    request: &ApplyParams<'_>,
    force: bool,
) -> Result<(Value, Vec<Entry>), Conflicts> {
    let merged = merge(object_schema.node, Some(live), Some(request.config)).unwrap_or_default();
    let applied_fields = collect(object_schema.node, request.config).without(request.ignored);
    let mut new_entry = request.writer.entry(Operation::Apply, applied_fields);
    let last_applied_entry = entries
        .iter()
        .position(|entry| entry.is_same_manager(&new_entry))
        .map(|index| entries.remove(index));
    entries.push(new_entry.clone());
    let object = match &last_applied_entry {
        // Fast path: most managers apply the same fields every time. There is nothing to prune, and
        // pruning is the most expensive step.
        Some(last_applied_entry)
            if last_applied_entry.api_version == new_entry.api_version
                && last_applied_entry.fields.is_subset(&new_entry.fields) =>
        {
            merged
        }
        Some(last_applied_entry)
            if all_use_version(last_applied_entry, &entries, &new_entry.api_version) =>
        {
            prune(object_schema, merged, &entries, &last_applied_entry.fields)
        }
        // Fields last applied in a removed API version cannot be located, so they are not pruned.
        Some(last_applied_entry) => {
            versions::prune(versions, &merged, &entries, last_applied_entry, &new_entry.api_version)
                .unwrap_or(merged)
        }
        None => merged,
    };
    let comparison = object_schema.compare(live, &object).without(request.ignored);
    let mut comparisons = Comparisons::new(
        versions,
        (live, &object),
        request.ignored,
        (&new_entry.api_version, comparison),
    );
    let mut conflicts: Conflicts = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_same_manager(&new_entry)) {
        let Some(comparison) = comparisons.in_version(&entry.api_version) else { continue };
        let fields = entry
            .fields
            .intersection(&comparison.added)
            .union(&entry.fields.intersection(&comparison.modified));
        if !fields.is_empty() {
            conflicts.push(Entry { fields, ..entry.clone() });
        }
    }
    if !force && !conflicts.is_empty() {
        return Err(conflicts);
    }
    remove_changed_fields(&mut entries, &mut comparisons, Some(&new_entry));
    if object == *live {
        new_entry.time = last_applied_entry.and_then(|last_applied_entry| last_applied_entry.time);
    }
    new_entry.fields = new_entry.fields.difference(unowned_fields());
    entries.retain(|entry| !entry.is_same_manager(&new_entry));
    entries.push(new_entry);
    Ok((object, entries))
}

/// Whether every entry uses the API version being written.
fn all_use_version(last_applied_entry: &Entry, entries: &[Entry], api_version: &str) -> bool {
    entries.iter().chain([last_applied_entry]).all(|entry| entry.api_version == api_version)
}

/// Removes the fields that the manager applied last time but omits this time, unless another
/// manager owns them.
fn prune(
    object_schema: &ObjectSchema<'_>,
    merged: Value,
    entries: &[Entry],
    last_applied_entry: &FieldSet,
) -> Value {
    let node = object_schema.node;
    let last_applied_entry = with_parent_fields(node, last_applied_entry);
    let all_fields = with_parent_fields(node, &collect(node, &merged));
    let fields_in = |value: &Value| with_parent_fields(node, &collect(node, value));
    let pruned = remove(node, merged.clone(), &last_applied_entry);
    let owned_fields = entries
        .iter()
        .fold(FieldSet::default(), |owned_fields, entry| owned_fields.union(&entry.fields));
    let kept = fields_in(&pruned).union(&with_parent_fields(node, &owned_fields));
    let pruned = remove(node, merged.clone(), &all_fields.clone().difference(&kept));
    // Restore dangling fields that this manager never applied, along with their parents.
    let removed = all_fields.difference(&fields_in(&pruned)).intersection(&last_applied_entry);
    remove(node, merged, &removed)
}

fn conflict_error(conflicts: &[Entry]) -> Status {
    let mut by_manager: Vec<(String, Vec<String>)> =
        conflicts.iter().map(|conflict| (conflict.describe(), conflict.fields.paths())).collect();
    by_manager.sort();
    let causes: Vec<StatusCause> = by_manager
        .iter()
        .flat_map(|(manager, paths)| paths.iter().map(move |path| (manager, path)))
        .map(|(manager, path)| StatusCause {
            reason: "FieldManagerConflict".into(),
            message: format!("conflict with {manager}"),
            field: path.clone(),
        })
        .collect();
    let message = match causes.as_slice() {
        [cause] => format!("Apply failed with 1 conflict: {}: {}", cause.message, cause.field),
        several => {
            let lines = by_manager.iter().flat_map(|(manager, paths)| {
                std::iter::once(format!("conflicts with {manager}:"))
                    .chain(paths.iter().map(|path| format!("- {path}")))
            });
            format!(
                "Apply failed with {} conflicts: {}",
                several.len(),
                lines.collect::<Vec<_>>().join("\n")
            )
        }
    };
    let mut status = Status::failure(409, "Conflict", message);
    status.details = Some(StatusDetails { causes, ..StatusDetails::default() });
    status
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::{collection::btree_map, option, prelude::*};

    use super::*;
    use crate::schema;

    fn any_pod() -> impl Strategy<Value = Value> {
        let container = (
            option::of("[ab]"),
            btree_map("[xy]", "[12]", 0..3),
            btree_map("cpu|memory", "[12]", 0..3),
        );
        (btree_map("[ab]", "[12]", 0..3), btree_map("[cde]", container, 0..3)).prop_map(|(labels, containers)| {
            let containers = containers.into_iter().map(|(name, (image, variables, limits))| {
                let env: Value = variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
                json!({"name": name, "image": image, "env": env, "resources": {"limits": limits}})
            });
            json!({
                "metadata": {"labels": labels},
                "spec": {"containers": containers.collect::<Value>()},
            })
        })
    }

    proptest! {
        /// Justifies the fast path in `merge_and_update_entries` that skips pruning.
        #[test]
        fn applying_a_superset_of_previous_fields_prunes_nothing(live in any_pod(), before in any_pod(), more in any_pod()) {
            let object_schema = ObjectSchema::for_type(schema::find("io.k8s.api.core.v1.Pod").unwrap());
            let merged = |live: &Value, config: &Value| merge(object_schema.node, Some(live), Some(config)).unwrap();
            let config = merged(&before, &more);
            let writer = Writer { manager: "m", api_version: "v1", subresource: "", now: jiff::Timestamp::UNIX_EPOCH };
            let last_applied_entry = collect(object_schema.node, &before);
            let new_entry = writer.entry(Operation::Apply, collect(object_schema.node, &config));
            if last_applied_entry.is_subset(&new_entry.fields) {
                let object = merged(&merged(&live, &before), &config);
                prop_assert_eq!(
                    prune(&object_schema, object.clone(), &[new_entry], &last_applied_entry),
                    object,
                );
            }
        }
    }
}

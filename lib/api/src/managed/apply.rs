//! Server-side apply: merges an applied configuration, which lists the fields that its manager
//! wants to own, into the object.

use serde_json::{Map, Value, json};

use super::{
    Owned, Versions, Writer,
    compare::merge,
    entries::{self, Entry, Operation},
    fields::FieldSet,
    last_applied,
    update::{take, unowned_fields},
    versions::{self, Comparisons},
    walk::{check, collect, remove, with_named},
};
use crate::{
    object::{meta, text},
    status::{Status, StatusCause, StatusDetails},
};

/// A server-side apply request.
#[derive(Clone, Copy)]
pub struct Application<'a> {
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
const BEFORE: &str = "before-first-apply";

/// Applies a configuration to the live object. `live` is `None` if the object does not exist.
///
/// # Errors
/// As in Kubernetes: 400 if the kind does not match the request path, 409 on a conflict with
/// another manager, and 500 if the configuration violates the schema.
pub fn apply(
    owned: &Owned<'_>,
    versions: &dyn Versions,
    live: Option<&Value>,
    application: &Application<'_>,
) -> Result<Value, Status> {
    check_configuration(owned, application)?;
    let mut entries = live.map(entries::of_stored).unwrap_or_default();
    versions::reconcile(versions, &mut entries);
    let base = live.map_or_else(|| json!({}), without_managed_fields);
    if entries.is_empty() && live.is_some() {
        let all = owned.compare(&json!({}), &base).without(application.ignored);
        let fields = all.into_changed().difference(unowned_fields());
        let before = Writer { manager: BEFORE, ..application.writer };
        entries.push(before.entry(Operation::Update, fields));
    }
    // Only kubectl's apply may be retried with force, to migrate from client-side apply.
    let again = (application.writer.manager == KUBECTL).then(|| entries.clone());
    let mut result = run(owned, versions, &base, entries, application, application.force);
    if let Err(conflicts) = &mut result
        && let Some(entries) = again
        && let Some(own) = live
            .and_then(|live| last_applied::unchanged(owned, live, application.writer.api_version))
    {
        conflicts.retain_mut(|conflict| {
            conflict.fields = std::mem::take(&mut conflict.fields).difference(&own);
            !conflict.fields.is_empty()
        });
        if conflicts.is_empty() {
            result = run(owned, versions, &base, entries, application, true);
        }
    }
    let (mut object, entries) = result.map_err(|conflicts| refuse(&conflicts))?;
    if application.writer.manager == KUBECTL {
        last_applied::update_annotation(&mut object, application.config);
    }
    entries::set(&mut object, entries);
    Ok(object)
}

/// Clones an object without `managedFields`, which can account for half of its size.
fn without_managed_fields(object: &Value) -> Value {
    let all_but = |object: &Value, left_out: &str| -> Map<String, Value> {
        let kept = object.as_object().into_iter().flatten().filter(|(name, _)| *name != left_out);
        kept.map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    let mut copy = all_but(object, "metadata");
    copy.extend(
        object
            .get("metadata")
            .map(|metadata| ("metadata".to_owned(), all_but(metadata, "managedFields").into())),
    );
    copy.into()
}

fn check_configuration(owned: &Owned<'_>, application: &Application<'_>) -> Result<(), Status> {
    let config = application.config;
    if (text(config, "/apiVersion"), text(config, "/kind"))
        != (application.writer.api_version, application.kind)
    {
        return Err(Status::bad_request(format!("invalid object type: {}", type_of(config))));
    }
    if meta::get(config, "managedFields").is_some() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    check(owned.node, config).map_err(|errors| {
        Status::failure(
            500,
            "",
            format!("failed to create typed patch object ({}): {errors}", described(config)),
        )
    })
}

/// Formats an object's group, version and kind for apply errors.
fn type_of(object: &Value) -> String {
    let version = text(object, "/apiVersion");
    let kind = text(object, "/kind");
    let core = if version.contains('/') { "" } else { "/" };
    format!("{core}{version}, Kind={kind}")
}

fn described(object: &Value) -> String {
    format!("{}/{}; {}", meta::namespace(object), meta::name(object), type_of(object))
}

/// The error for an apply whose merged object cannot be decoded as its type.
#[must_use]
pub fn refuse_result(config: &Value, error: &str) -> Status {
    let described = described(config);
    let type_ = type_of(config);
    let why = format!("unable to convert unstructured object to {type_}: {error}");
    Status::failure(
        500,
        "",
        format!("failed to convert new object ({described}) to proper version: {why}"),
    )
}

type Conflicts = Vec<Entry>;

fn run(
    owned: &Owned<'_>,
    versions: &dyn Versions,
    live: &Value,
    mut entries: Vec<Entry>,
    application: &Application<'_>,
    force: bool,
) -> Result<(Value, Vec<Entry>), Conflicts> {
    let merged = merge(owned.node, Some(live), Some(application.config)).unwrap_or_default();
    let wanted = collect(owned.node, application.config).without(application.ignored);
    let mut own = application.writer.entry(Operation::Apply, wanted);
    let last =
        entries.iter().position(|entry| entry.is_of(&own)).map(|index| entries.remove(index));
    entries.push(own.clone());
    let object = match &last {
        // Fast path: most managers apply the same fields every time. There is nothing to prune, and
        // pruning is the most expensive step.
        Some(last) if last.api_version == own.api_version && last.fields.is_within(&own.fields) => {
            merged
        }
        Some(last) if is_of_one_version(last, &entries, &own.api_version) => {
            prune(owned, merged, &entries, &last.fields)
        }
        // Fields last applied in a removed API version cannot be located, so they are not pruned.
        Some(last) => {
            versions::prune(versions, &merged, &entries, last, &own.api_version).unwrap_or(merged)
        }
        None => merged,
    };
    let comparison = owned.compare(live, &object).without(application.ignored);
    let mut comparisons = Comparisons::new(
        versions,
        (live, &object),
        application.ignored,
        (&own.api_version, comparison),
    );
    let mut conflicts: Conflicts = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_of(&own)) {
        let Some(comparison) = comparisons.of(&entry.api_version) else { continue };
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
    take(&mut entries, &mut comparisons, Some(&own));
    if object == *live {
        own.time = last.and_then(|last| last.time);
    }
    own.fields = own.fields.difference(unowned_fields());
    entries.retain(|entry| !entry.is_of(&own));
    entries.push(own);
    Ok((object, entries))
}

/// Whether every entry uses the API version being written.
fn is_of_one_version(last: &Entry, entries: &[Entry], api_version: &str) -> bool {
    entries.iter().chain([last]).all(|entry| entry.api_version == api_version)
}

/// Removes the fields that the manager applied last time but omits this time, unless another
/// manager owns them.
fn prune(owned: &Owned<'_>, merged: Value, entries: &[Entry], last: &FieldSet) -> Value {
    let node = owned.node;
    let last = with_named(node, last);
    let all = with_named(node, &collect(node, &merged));
    let left = |value: &Value| with_named(node, &collect(node, value));
    let pruned = remove(node, merged.clone(), &last);
    let claimed =
        entries.iter().fold(FieldSet::default(), |claimed, entry| claimed.union(&entry.fields));
    let kept = left(&pruned).union(&with_named(node, &claimed));
    let pruned = remove(node, merged.clone(), &all.clone().difference(&kept));
    // Restore dangling fields that this manager never applied, along with their parents.
    let gone = all.difference(&left(&pruned)).intersection(&last);
    remove(node, merged, &gone)
}

fn refuse(conflicts: &[Entry]) -> Status {
    let mut named: Vec<(String, Vec<String>)> =
        conflicts.iter().map(|conflict| (conflict.describe(), conflict.fields.paths())).collect();
    named.sort();
    let causes: Vec<StatusCause> = named
        .iter()
        .flat_map(|(manager, paths)| paths.iter().map(move |path| (manager, path)))
        .map(|(manager, path)| StatusCause {
            reason: "FieldManagerConflict".into(),
            message: format!("conflict with {manager}"),
            field: path.clone(),
        })
        .collect();
    let message = match causes.as_slice() {
        [one] => format!("Apply failed with 1 conflict: {}: {}", one.message, one.field),
        many => {
            let lines = named.iter().flat_map(|(manager, paths)| {
                std::iter::once(format!("conflicts with {manager}:"))
                    .chain(paths.iter().map(|path| format!("- {path}")))
            });
            format!(
                "Apply failed with {} conflicts: {}",
                many.len(),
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
        /// Justifies the fast path in `run` that skips pruning.
        #[test]
        fn applying_a_superset_of_previous_fields_prunes_nothing(live in any_pod(), before in any_pod(), more in any_pod()) {
            let owned = Owned::of(schema::find("io.k8s.api.core.v1.Pod").unwrap());
            let merged = |live: &Value, config: &Value| merge(owned.node, Some(live), Some(config)).unwrap();
            let config = merged(&before, &more);
            let writer = Writer { manager: "m", api_version: "v1", subresource: "", now: jiff::Timestamp::UNIX_EPOCH };
            let last = collect(owned.node, &before);
            let own = writer.entry(Operation::Apply, collect(owned.node, &config));
            if last.is_within(&own.fields) {
                let object = merged(&merged(&live, &before), &config);
                prop_assert_eq!(prune(&owned, object.clone(), &[own], &last), object);
            }
        }
    }
}

//! Server-side apply: merges an applied configuration, which lists the fields that its manager wants to own, into the object.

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

/// A request to apply.
#[derive(Clone, Copy)]
pub struct Application<'a> {
    /// The configuration.
    pub config: &'a Value,
    /// Who applies it.
    pub writer: Writer<'a>,
    /// Kind that the path is about.
    pub kind: &'a str,
    /// Whether fields of others are taken.
    pub force: bool,
    /// Fields that this path does not set, with all below them.
    pub ignored: &'a FieldSet,
}

/// Manager whose applies keep kubectl's annotation true and may take over from it.
const KUBECTL: &str = "kubectl";
/// Manager of what was there before the first apply to an object without owners.
const BEFORE: &str = "before-first-apply";

/// Applies a configuration to the live object; `None` for one that does not exist.
///
/// # Errors
/// 400 for another kind than the path's, 409 for fields of others, 500 for what is not of the type, as Kubernetes
/// answers it.
pub fn apply(
    owned: &Owned<'_>,
    versions: &dyn Versions,
    live: Option<&Value>,
    application: &Application<'_>,
) -> Result<Value, Status> {
    check_configuration(owned, application)?;
    let mut entries = live.map(entries::of_stored).unwrap_or_default();
    versions::reconcile(versions, &mut entries);
    let base = live.map_or_else(|| json!({}), without_owners);
    if entries.is_empty() && live.is_some() {
        let all = owned.compare(&json!({}), &base).without(application.ignored);
        let fields = all.into_changed().difference(unowned_fields());
        let before = Writer { manager: BEFORE, ..application.writer };
        entries.push(before.entry(Operation::Update, fields));
    }
    // kubectl alone has a second try.
    let again = (application.writer.manager == KUBECTL).then(|| entries.clone());
    let mut result = run(owned, versions, &base, entries, application, application.force);
    if let Err(conflicts) = &mut result
        && let Some(entries) = again
        && let Some(own) = live.and_then(|live| last_applied::unchanged(owned, live, application.writer.api_version))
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
        last_applied::follow(&mut object, application.config);
    }
    entries::set(&mut object, entries);
    Ok(object)
}

/// A copy of an object without `managedFields`, which may be half of it.
fn without_owners(object: &Value) -> Value {
    let all_but = |object: &Value, left_out: &str| -> Map<String, Value> {
        let kept = object.as_object().into_iter().flatten().filter(|(name, _)| *name != left_out);
        kept.map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    let mut copy = all_but(object, "metadata");
    copy.extend(object.get("metadata").map(|metadata| ("metadata".to_owned(), all_but(metadata, "managedFields").into())));
    copy.into()
}

fn check_configuration(owned: &Owned<'_>, application: &Application<'_>) -> Result<(), Status> {
    let config = application.config;
    if (text(config, "/apiVersion"), text(config, "/kind")) != (application.writer.api_version, application.kind) {
        return Err(Status::bad_request(format!("invalid object type: {}", type_of(config))));
    }
    if meta::get(config, "managedFields").is_some() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    check(owned.node, config).map_err(|errors| {
        Status::failure(500, "", format!("failed to create typed patch object ({}): {errors}", described(config)))
    })
}

/// An object's version and kind, as messages about applying name them.
fn type_of(object: &Value) -> String {
    let (version, kind) = (text(object, "/apiVersion"), text(object, "/kind"));
    let core = if version.contains('/') { "" } else { "/" };
    format!("{core}{version}, Kind={kind}")
}

fn described(object: &Value) -> String {
    format!("{}/{}; {}", meta::namespace(object), meta::name(object), type_of(object))
}

/// The refusal of a configuration whose result has a value of the wrong form.
#[must_use]
pub fn refuse_result(config: &Value, error: &str) -> Status {
    let (described, type_) = (described(config), type_of(config));
    let why = format!("unable to convert unstructured object to {type_}: {error}");
    Status::failure(500, "", format!("failed to convert new object ({described}) to proper version: {why}"))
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
    let last = entries.iter().position(|entry| entry.is_of(&own)).map(|index| entries.remove(index));
    entries.push(own.clone());
    let object = match &last {
        // Most who apply name the same fields each time: nothing is to be removed, and finding that out takes longer than all else.
        Some(last) if last.api_version == own.api_version && last.fields.is_within(&own.fields) => merged,
        Some(last) if is_of_one_version(last, &entries, &own.api_version) => prune(owned, merged, &entries, &last.fields),
        // What was applied in a version that is none any more cannot be found.
        Some(last) => versions::prune(versions, &merged, &entries, last, &own.api_version).unwrap_or(merged),
        None => merged,
    };
    let comparison = owned.compare(live, &object).without(application.ignored);
    let mut comparisons = Comparisons::new(versions, (live, &object), application.ignored, (&own.api_version, comparison));
    let mut conflicts: Conflicts = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_of(&own)) {
        let Some(comparison) = comparisons.of(&entry.api_version) else { continue };
        let fields = entry.fields.intersection(&comparison.added).union(&entry.fields.intersection(&comparison.modified));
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

/// Whether everybody owns fields of the version that is written.
fn is_of_one_version(last: &Entry, entries: &[Entry], api_version: &str) -> bool {
    entries.iter().chain([last]).all(|entry| entry.api_version == api_version)
}

/// Removes what the manager applied last time, does not apply now, and nobody else owns.
fn prune(owned: &Owned<'_>, merged: Value, entries: &[Entry], last: &FieldSet) -> Value {
    let node = owned.node;
    let last = with_named(node, last);
    let all = with_named(node, &collect(node, &merged));
    let left = |value: &Value| with_named(node, &collect(node, value));
    let pruned = remove(node, merged.clone(), &last);
    let claimed = entries.iter().fold(FieldSet::default(), |claimed, entry| claimed.union(&entry.fields));
    let kept = left(&pruned).union(&with_named(node, &claimed));
    let pruned = remove(node, merged.clone(), &all.clone().difference(&kept));
    // What hangs below a removed item and was never this manager's stays, and its parents with it.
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
                std::iter::once(format!("conflicts with {manager}:")).chain(paths.iter().map(|path| format!("- {path}")))
            });
            format!("Apply failed with {} conflicts: {}", many.len(), lines.collect::<Vec<_>>().join("\n"))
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
        let container = (option::of("[ab]"), btree_map("[xy]", "[12]", 0..3), btree_map("cpu|memory", "[12]", 0..3));
        (btree_map("[ab]", "[12]", 0..3), btree_map("[cde]", container, 0..3)).prop_map(|(labels, containers)| {
            let containers = containers.into_iter().map(|(name, (image, variables, limits))| {
                let env: Value = variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
                json!({"name": name, "image": image, "env": env, "resources": {"limits": limits}})
            });
            json!({"metadata": {"labels": labels}, "spec": {"containers": containers.collect::<Value>()}})
        })
    }

    proptest! {
        /// Which is why nobody looks for anything to remove then.
        #[test]
        fn who_names_all_that_it_named_before_removes_nothing(live in any_pod(), before in any_pod(), more in any_pod()) {
            let owned = Owned::of(schema::find("io.k8s.api.core.v1.Pod").unwrap());
            let merged = |live: &Value, config: &Value| merge(owned.node, Some(live), Some(config)).unwrap();
            let config = merged(&before, &more);
            let writer = Writer { manager: "m", api_version: "v1", subresource: "", now: jiff::Timestamp::UNIX_EPOCH };
            let (last, own) = (collect(owned.node, &before), writer.entry(Operation::Apply, collect(owned.node, &config)));
            if last.is_within(&own.fields) {
                let object = merged(&merged(&live, &before), &config);
                prop_assert_eq!(prune(&owned, object.clone(), &[own], &last), object);
            }
        }
    }
}

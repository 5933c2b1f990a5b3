//! Metadata validation that applies to every kind, with Kubernetes' messages.
//!
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/>

use serde_json::Value;

use super::meta;
use crate::{field::FieldError, names, strategy::Strategy};

/// Maximum total size of an object's annotation keys and values.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of multiple-controller errors. Each quotes all owner references, so it can be as
/// large as the object.
const CONTROLLER_ERRORS_MAX: usize = 10;
/// API groups that do not require domain-qualified finalizers. For example, the CRD cleanup
/// finalizer has no domain prefix.
const UNQUALIFIED_FINALIZER_GROUPS: [&str; 4] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
];
/// Built-in finalizers, which need no domain prefix.
pub(crate) const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Validates metadata on create. Call it after name generation.
#[must_use]
pub fn validate_object_meta(
    object: &Value,
    namespaced: bool,
    strategy: &dyn Strategy,
) -> Vec<FieldError> {
    let mut errors = validate_generate_name(object, strategy);
    let name = meta::name(object);
    if name.is_empty() {
        errors.push(FieldError::required("metadata.name", "name or generateName is required"));
    } else {
        invalid(&mut errors, "metadata.name", name, strategy.validate_name(name));
    }
    let namespace = meta::namespace(object);
    match (namespaced, namespace.is_empty()) {
        (true, true) => errors.push(FieldError::required("metadata.namespace", "")),
        (true, false) => {
            invalid(&mut errors, "metadata.namespace", namespace, names::dns_label(namespace));
        }
        (false, false) => {
            errors.push(FieldError::forbidden("metadata.namespace", "not allowed on this type"));
        }
        (false, true) => {}
    }
    let generation = meta::generation(object);
    if generation < 0 {
        errors.push(FieldError::invalid(
            "metadata.generation",
            &generation.into(),
            "must be greater than or equal to 0",
        ));
    }
    validate_maps(object, &mut errors);
    validate_finalizers(object, strategy, &mut errors);
    errors
}

/// Validates `generateName` with the kind's name rule.
#[must_use]
pub fn validate_generate_name(object: &Value, strategy: &dyn Strategy) -> Vec<FieldError> {
    let base = meta::text(object, "generateName");
    let mut errors = Vec::new();
    if !base.is_empty() {
        // The prefix may end in a dash, because a suffix is appended.
        let checked = match base.strip_suffix('-') {
            Some(start) if !start.is_empty() => format!("{start}a"),
            _ => base.to_owned(),
        };
        invalid(&mut errors, "metadata.generateName", base, strategy.validate_name(&checked));
    }
    errors
}

#[must_use]
pub fn validate_object_meta_update(
    new: &Value,
    old: &Value,
    strategy: &dyn Strategy,
) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if meta::is_deleting(old) {
        let mut extra: Vec<&str> = meta::finalizers(new)
            .filter(|name| !meta::finalizers(old).any(|old| old == *name))
            .collect();
        extra.sort_unstable();
        extra.dedup();
        if !extra.is_empty() {
            let list = extra.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
            errors.push(FieldError::forbidden(
                "metadata.finalizers",
                format!(
                    "no new finalizers can be added if the object is being deleted, found new \
                     finalizers []string{{{list}}}"
                ),
            ));
        }
    }
    if meta::resource_version(new).is_empty() {
        errors.push(FieldError::invalid(
            "metadata.resourceVersion",
            &"".into(),
            "must be specified for an update",
        ));
    }
    if meta::generation(new) < meta::generation(old) {
        let generation = meta::generation(new).into();
        errors.push(FieldError::invalid(
            "metadata.generation",
            &generation,
            "must not be decremented",
        ));
    }
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        let new = meta::get(new, field);
        let old = meta::get(old, field);
        if new != old {
            let value = new.cloned().unwrap_or(Value::Null);
            errors.push(FieldError::invalid(
                format!("metadata.{field}"),
                &value,
                "field is immutable",
            ));
        }
    }
    validate_maps(new, &mut errors);
    validate_finalizers(new, strategy, &mut errors);
    errors
}

fn invalid(errors: &mut Vec<FieldError>, field: &str, value: &str, reasons: Vec<String>) {
    for reason in reasons {
        errors.push(FieldError::invalid(field, &value.into(), reason));
    }
}

fn entries<'a>(object: &'a Value, field: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let map = meta::get(object, field).and_then(Value::as_object);
    map.into_iter().flatten().map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
}

/// Whether the annotations are within the total size limit.
pub(crate) fn annotations_fit(object: &Value) -> bool {
    entries(object, "annotations").map(|(key, value)| key.len() + value.len()).sum::<usize>()
        <= ANNOTATIONS_BYTES_MAX
}

/// Validates labels, annotations and owner references.
pub fn validate_maps(object: &Value, errors: &mut Vec<FieldError>) {
    for (key, value) in entries(object, "labels") {
        invalid(errors, "metadata.labels", key, names::qualified_name(key));
        invalid(errors, "metadata.labels", value, names::label_value(value));
    }
    for (key, _) in entries(object, "annotations") {
        invalid(errors, "metadata.annotations", key, names::qualified_name(&key.to_lowercase()));
    }
    if !annotations_fit(object) {
        errors.push(FieldError::too_long("metadata.annotations", ANNOTATIONS_BYTES_MAX));
    }
    validate_owner_references(object, errors);
}

fn validate_owner_references(object: &Value, errors: &mut Vec<FieldError>) {
    let Some(owners) = meta::get(object, "ownerReferences").and_then(Value::as_array) else {
        return;
    };
    let mut controller: Option<String> = None;
    let mut reported_count: usize = 0;
    for owner in owners {
        let string_field = |name: &str| owner.get(name).and_then(Value::as_str).unwrap_or_default();
        let version = string_field("apiVersion");
        if version.is_empty() || version.ends_with('/') || version.matches('/').count() > 1 {
            let path = "metadata.ownerReferences.apiVersion";
            errors.push(FieldError::invalid(path, &version.into(), "version must not be empty"));
        }
        for field in ["kind", "name", "uid"] {
            if string_field(field).is_empty() {
                let path = format!("metadata.ownerReferences.{field}");
                errors.push(FieldError::invalid(path, &"".into(), "must not be empty"));
            }
        }
        if version == "v1" && string_field("kind") == "Event" {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid("metadata.ownerReferences", owner, detail));
        }
        if owner.get("controller").and_then(Value::as_bool) == Some(true) {
            let kind_and_name = format!("{}/{}", string_field("kind"), string_field("name"));
            if let Some(first) = &controller {
                reported_count += 1;
                if reported_count > CONTROLLER_ERRORS_MAX {
                    continue;
                }
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in \
                     references for {first} and {kind_and_name}"
                );
                let value = format!(
                    "[{}]",
                    owners.iter().map(format_owner_reference).collect::<Vec<_>>().join(",")
                );
                errors.push(FieldError {
                    value,
                    ..FieldError::invalid("metadata.ownerReferences", &Value::Null, detail)
                });
            } else {
                controller = Some(kind_and_name);
            }
        }
    }
}

/// Formats an owner reference with Kubernetes' field order.
fn format_owner_reference(owner: &Value) -> String {
    let fields =
        ["apiVersion", "kind", "name", "uid", "controller", "blockOwnerDeletion"].into_iter();
    let parts =
        fields.filter_map(|field| owner.get(field).map(|value| format!("{field:?}:{value}")));
    format!("{{{}}}", parts.collect::<Vec<_>>().join(","))
}

fn validate_finalizers(object: &Value, strategy: &dyn Strategy, errors: &mut Vec<FieldError>) {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    let group = version.split_once('/').map_or("", |(group, _)| group);
    // Custom resources may have unqualified finalizers for backward compatibility.
    let allows_unqualified = strategy.is_custom() || UNQUALIFIED_FINALIZER_GROUPS.contains(&group);
    let mut names: Vec<&str> = Vec::new();
    for name in meta::finalizers(object) {
        names.push(name);
        invalid(errors, "metadata.finalizers", name, names::qualified_name(name));
    }
    for (index, name) in names.iter().copied().enumerate() {
        if !allows_unqualified && !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
            errors.push(FieldError::invalid(
                format!("metadata.finalizers[{index}]"),
                &name.into(),
                "name is neither a standard finalizer name nor is it fully qualified",
            ));
        }
    }
    if names.contains(&"orphan") && names.contains(&"foregroundDeletion") {
        errors.push(FieldError::invalid(
            "metadata.finalizers",
            &Value::from(names),
            "finalizer orphan and foregroundDeletion cannot be both set",
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::kind::Kind;

    #[test]
    fn finalizers_require_a_domain_except_in_exempt_groups() {
        let problems = |version: &str| {
            let object = json!({"apiVersion": version, "metadata": {"finalizers": ["plain"]}});
            let mut errors = Vec::new();
            validate_finalizers(&object, &Kind::NEW, &mut errors);
            errors.len()
        };
        assert_eq!(
            [problems("v1"), problems("apps/v1"), problems("apiextensions.k8s.io/v1")],
            [1, 1, 0]
        );
    }

    #[test]
    fn multiple_controller_errors_are_capped() {
        let owner = |index: usize| {
            json!({
                "apiVersion": "v1",
                "kind": "K",
                "name": format!("n{index}"),
                "uid": "u",
                "controller": true,
            })
        };
        let owners: Vec<Value> = (0..1000).map(owner).collect();
        let mut errors = Vec::new();
        validate_maps(&json!({"metadata": {"ownerReferences": owners}}), &mut errors);
        assert_eq!(errors.len(), CONTROLLER_ERRORS_MAX);
    }
}

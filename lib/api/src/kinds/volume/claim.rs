//! Validation of a PersistentVolumeClaim spec, which claim templates also use.

use serde_json::json;

use crate::{
    check::{At, Errors, validate},
    names,
    quantity::Quantity,
};

const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];
const ACCESS_MODES: &[&str] =
    &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// Metadata fields forbidden in a claim template, with the order and spelling of Kubernetes'
/// errors.
const FORBIDDEN_TEMPLATE_METADATA: [(&str, &str); 13] = [
    ("name", "name"),
    ("generateName", "generateName"),
    ("namespace", "namespace"),
    ("selfLink", "selfLink"),
    ("uid", "uID"),
    ("resourceVersion", "resourceVersion"),
    ("generation", "generation"),
    ("creationTimestamp", "creationTimestamp"),
    ("deletionTimestamp", "deletionTimestamp"),
    ("deletionGracePeriodSeconds", "deletionGracePeriodSeconds"),
    ("ownerReferences", "ownerReferences"),
    ("finalizers", "finalizers"),
    ("managedFields", "managedFields"),
];

/// Validates the spec of a PVC or a claim template.
pub fn check_spec(spec: &At<'_>, errors: &mut Errors) {
    if spec.get("accessModes").is_empty() {
        spec.get("accessModes").required("at least 1 access mode is required", errors);
    }
    if spec.get("selector").is_set() {
        spec.get("selector").label_selector(errors);
    }
    check_access_modes(&spec.get("accessModes"), errors);
    let storage = spec
        .get("resources.requests.storage")
        .with_path(format!("{}[storage]", spec.get("resources").path));
    if storage.is_absent() {
        storage.required("", errors);
    } else {
        check_positive(&storage, errors);
    }
    spec.get("storageClassName").validate_if_non_empty(names::dns_subdomain, errors);
    spec.get("volumeMode").one_of(VOLUME_MODES, errors);
    let [source, source_ref] = ["dataSource", "dataSourceRef"].map(|field| spec.get(field));
    check_data_source(&source, errors);
    check_data_source(&source_ref, errors);
    source_ref.get("namespace").validate_if_non_empty(names::dns_label, errors);
    check_data_sources_match(spec, errors);
    spec.get("volumeAttributesClassName").validate_if_non_empty(names::dns_subdomain, errors);
}

fn check_data_source(source: &At<'_>, errors: &mut Errors) {
    if source.is_absent() {
        return;
    }
    source.require_fields(&["name", "kind"], errors);
    let group = source.get("apiGroup");
    let kind = source.get("kind");
    if group.text().is_empty() && kind.text() != "PersistentVolumeClaim" {
        kind.with_path(&source.path).invalid(
            "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            errors,
        );
    }
    group.validate_if_non_empty(names::dns_subdomain, errors);
}

/// Requires `dataSource` and `dataSourceRef` to match if both are set.
fn check_data_sources_match(spec: &At<'_>, errors: &mut Errors) {
    let [source, source_ref] = ["dataSource", "dataSourceRef"].map(|field| spec.get(field));
    let is_equal = |field: &str| source.value.get(field) == source_ref.value.get(field);
    // Kubernetes passes a field path as the invalid value here, which prints as `{}`.
    let path = json!({});
    match source.is_set() && source_ref.is_set() {
        true if !source_ref.get("namespace").is_empty() => {
            spec.invalid_value(
                &path,
                "may not be specified when dataSourceRef.namespace is specified",
                errors,
            );
        }
        true if !["apiGroup", "kind", "name"].iter().all(|field| is_equal(field)) => {
            spec.invalid_value(&path, "must match dataSourceRef", errors);
        }
        _ => {}
    }
}

/// Validates a claim template's metadata and spec.
pub fn check_template(template: &At<'_>, errors: &mut Errors) {
    check_template_metadata(&template.get("metadata"), errors);
    check_spec(&template.get("spec"), errors);
}

/// Validates labels and annotations, and forbids all other metadata.
pub fn check_template_metadata(metadata: &At<'_>, errors: &mut Errors) {
    for (key, _) in metadata.entries("annotations") {
        let at = metadata.get("annotations");
        names::qualified_name(&key.to_lowercase())
            .into_iter()
            .for_each(|reason| at.invalid_value(&json!(key), reason, errors));
    }
    validate::labels(metadata.value.get("labels"), &format!("{}.labels", metadata.path), errors);
    for (_, reported_field) in
        FORBIDDEN_TEMPLATE_METADATA.into_iter().filter(|(field, _)| metadata.get(field).is_set())
    {
        metadata.get(reported_field).forbidden("cannot be set", errors);
    }
}

/// Validates the access modes of a PVC or PV.
pub fn check_access_modes(modes: &At<'_>, errors: &mut Errors) {
    for mode in modes.elements() {
        mode.with_path(&modes.path).one_of(ACCESS_MODES, errors);
    }
    let has_read_write_once_pod = modes.elements().any(|mode| mode.text() == "ReadWriteOncePod");
    if has_read_write_once_pod
        && modes.elements().any(|mode| ACCESS_MODES[..3].contains(&mode.text()))
    {
        modes.forbidden("may not use ReadWriteOncePod with other access modes", errors);
    }
}

/// Rejects a negative quantity.
pub fn check_capacity(at: &At<'_>, errors: &mut Errors) {
    if let Some(quantity) =
        at.text().parse::<Quantity>().ok().filter(|quantity| quantity.is_negative())
    {
        at.invalid_value(&json!(quantity.value()), "must be a valid resource quantity", errors);
    }
}

/// Rejects a zero or negative quantity.
pub fn check_positive(at: &At<'_>, errors: &mut Errors) {
    if at
        .text()
        .parse::<Quantity>()
        .is_ok_and(|quantity| quantity.is_zero() || quantity.is_negative())
    {
        at.invalid("must be greater than zero", errors);
    }
}

//! Validation of a CRD's versions.
//!
//! As in Kubernetes, a setting that all versions share is validated once and reported under its
//! top-level path: errors name `spec.validation` for a CRD with one version, and
//! `spec.versions[0].schema` for a CRD whose versions differ.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{field_path, schema};
use crate::{
    check::{At, Errors},
    field::FieldError,
    names,
    object::Pointer,
};

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const SELECTABLE_FIELDS_MAX: usize = 8;

/// A setting that versions may share.
struct VersionSetting {
    /// The field's name in a version.
    field: &'static str,
    /// The field's name in `spec`, under which errors are reported if all versions share the value.
    top_level_field: &'static str,
    /// Receives the setting and the version that contains it.
    check: fn(&At<'_>, &Value, &mut Errors),
}

const SETTINGS: [VersionSetting; 4] = [
    VersionSetting { field: "schema", top_level_field: "validation", check: schema::check },
    VersionSetting {
        field: "subresources",
        top_level_field: "subresources",
        check: |subresources, _, errors| check_scale(&subresources.get("scale"), errors),
    },
    VersionSetting {
        field: "additionalPrinterColumns",
        top_level_field: "additionalPrinterColumns",
        check: |columns, _, errors| {
            columns.elements().for_each(|column| check_column(&column, errors));
        },
    },
    VersionSetting {
        field: "selectableFields",
        top_level_field: "selectableFields",
        check: check_selectable_fields,
    },
];

/// Validates `spec.versions`, except for the settings that all versions share.
pub(super) fn check(versions: &At<'_>, errors: &mut Errors) {
    for version in versions.elements() {
        let schema = version.get("schema.openAPIV3Schema");
        if schema.is_absent() {
            schema.required("", errors);
        }
    }
    let shared = SETTINGS.map(|setting| is_shared(versions, setting.field));
    for version in versions.elements() {
        check_name(&version.get("name"), errors);
        check_deprecation(&version, errors);
        for (setting, _) in SETTINGS.iter().zip(shared).filter(|(_, shared)| !shared) {
            (setting.check)(&version.get(setting.field), version.value, errors);
        }
    }
    let names: BTreeSet<_> =
        versions.elements().map(|version| version.get("name").text()).collect();
    if names.len() != versions.len() {
        reject_versions(versions, "must contain unique version names", errors);
    }
    if versions.elements().filter(|version| version.value["storage"] == true).count() != 1 {
        reject_versions(
            versions,
            "must have exactly one version marked as storage version",
            errors,
        );
    }
    let Some(first) = versions.elements().next() else { return };
    check_name(&first.get("name").with_path("spec.version"), errors);
}

/// Validates the settings that all versions share. Kubernetes checks them after `spec.names`.
pub(super) fn check_shared(versions: &At<'_>, errors: &mut Errors) {
    let Some(first) = versions.elements().next() else { return };
    for setting in SETTINGS.iter().filter(|setting| is_shared(versions, setting.field)) {
        let path = format!("spec.{}", setting.top_level_field);
        (setting.check)(&first.get(setting.field).with_path(path), first.value, errors);
    }
}

/// Whether all versions have the same value in `field`. An empty list equals an absent one.
fn is_shared(versions: &At<'_>, field: &str) -> bool {
    let mut values = versions
        .elements()
        .map(|version| version.get(field).value)
        .map(|value| if *value == json!([]) { &Value::Null } else { value });
    let first = values.next();
    values.all(|value| Some(value) == first)
}

fn check_name(name: &At<'_>, errors: &mut Errors) {
    let reasons = names::dns_1035_label(name.text());
    if !reasons.is_empty() {
        name.invalid_string(reasons.join(","), errors);
    }
}

/// Reports an error on the whole version list. Shared settings are omitted from the printed value,
/// as in Kubernetes' internal type.
fn reject_versions(versions: &At<'_>, detail: &str, errors: &mut Errors) {
    let mut printed = versions.value.clone();
    for setting in SETTINGS.iter().filter(|setting| is_shared(versions, setting.field)) {
        printed
            .as_array_mut()
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
            .for_each(|version| drop(version.remove(setting.field)));
    }
    errors.push(FieldError::invalid_as(
        "[]apiextensions.CustomResourceDefinitionVersion",
        &versions.path,
        &printed,
        detail,
    ));
}

fn check_deprecation(version: &At<'_>, errors: &mut Errors) {
    let warning = version.get("deprecationWarning");
    if warning.is_absent() {
        return;
    }
    if version.value["deprecated"] != true {
        return warning.invalid("can only be set for deprecated versions", errors);
    }
    if warning.text().len() > 256 {
        warning.invalid("must be <= 256 characters long", errors);
    }
    if warning.is_empty() {
        warning.invalid("must not be an empty string", errors);
    }
    if let Some((at, _)) =
        warning.text().char_indices().find(|(_, character)| character.is_control())
    {
        let detail = format!(
            "must only contain printable UTF-8 characters; non-printable character found at index \
             {at}"
        );
        warning.invalid(detail, errors);
    }
}

fn check_column(column: &At<'_>, errors: &mut Errors) {
    let type_ = column.get("type");
    let format = column.get("format");
    let path = column.get("jsonPath");
    let one_of = |allowed: &[&str]| format!("must be one of {}", allowed.join(","));
    column.get("name").must_be_set(errors);
    if type_.is_empty() {
        type_.required(&one_of(&COLUMN_TYPES), errors);
    } else if !COLUMN_TYPES.contains(&type_.text()) {
        type_.invalid(one_of(&COLUMN_TYPES), errors);
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format.text()) {
        format.invalid(one_of(&COLUMN_FORMATS), errors);
    }
    check_simple_json_path(&path.with_path(format!("{}.JSONPath", column.path)), errors);
}

/// Requires a JSON path that starts with a dot. Returns whether it is valid.
fn check_simple_json_path(path: &At<'_>, errors: &mut Errors) -> bool {
    if !path.must_be_set(errors) {
        return false;
    }
    let is_simple = path.text().starts_with('.');
    if !is_simple {
        path.invalid("must be a simple json path starting with .", errors);
    }
    is_simple
}

fn check_scale(scale: &At<'_>, errors: &mut Errors) {
    if scale.is_absent() {
        return;
    }
    for (field, root) in [("specReplicasPath", ".spec"), ("statusReplicasPath", ".status")] {
        let path = scale.get(field);
        if check_simple_json_path(&path, errors) && !path.text().starts_with(&format!("{root}.")) {
            path.invalid(format!("should be a json path under {root}"), errors);
        }
    }
    let selector = scale.get("labelSelectorPath");
    let is_under_spec_or_status =
        [".spec.", ".status."].iter().any(|root| selector.text().starts_with(root));
    if !selector.is_empty() && check_simple_json_path(&selector, errors) && !is_under_spec_or_status
    {
        selector.invalid("should be a json path under either .spec or .status", errors);
    }
}

fn check_selectable_fields(fields: &At<'_>, version: &Value, errors: &mut Errors) {
    let Some(schema) = version.at("/schema/openAPIV3Schema").and_then(Value::as_object) else {
        return;
    };
    let mut seen = BTreeSet::new();
    for path in fields.elements().map(|field| field.get("jsonPath")) {
        if !path.must_be_set(errors) {
            continue;
        }
        let (normalized, field_schema) = match field_path::resolve(path.text(), schema, false) {
            Ok(resolved) => resolved,
            Err(error) => {
                path.invalid(format!("is an invalid path: {error}"), errors);
                continue;
            }
        };
        if normalized.starts_with(".metadata") {
            path.invalid("must not point to fields in metadata", errors);
        }
        if !matches!(
            field_schema.get("type").and_then(Value::as_str),
            Some("string" | "boolean" | "integer")
        ) {
            let detail = "must point to a field of type string, boolean or integer. Enum string \
                          fields and strings with formats are allowed.";
            path.invalid(detail, errors);
        }
        if !seen.insert(normalized) {
            path.duplicate(errors);
        }
    }
    if seen.len() > SELECTABLE_FIELDS_MAX {
        fields.max_items(SELECTABLE_FIELDS_MAX, errors);
    }
}

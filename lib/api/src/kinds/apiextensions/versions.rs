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
const SELECTABLE_MAX: usize = 8;

/// A setting that versions may share: its per-version field name, its top-level field name and its
/// validator.
type Part = (&'static str, &'static str, fn(&At<'_>, &Value, &mut Errors));
const PARTS: [Part; 4] = [
    ("schema", "validation", |schema, version, errors| schema::check(schema, version, errors)),
    ("subresources", "subresources", |subresources, _, errors| {
        check_scale(&subresources.get("scale"), errors)
    }),
    ("additionalPrinterColumns", "additionalPrinterColumns", |columns, _, errors| {
        columns.each().for_each(|column| check_column(&column, errors));
    }),
    ("selectableFields", "selectableFields", check_selectable),
];

/// Validates `spec.versions`, except for the settings that all versions share.
pub(super) fn check(versions: &At<'_>, errors: &mut Errors) {
    for version in versions.each() {
        let schema = version.get("schema.openAPIV3Schema");
        if schema.is_absent() {
            schema.required("", errors);
        }
    }
    let shared = PARTS.map(|(field, ..)| are_same(versions, field));
    for version in versions.each() {
        refuse_name(&version.get("name"), errors);
        check_deprecation(&version, errors);
        for ((field, _, check), _) in PARTS.iter().zip(shared).filter(|(_, is_shared)| !is_shared) {
            check(&version.get(field), version.value, errors);
        }
    }
    let names: BTreeSet<_> = versions.each().map(|version| version.get("name").text()).collect();
    if names.len() != versions.len() {
        refuse_all(versions, "must contain unique version names", errors);
    }
    if versions.each().filter(|version| version.value["storage"] == true).count() != 1 {
        refuse_all(versions, "must have exactly one version marked as storage version", errors);
    }
    let Some(first) = versions.each().next() else { return };
    refuse_name(&first.get("name").with_path("spec.version"), errors);
}

/// Validates the settings that all versions share. Kubernetes checks them after `spec.names`.
pub(super) fn check_shared(versions: &At<'_>, errors: &mut Errors) {
    let Some(first) = versions.each().next() else { return };
    for (field, whole, check) in PARTS.iter().filter(|(field, ..)| are_same(versions, field)) {
        check(&first.get(field).with_path(format!("spec.{whole}")), first.value, errors);
    }
}

fn are_same(versions: &At<'_>, field: &str) -> bool {
    let mut values = versions
        .each()
        .map(|version| version.get(field).value)
        .map(|value| if *value == json!([]) { &Value::Null } else { value });
    let first = values.next();
    values.all(|value| Some(value) == first)
}

fn refuse_name(name: &At<'_>, errors: &mut Errors) {
    let reasons = names::dns_1035_label(name.text());
    if !reasons.is_empty() {
        name.invalid_string(reasons.join(","), errors);
    }
}

/// Reports an error on the whole version list. Shared settings are omitted from the printed value,
/// as in Kubernetes' internal type.
fn refuse_all(versions: &At<'_>, detail: &str, errors: &mut Errors) {
    let mut own = versions.value.clone();
    for (field, ..) in PARTS.iter().filter(|(field, ..)| are_same(versions, field)) {
        own.as_array_mut()
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
            .for_each(|version| drop(version.remove(*field)));
    }
    errors.push(FieldError::invalid_as(
        "[]apiextensions.CustomResourceDefinitionVersion",
        &versions.path,
        &own,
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
    if let Some((at, _)) = warning.text().char_indices().find(|(_, letter)| letter.is_control()) {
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
    let one_of = |known: &[&str]| format!("must be one of {}", known.join(","));
    column.get("name").must_be_set(errors);
    if type_.is_empty() {
        type_.required(&one_of(&COLUMN_TYPES), errors);
    } else if !COLUMN_TYPES.contains(&type_.text()) {
        type_.invalid(one_of(&COLUMN_TYPES), errors);
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format.text()) {
        format.invalid(one_of(&COLUMN_FORMATS), errors);
    }
    must_be_path(&path.with_path(format!("{}.JSONPath", column.path)), errors);
}

/// Requires a JSON path that starts with a dot. Returns whether it is valid.
fn must_be_path(path: &At<'_>, errors: &mut Errors) -> bool {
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
        if must_be_path(&path, errors) && !path.text().starts_with(&format!("{root}.")) {
            path.invalid(format!("should be a json path under {root}"), errors);
        }
    }
    let selector = scale.get("labelSelectorPath");
    let is_below = [".spec.", ".status."].iter().any(|root| selector.text().starts_with(root));
    if !selector.is_empty() && must_be_path(&selector, errors) && !is_below {
        selector.invalid("should be a json path under either .spec or .status", errors);
    }
}

fn check_selectable(fields: &At<'_>, version: &Value, errors: &mut Errors) {
    let Some(schema) = version.at("/schema/openAPIV3Schema").and_then(Value::as_object) else {
        return;
    };
    let mut seen = BTreeSet::new();
    for path in fields.each().map(|field| field.get("jsonPath")) {
        if !path.must_be_set(errors) {
            continue;
        }
        let (spelled, found) = match field_path::resolve(path.text(), schema, false) {
            Ok(found) => found,
            Err(why) => {
                path.invalid(format!("is an invalid path: {why}"), errors);
                continue;
            }
        };
        if spelled.starts_with(".metadata") {
            path.invalid("must not point to fields in metadata", errors);
        }
        if !matches!(
            found.get("type").and_then(Value::as_str),
            Some("string" | "boolean" | "integer")
        ) {
            let detail = "must point to a field of type string, boolean or integer. Enum string \
                          fields and strings with formats are allowed.";
            path.invalid(detail, errors);
        }
        if !seen.insert(spelled) {
            path.duplicate(errors);
        }
    }
    if seen.len() > SELECTABLE_MAX {
        fields.too_many(SELECTABLE_MAX, errors);
    }
}

//! Validation of the `x-kubernetes-*` schema extensions: list and map types, and the text fields of
//! validation rules.
//!
//! Checks one level of a schema and returns a [`FieldError`] with Kubernetes' message for each
//! error. The rule expressions are checked separately, by compiling them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{field_path, keywords::Level};
use crate::{
    check::{At, Errors},
    field::FieldError,
};

const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates the extensions at one schema level, without recursing.
pub(super) fn check(here: &Level<'_>, errors: &mut Errors) {
    let preserve = here.at("x-kubernetes-preserve-unknown-fields");
    if here.get("x-kubernetes-preserve-unknown-fields") == Some(&json!(false)) {
        errors.push(FieldError::invalid(preserve, &false.into(), "must be true or undefined"));
    }
    if here.get("x-kubernetes-map-type").is_some() {
        must_be(here, "object", "must be object if x-kubernetes-map-type is specified", errors);
        one_of(here, "x-kubernetes-map-type", &["atomic", "granular"], errors);
    }
    list_type(here, errors);
    let rules = At::new(
        here.get("x-kubernetes-validations").unwrap_or(&Value::Null),
        here.at("x-kubernetes-validations"),
    );
    rules.each().for_each(|rule| check_rule(here, &rule, errors));
}

fn must_be(here: &Level<'_>, type_: &str, detail: &str, errors: &mut Errors) {
    match here.text("type") {
        "" => errors.push(FieldError::required(here.at("type"), detail)),
        other if other != type_ => {
            errors.push(FieldError::invalid(here.at("type"), &other.into(), detail))
        }
        _ => {}
    }
}

fn one_of(here: &Level<'_>, keyword: &str, supported: &[&str], errors: &mut Errors) {
    let text = here.text(keyword);
    if !supported.contains(&text) {
        errors.push(FieldError::not_supported(here.at(keyword), &text.into(), supported));
    }
}

fn list_type(here: &Level<'_>, errors: &mut Errors) {
    let items = At::new(here.get("items").unwrap_or(&Value::Null), here.at("items"));
    let keys = At::new(
        here.get("x-kubernetes-list-map-keys").unwrap_or(&Value::Null),
        here.at("x-kubernetes-list-map-keys"),
    );
    let kind = here.text("x-kubernetes-list-type");
    if here.get("x-kubernetes-list-type").is_some() {
        let before = errors.len();
        must_be(here, "array", "must be array if x-kubernetes-list-type is specified", errors);
        if errors.len() == before && kind == "set" {
            set_item(&items, errors);
        }
        one_of(here, "x-kubernetes-list-type", &["atomic", "set", "map"], errors);
    }
    if !keys.is_empty() && kind != "map" {
        let at = here.at("x-kubernetes-list-type");
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.push(if kind.is_empty() {
            FieldError::required(at, detail)
        } else {
            FieldError::invalid(at, &kind.into(), detail)
        });
    }
    if kind == "map" {
        list_map(&items, &keys, errors);
    }
    if matches!(kind, "set" | "map") && items.value["nullable"] == true {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {kind}");
        items.get("nullable").forbidden(detail, errors);
    }
    if kind == "map" {
        check_keys_required(&items, &keys, errors);
    }
}

/// Requires the items of a set to be atomic, because they are compared as a whole.
fn set_item(items: &At<'_>, errors: &mut Errors) {
    let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let list = items.get("x-kubernetes-list-type");
    let map = items.get("x-kubernetes-map-type");
    match items.get("type").text() {
        "array" if list.is_set() && list.text() != "atomic" => list.invalid(detail, errors),
        "object" if map.text() != "atomic" => map.quote(list.value, detail, errors),
        _ => {}
    }
}

fn list_map(items: &At<'_>, keys: &At<'_>, errors: &mut Errors) {
    if keys.is_empty() {
        keys.required("must not be empty if x-kubernetes-list-type is map", errors);
    }
    if items.is_absent() {
        return items.required("must have a schema if x-kubernetes-list-type is map", errors);
    }
    let type_ = items.get("type");
    if type_.text() != "object" {
        return type_.invalid_string(
            "must be object if parent array's x-kubernetes-list-type is map",
            errors,
        );
    }
    let mut seen = BTreeSet::new();
    for key in keys.each() {
        let property = &items.value["properties"][key.text()];
        if property.is_null() {
            keys.invalid("entries must all be names of item properties", errors);
        } else if matches!(property["type"].as_str(), Some("array" | "object")) {
            let at = format!("{}.properties[{}].type", items.path, key.text());
            type_.with_path(at).invalid(
                "must be a scalar type if parent array's x-kubernetes-list-type is map",
                errors,
            );
        }
        if !seen.insert(key.text()) {
            keys.invalid("must not contain duplicate entries", errors);
        }
    }
}

/// Requires each list map key to be non-nullable and either required or defaulted.
fn check_keys_required(items: &At<'_>, keys: &At<'_>, errors: &mut Errors) {
    let detail = "this property is in x-kubernetes-list-map-keys, so it";
    let required: BTreeSet<_> = items.items("required").map(|name| name.text()).collect();
    for key in keys.each().map(|key| key.text()) {
        let property =
            At::new(&items.value["properties"][key], format!("{}.properties[{key}]", items.path));
        if property.is_set() && !required.contains(key) && property.get("default").is_absent() {
            property.get("default").required(
                &format!("{detail} must have a default or be a required property"),
                errors,
            );
        }
        if property.value["nullable"] == true {
            property.get("nullable").forbidden(format!("{detail} cannot be nullable"), errors);
        }
    }
}

fn check_rule(here: &Level<'_>, rule: &At<'_>, errors: &mut Errors) {
    let [expression, message, made, reason, path] =
        ["rule", "message", "messageExpression", "reason", "fieldPath"]
            .map(|field| rule.get(field));
    let blank = "must be non-empty if specified";
    let broken = "must not contain line breaks";
    let is_blank = |at: &At<'_>| !at.is_empty() && at.text().trim().is_empty();
    let has_lines = |text: &str| text.contains(['\n', '\r']);
    if expression.text().trim().is_empty() {
        expression.required("rule is not specified", errors);
    } else if is_blank(&message) {
        message.invalid(blank, errors);
    } else if has_lines(message.text().trim()) {
        message.invalid(broken, errors);
    } else if has_lines(expression.text().trim()) && message.is_empty() {
        message.required("message must be specified if rule contains line breaks", errors);
    }
    if is_blank(&made) {
        made.required("messageExpression must be non-empty if specified", errors);
    }
    reason.one_of(&REASONS, errors);
    if is_blank(&path) {
        path.invalid(blank, errors);
    }
    if has_lines(path.text()) {
        path.invalid(broken, errors);
    }
    if !path.is_empty() && field_path::resolve(path.text(), here.map, true).is_err() {
        path.invalid("must be a valid path", errors);
    }
}

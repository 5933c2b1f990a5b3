//! Validation of the `x-kubernetes-*` schema extensions: list and map types, and the text fields of
//! validation rules.
//!
//! Checks one level of a schema and returns a [`FieldError`] with Kubernetes' message for each
//! error. The rule expressions are checked separately, by compiling them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{field_path, keywords::SchemaNode};
use crate::{
    check::{At, Errors},
    field::FieldError,
};

const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates the extensions at one schema level, without recursing.
pub(super) fn check(node: &SchemaNode<'_>, errors: &mut Errors) {
    let preserve = node.keyword_path("x-kubernetes-preserve-unknown-fields");
    if node.get("x-kubernetes-preserve-unknown-fields") == Some(&json!(false)) {
        errors.push(FieldError::invalid(preserve, &false.into(), "must be true or undefined"));
    }
    if node.get("x-kubernetes-map-type").is_some() {
        require_type(
            node,
            "object",
            "must be object if x-kubernetes-map-type is specified",
            errors,
        );
        require_one_of(node, "x-kubernetes-map-type", &["atomic", "granular"], errors);
    }
    check_list_type(node, errors);
    let rules = At::new(
        node.get("x-kubernetes-validations").unwrap_or(&Value::Null),
        node.keyword_path("x-kubernetes-validations"),
    );
    rules.elements().for_each(|rule| check_rule(node, &rule, errors));
}

fn require_type(node: &SchemaNode<'_>, type_: &str, detail: &str, errors: &mut Errors) {
    match node.text("type") {
        "" => errors.push(FieldError::required(node.keyword_path("type"), detail)),
        other if other != type_ => {
            errors.push(FieldError::invalid(node.keyword_path("type"), &other.into(), detail));
        }
        _ => {}
    }
}

fn require_one_of(node: &SchemaNode<'_>, keyword: &str, supported: &[&str], errors: &mut Errors) {
    let text = node.text(keyword);
    if !supported.contains(&text) {
        errors.push(FieldError::not_supported(node.keyword_path(keyword), &text.into(), supported));
    }
}

fn check_list_type(node: &SchemaNode<'_>, errors: &mut Errors) {
    let items = At::new(node.get("items").unwrap_or(&Value::Null), node.keyword_path("items"));
    let keys = At::new(
        node.get("x-kubernetes-list-map-keys").unwrap_or(&Value::Null),
        node.keyword_path("x-kubernetes-list-map-keys"),
    );
    let list_type = node.text("x-kubernetes-list-type");
    if node.get("x-kubernetes-list-type").is_some() {
        let errors_before = errors.len();
        require_type(node, "array", "must be array if x-kubernetes-list-type is specified", errors);
        if errors.len() == errors_before && list_type == "set" {
            check_set_items(&items, errors);
        }
        require_one_of(node, "x-kubernetes-list-type", &["atomic", "set", "map"], errors);
    }
    if !keys.is_empty() && list_type != "map" {
        let at = node.keyword_path("x-kubernetes-list-type");
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.push(if list_type.is_empty() {
            FieldError::required(at, detail)
        } else {
            FieldError::invalid(at, &list_type.into(), detail)
        });
    }
    if list_type == "map" {
        check_list_map(&items, &keys, errors);
    }
    if matches!(list_type, "set" | "map") && items.value["nullable"] == true {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        items.get("nullable").forbidden(detail, errors);
    }
    if list_type == "map" {
        check_keys_required(&items, &keys, errors);
    }
}

/// Requires the items of a set to be atomic, because they are compared as a whole.
fn check_set_items(items: &At<'_>, errors: &mut Errors) {
    let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let list_type = items.get("x-kubernetes-list-type");
    let map_type = items.get("x-kubernetes-map-type");
    match items.get("type").text() {
        "array" if list_type.is_set() && list_type.text() != "atomic" => {
            list_type.invalid(detail, errors);
        }
        "object" if map_type.text() != "atomic" => {
            map_type.invalid_value(list_type.value, detail, errors);
        }
        _ => {}
    }
}

fn check_list_map(items: &At<'_>, keys: &At<'_>, errors: &mut Errors) {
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
    for key in keys.elements() {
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
    for key in keys.elements().map(|key| key.text()) {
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

fn check_rule(node: &SchemaNode<'_>, rule: &At<'_>, errors: &mut Errors) {
    let [expression, message, message_expression, reason, path] =
        ["rule", "message", "messageExpression", "reason", "fieldPath"]
            .map(|field| rule.get(field));
    let blank_detail = "must be non-empty if specified";
    let line_break_detail = "must not contain line breaks";
    let is_blank = |at: &At<'_>| !at.is_empty() && at.text().trim().is_empty();
    let has_line_breaks = |text: &str| text.contains(['\n', '\r']);
    if expression.text().trim().is_empty() {
        expression.required("rule is not specified", errors);
    } else if is_blank(&message) {
        message.invalid(blank_detail, errors);
    } else if has_line_breaks(message.text().trim()) {
        message.invalid(line_break_detail, errors);
    } else if has_line_breaks(expression.text().trim()) && message.is_empty() {
        message.required("message must be specified if rule contains line breaks", errors);
    }
    if is_blank(&message_expression) {
        message_expression.required("messageExpression must be non-empty if specified", errors);
    }
    reason.one_of(&REASONS, errors);
    if is_blank(&path) {
        path.invalid(blank_detail, errors);
    }
    if has_line_breaks(path.text()) {
        path.invalid(line_break_detail, errors);
    }
    if !path.is_empty() && field_path::resolve(path.text(), node.map, true).is_err() {
        path.invalid("must be a valid path", errors);
    }
}

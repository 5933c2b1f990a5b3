//! Traversals of a single object: collecting its fields, checking it against its schema, and
//! removing fields.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::ValidationErrors;
use super::{
    fields::{FieldSet, Step, print},
    shape::{Kind, ListShape, Node, Scalar, item_step},
};
use crate::go::{self, go_type};

/// Fields that an applied configuration sets.
#[must_use]
pub fn collect(node: Node<'_>, value: &Value) -> FieldSet {
    collect_parts(node, value).unwrap_or_default()
}

/// Returns `None` for a leaf. Builds the set bottom-up, so that each name, which may be long, is
/// copied only once.
fn collect_parts(node: Node<'_>, value: &Value) -> Option<FieldSet> {
    let mut set = FieldSet::default();
    match value {
        Value::Object(members) if node.is_granular_object() => {
            for (name, member) in members {
                let parts = collect_parts(node.member(name).unwrap_or(Node::ANY), member);
                let is_member = parts.is_none()
                    || member.as_object().is_some_and(Map::is_empty)
                    || !node.is_field(name);
                set.add(&Step::Field(name), parts.unwrap_or_default().below(is_member));
            }
        }
        Value::Array(items) => {
            let list = node.granular_list()?;
            let steps: Vec<Option<Step<'_>>> =
                items.iter().map(|item| item_step(list, item).ok()).collect();
            let mut counts: HashMap<&Step<'_>, usize> = HashMap::with_capacity(steps.len());
            steps.iter().flatten().for_each(|step| *counts.entry(step).or_default() += 1);
            for (step, item) in steps.iter().zip(items) {
                let Some(step) = step else { continue };
                // The fields of items with a duplicate key are not owned.
                let parts = if counts.get(step) == Some(&1) {
                    collect(list.item(), item)
                } else {
                    FieldSet::default()
                };
                set.add(step, parts.below(true));
            }
        }
        _ => return None,
    }
    Some(set)
}

/// Removes `fields` from the value. Containers that become empty are kept.
#[must_use]
pub fn remove(node: Node<'_>, value: Value, fields: &FieldSet) -> Value {
    if fields.is_empty() {
        return value;
    }
    match value {
        Value::Object(members) if node.is_granular_object() => {
            let kept = members.into_iter().filter_map(|(name, member)| {
                let child = fields.descend(&Step::Field(&name));
                if child.is_member {
                    return None;
                }
                let member =
                    remove(node.member(&name).unwrap_or(Node::ANY), member, &child.descendants);
                Some((name, member))
            });
            Value::Object(kept.collect())
        }
        Value::Array(items) => match node.granular_list() {
            Some(list) => Value::Array(
                items.into_iter().filter_map(|item| remove_item(list, item, fields)).collect(),
            ),
            None => Value::Array(items),
        },
        other => other,
    }
}

fn remove_item(list: &dyn ListShape, item: Value, fields: &FieldSet) -> Option<Value> {
    let Ok(step) = item_step(list, &item) else { return Some(item) };
    let child = fields.descend(&step);
    (!child.is_member).then(|| remove(list.item(), item, &child.descendants))
}

/// The child schema node for a path element.
fn node_below<'s>(node: Node<'s>, element: &str) -> Option<Node<'s>> {
    match element.strip_prefix("f:") {
        Some(name) => node.member(name),
        None => node.granular_list().map(ListShape::item),
    }
}

/// Returns the set plus every declared field that has descendants in it.
#[must_use]
pub fn with_named(node: Node<'_>, set: &FieldSet) -> FieldSet {
    let is_field = |node: Option<Node<'_>>, element: &str| {
        node.zip(element.strip_prefix("f:")).is_some_and(|(node, name)| node.is_field(name))
    };
    set.with_named(Some(node), &|node, element| {
        (is_field(node, element), node.and_then(|node| node_below(node, element)))
    })
}

/// Updates a field set that was recorded under an older schema. If a value has become atomic, a
/// manager that owned part of the value becomes an owner of the whole value.
pub fn close_wholes(node: Node<'_>, set: &mut FieldSet) {
    let is_whole = |node: Node<'_>| match node.kind {
        Kind::List(_) => node.granular_list().is_none(),
        Kind::Object(_) => node.atomic,
        Kind::Scalar(_) | Kind::Any => false,
    };
    set.collapse_atomic(Some(node), &|node, element| {
        let below = node.and_then(|node| node_below(node, element));
        (below.is_some_and(is_whole), below)
    });
}

/// Validates an applied configuration against its schema: undeclared fields, wrong types, and
/// missing or duplicate list keys.
pub fn check(node: Node<'_>, value: &Value) -> Result<(), ValidationErrors> {
    let mut errors = Vec::new();
    check_into(node, value, &mut String::new(), &mut errors);
    if errors.is_empty() { Ok(()) } else { Err(ValidationErrors(errors)) }
}

/// Maximum number of reported errors.
const ERRORS_MAX: usize = 100;

fn note(errors: &mut Vec<String>, path: &str, text: &str) {
    if errors.len() < ERRORS_MAX {
        errors.push(if path.is_empty() { text.to_owned() } else { format!("{path}: {text}") });
    }
}

/// `path` is a reused buffer, because copying a long path for every value would be too expensive.
fn check_into(node: Node<'_>, value: &Value, path: &mut String, errors: &mut Vec<String>) {
    match (node.kind, value) {
        (_, Value::Null) => {}
        (Kind::Object(shape), Value::Object(members)) => {
            let length = path.len();
            for (name, member) in members {
                path.push('.');
                path.push_str(name);
                match shape.field(name).or_else(|| shape.member()) {
                    Some(node) => check_into(node, member, path, errors),
                    None => note(errors, path, "field not declared in schema"),
                }
                path.truncate(length);
            }
        }
        (Kind::Object(_), other) => {
            note(errors, path, &format!("expected map, got &{{{}}}", go::print(other)))
        }
        (Kind::List(list), Value::Array(items)) => check_list(node, list, items, path, errors),
        (Kind::List(_), other) => {
            note(errors, path, &format!("expected list, got &{{{}}}", go::print(other)))
        }
        (Kind::Scalar(scalar), other) => {
            if let Some(text) = wrong_scalar(scalar, other) {
                note(errors, path, &text);
            }
        }
        (Kind::Any, _) => {}
    }
}

fn check_list(
    node: Node<'_>,
    list: &dyn ListShape,
    items: &[Value],
    path: &mut String,
    errors: &mut Vec<String>,
) {
    let mut seen = std::collections::HashSet::new();
    let length = path.len();
    for (index, item) in items.iter().enumerate() {
        let mut name = format!("[{index}]");
        if node.granular_list().is_some() {
            match item_step(list, item) {
                Ok(Step::Item(element)) => {
                    name = print(&element);
                    if !seen.insert(element) {
                        note(errors, path, &format!("duplicate entries for key {name}"));
                    }
                }
                Ok(Step::Field(_)) => {}
                Err(error) => return note(errors, path, &format!("element {index}: {error}")),
            }
        }
        path.push_str(&name);
        check_into(list.item(), item, path, errors);
        path.truncate(length);
    }
}

fn wrong_scalar(scalar: Scalar, value: &Value) -> Option<String> {
    match (scalar, value) {
        (Scalar::String, Value::String(_))
        | (Scalar::Number, Value::Number(_))
        | (Scalar::Boolean, Value::Bool(_)) => None,
        (Scalar::Any, Value::String(_) | Value::Number(_) | Value::Bool(_)) => None,
        (Scalar::Number, other) => {
            Some(format!("expected numeric (int or float), got {}", go_type(other)))
        }
        (Scalar::String, other) => Some(format!(
            "expected string, got &value.valueUnstructured{{Value:{}}}",
            go::print(other)
        )),
        (Scalar::Boolean, other) => {
            Some(format!("expected boolean, got &{{{}}}", go::print(other)))
        }
        (Scalar::Any, other) => Some(format!("expected any scalar, got &{{{}}}", go::print(other))),
    }
}

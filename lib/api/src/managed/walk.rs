//! Traversals of a single object: collecting its fields, checking it against its schema, and
//! removing fields.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::{
    ValidationErrors,
    fields::{FieldSet, PathElement, print},
    shape::{Kind, ListShape, Node, Scalar, item_element},
};
use crate::go::{self, go_type};

/// Fields that an applied configuration sets.
#[must_use]
pub fn collect(node: Node<'_>, value: &Value) -> FieldSet {
    collect_children(node, value).unwrap_or_default()
}

/// Returns `None` for a leaf. Builds the set bottom-up, so that each name, which may be long, is
/// copied only once.
fn collect_children(node: Node<'_>, value: &Value) -> Option<FieldSet> {
    let mut set = FieldSet::default();
    match value {
        Value::Object(members) if node.is_granular_object() => {
            for (name, member) in members {
                let children = collect_children(node.member(name).unwrap_or(Node::ANY), member);
                let is_member = children.is_none()
                    || member.as_object().is_some_and(Map::is_empty)
                    || !node.is_field(name);
                set.add(
                    &PathElement::Field(name),
                    children.unwrap_or_default().into_subtree(is_member),
                );
            }
        }
        Value::Array(items) => {
            let list = node.granular_list()?;
            let path_elements: Vec<Option<PathElement<'_>>> =
                items.iter().map(|item| item_element(list, item).ok()).collect();
            let mut counts: HashMap<&PathElement<'_>, usize> =
                HashMap::with_capacity(path_elements.len());
            path_elements
                .iter()
                .flatten()
                .for_each(|path_element| *counts.entry(path_element).or_default() += 1);
            for (path_element, item) in path_elements.iter().zip(items) {
                let Some(path_element) = path_element else { continue };
                // The fields of items with a duplicate key are not owned.
                let children = if counts.get(path_element) == Some(&1) {
                    collect(list.item(), item)
                } else {
                    FieldSet::default()
                };
                set.add(path_element, children.into_subtree(true));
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
                let child = fields.descend(&PathElement::Field(&name));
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
    let Ok(path_element) = item_element(list, &item) else { return Some(item) };
    let child = fields.descend(&path_element);
    (!child.is_member).then(|| remove(list.item(), item, &child.descendants))
}

/// The child schema node for a path element.
fn child_node<'s>(node: Node<'s>, element: &str) -> Option<Node<'s>> {
    match element.strip_prefix("f:") {
        Some(name) => node.member(name),
        None => node.granular_list().map(ListShape::item),
    }
}

/// Returns the set plus every declared field that has descendants in it.
#[must_use]
pub fn with_parent_fields(node: Node<'_>, set: &FieldSet) -> FieldSet {
    let is_field = |node: Option<Node<'_>>, element: &str| {
        node.zip(element.strip_prefix("f:")).is_some_and(|(node, name)| node.is_field(name))
    };
    set.with_parent_fields(Some(node), &|node, element| {
        (is_field(node, element), node.and_then(|node| child_node(node, element)))
    })
}

/// Updates a field set that was recorded under an older schema. If a value has become atomic, a
/// manager that owned part of the value becomes an owner of the whole value.
pub fn collapse_atomic_fields(node: Node<'_>, set: &mut FieldSet) {
    let is_atomic = |node: Node<'_>| match node.kind {
        Kind::List(_) => node.granular_list().is_none(),
        Kind::Object(_) => node.atomic,
        Kind::Scalar(_) | Kind::Any => false,
    };
    set.collapse_atomic(Some(node), &|node, element| {
        let child = node.and_then(|node| child_node(node, element));
        (child.is_some_and(is_atomic), child)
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

fn push_error(errors: &mut Vec<String>, path: &str, text: &str) {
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
                    None => push_error(errors, path, "field not declared in schema"),
                }
                path.truncate(length);
            }
        }
        (Kind::Object(_), other) => {
            push_error(errors, path, &format!("expected map, got &{{{}}}", go::print(other)));
        }
        (Kind::List(list), Value::Array(items)) => check_list(node, list, items, path, errors),
        (Kind::List(_), other) => {
            push_error(errors, path, &format!("expected list, got &{{{}}}", go::print(other)));
        }
        (Kind::Scalar(scalar), other) => {
            if let Some(text) = scalar_error(scalar, other) {
                push_error(errors, path, &text);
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
            match item_element(list, item) {
                Ok(PathElement::Item(element)) => {
                    name = print(&element);
                    if !seen.insert(element) {
                        push_error(errors, path, &format!("duplicate entries for key {name}"));
                    }
                }
                Ok(PathElement::Field(_)) => {}
                Err(error) => {
                    return push_error(errors, path, &format!("element {index}: {error}"));
                }
            }
        }
        path.push_str(&name);
        check_into(list.item(), item, path, errors);
        path.truncate(length);
    }
}

fn scalar_error(scalar: Scalar, value: &Value) -> Option<String> {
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

//! Implicit fields, which every object of a built-in type has because Kubernetes' Go types hold
//! them by value. No manager set them, so no manager owns them.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, PoisonError, RwLock},
};

use serde_json::Value;

use super::fields::{FieldSet, PathElement};
use crate::{
    object::Pointer,
    schema::{self, Field, Shape, Type},
};

/// The fields present in the zero value of a type.
#[derive(Debug, Default)]
pub struct ImplicitFields {
    /// Granular structs, lists and maps, whose children are owned individually.
    containers: FieldSet,
    /// Atomic fields, which are unowned while they have their zero value.
    atomic_fields: Vec<AtomicField>,
}

#[derive(Debug)]
struct AtomicField {
    pointer: String,
    /// A set with only this field.
    set: FieldSet,
    /// Whether the zero value is null, so that an empty value counts as explicitly set.
    zero_is_null: bool,
}

/// Lazily filled cache, keyed by built-in type name.
static CACHE: LazyLock<RwLock<HashMap<&'static str, Arc<ImplicitFields>>>> =
    LazyLock::new(RwLock::default);

impl ImplicitFields {
    /// Returns the cached implicit fields of a built-in type.
    #[must_use]
    pub fn for_type(type_: &'static Type) -> Arc<Self> {
        // Poisoning is ignored, because a panic cannot leave the map inconsistent.
        if let Some(cached) = CACHE.read().unwrap_or_else(PoisonError::into_inner).get(type_.name) {
            return Arc::clone(cached);
        }
        let mut implicit = Self::default();
        implicit.add(type_, &mut Vec::new());
        let implicit = Arc::new(implicit);
        CACHE
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(type_.name, Arc::clone(&implicit));
        implicit
    }

    /// The recursion terminates because a struct cannot contain itself by value.
    fn add(&mut self, type_: &'static Type, path: &mut Vec<&'static str>) {
        for field in type_
            .fields
            .iter()
            .filter(|field| field.by_value || field.serializes_null || field.always_serialized)
        {
            path.push(field.name);
            let path_elements: Vec<PathElement<'_>> =
                path.iter().map(|name| PathElement::Field(name)).collect();
            if is_atomic(field) {
                let mut set = FieldSet::default();
                set.insert(&path_elements);
                self.atomic_fields.push(AtomicField {
                    pointer: format!("/{}", path.join("/")),
                    set,
                    zero_is_null: field.serializes_null,
                });
            } else {
                self.containers.insert(&path_elements);
            }
            if let Shape::Object(name) = &field.shape
                && field.by_value
                && !is_atomic(field)
                && let Some(inner) = schema::find(name)
            {
                self.add(inner, path);
            }
            path.pop();
        }
    }

    /// Removes the implicit fields from the set of fields that a write added.
    #[must_use]
    pub fn remove_from(&self, mut added: FieldSet, new: &Value) -> FieldSet {
        added = added.difference(&self.containers);
        for AtomicField { pointer, set, zero_is_null } in &self.atomic_fields {
            if new.at(pointer).is_some_and(|value| {
                if *zero_is_null { value.is_null() } else { is_empty_value(value) }
            }) {
                added = added.difference(set);
            }
        }
        added
    }
}

/// Whether a field is atomic, as opposed to a granular container.
fn is_atomic(field: &Field) -> bool {
    match &field.shape {
        Shape::Object(name) => {
            field.map_type == "atomic"
                || schema::find(name).is_some_and(|inner| inner.map_type == "atomic")
        }
        Shape::List(_) => !matches!(field.list_type, "set" | "map"),
        Shape::Map(_) => field.map_type == "atomic",
        Shape::Scalar(_) | Shape::Any => true,
    }
}

fn is_empty_value(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}

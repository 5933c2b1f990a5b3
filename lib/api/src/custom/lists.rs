//! Validation of lists whose `x-kubernetes-list-type` is `set` or `map`.

use std::collections::HashMap;

use serde_json::Value;

use super::{schema::Schema, validation_result::ERRORS_MAX};
use crate::{field::FieldError, path::Path};

/// Reports duplicate items in `set` and `map` lists.
#[must_use]
pub fn validate_lists(value: &Value, schema: &Schema) -> Vec<FieldError> {
    let mut errors = Vec::new();
    visit(value, schema, &Path::ROOT, &mut errors);
    errors.truncate(ERRORS_MAX);
    errors
}

fn visit(value: &Value, schema: &Schema, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                if let Some(field) = schema.member(name) {
                    visit(value, field, &schema.child_path(path, name), errors);
                }
            }
        }
        Value::Array(items) => {
            check_unique(items, schema, path, errors);
            if let Some(schema) = &schema.items {
                for (index, item) in items.iter().enumerate() {
                    visit(item, schema, &Path::Index(path, index), errors);
                }
            }
        }
        _ => {}
    }
}

fn check_unique(items: &[Value], schema: &Schema, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    let keys: Vec<Value> = match schema.list_type.as_str() {
        "set" => items.to_vec(),
        "map" => {
            if let Some(index) = items.iter().position(|item| !item.is_object() && !item.is_null())
            {
                let detail = "must be an object for an array of list-type map";
                return errors.push(FieldError::invalid(
                    &Path::Index(path, index),
                    &items[index],
                    detail,
                ));
            }
            items.iter().map(|item| item_key(item, &schema.list_map_keys)).collect()
        }
        _ => return,
    };
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (index, key) in keys.iter().enumerate() {
        let occurrences = seen.entry(key.to_string()).or_default();
        *occurrences += 1;
        // Report only the second occurrence.
        if *occurrences == 2 {
            errors.push(FieldError::duplicate(&Path::Index(path, index), key));
        }
    }
}

/// The key fields of an item in a `map` list.
fn item_key(item: &Value, keys: &[String]) -> Value {
    let member = |name: &String| item.get(name).map(|value| (name.clone(), value.clone()));
    keys.iter().filter_map(member).collect::<serde_json::Map<_, _>>().into()
}

/// The old items of a `map` list, indexed by key because both lists may be long.
pub struct OldItems<'a> {
    keys: &'a [String],
    items: HashMap<String, &'a Value>,
}

impl<'a> OldItems<'a> {
    /// Indexes the items of `old`.
    #[must_use]
    pub fn new(old: &'a Value, keys: &'a [String]) -> Self {
        let mut items = HashMap::new();
        for item in old.as_array().into_iter().flatten() {
            items.entry(item_key(item, keys).to_string()).or_insert(item);
        }
        Self { keys, items }
    }

    /// The old item with the same keys as `item`.
    #[must_use]
    pub fn find(&self, item: &Value) -> Option<&'a Value> {
        self.items.get(&item_key(item, self.keys).to_string()).copied()
    }
}

/// Whether a value equals its old value, ignoring the order of items in `map` lists.
#[must_use]
pub fn is_unchanged(value: &Value, old: &Value, schema: &Schema) -> bool {
    if value == old {
        return true;
    }
    match (value, old, &schema.items) {
        (Value::Array(new), Value::Array(previous), Some(inner)) => {
            let is_same = |item: &Value, previous: &OldItems<'_>| {
                previous.find(item).is_some_and(|old| is_unchanged(item, old, inner))
            };
            let has_keys = schema.list_type == "map" && new.len() == previous.len();
            has_keys && {
                let previous = OldItems::new(old, &schema.list_map_keys);
                new.iter().all(|item| is_same(item, &previous))
            }
        }
        (Value::Object(new), Value::Object(previous), _) => {
            let is_same = |(name, value): (&String, &Value)| match (
                previous.get(name),
                schema.member(name),
            ) {
                (Some(old), Some(field)) => is_unchanged(value, old, field),
                (old, _) => old == Some(value),
            };
            new.len() == previous.len() && new.iter().all(is_same)
        }
        _ => false,
    }
}

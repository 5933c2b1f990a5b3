//! Validation of lists whose `x-kubernetes-list-type` is `set` or `map`.

use std::collections::HashMap;

use serde_json::Value;

use super::{outcome::ERRORS_MAX, schema::Schema};
use crate::{field::FieldError, path::Path};

/// Reports duplicate items in `set` and `map` lists.
#[must_use]
pub fn validate_lists(value: &Value, schema: &Schema) -> Vec<FieldError> {
    let mut errors = Vec::new();
    lists(value, schema, &Path::ROOT, &mut errors);
    errors.truncate(ERRORS_MAX);
    errors
}

fn lists(value: &Value, schema: &Schema, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                if let Some(field) = schema.member(name) {
                    lists(value, field, &schema.step(path, name), errors);
                }
            }
        }
        Value::Array(items) => {
            unique(items, schema, path, errors);
            if let Some(schema) = &schema.items {
                for (index, item) in items.iter().enumerate() {
                    lists(item, schema, &Path::Index(path, index), errors);
                }
            }
        }
        _ => {}
    }
}

fn unique(items: &[Value], schema: &Schema, path: &Path<'_>, errors: &mut Vec<FieldError>) {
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
            items.iter().map(|item| identity(item, &schema.list_map_keys)).collect()
        }
        _ => return,
    };
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (index, key) in keys.iter().enumerate() {
        let times = seen.entry(key.to_string()).or_default();
        *times += 1;
        // Report only the second occurrence.
        if *times == 2 {
            errors.push(FieldError::duplicate(&Path::Index(path, index), key));
        }
    }
}

/// The key fields of an item in a `map` list.
fn identity(item: &Value, keys: &[String]) -> Value {
    let member = |name: &String| item.get(name).map(|value| (name.clone(), value.clone()));
    keys.iter().filter_map(member).collect::<serde_json::Map<_, _>>().into()
}

/// The old items of a `map` list, indexed by key because both lists may be long.
pub struct ItemsBefore<'a> {
    keys: &'a [String],
    items: HashMap<String, &'a Value>,
}

impl<'a> ItemsBefore<'a> {
    /// Indexes the items of `old`.
    #[must_use]
    pub fn new(old: &'a Value, keys: &'a [String]) -> Self {
        let mut items = HashMap::new();
        for item in old.as_array().into_iter().flatten() {
            items.entry(identity(item, keys).to_string()).or_insert(item);
        }
        Self { keys, items }
    }

    /// The old item with the same keys as `item`.
    #[must_use]
    pub fn find(&self, item: &Value) -> Option<&'a Value> {
        self.items.get(&identity(item, self.keys).to_string()).copied()
    }
}

/// Whether a value equals its old value, ignoring the order of items in `map` lists.
#[must_use]
pub fn is_unchanged(value: &Value, old: &Value, schema: &Schema) -> bool {
    if value == old {
        return true;
    }
    match (value, old, &schema.items) {
        (Value::Array(now), Value::Array(before), Some(inner)) => {
            let is_same = |item: &Value, before: &ItemsBefore<'_>| {
                before.find(item).is_some_and(|old| is_unchanged(item, old, inner))
            };
            let has_keys = schema.list_type == "map" && now.len() == before.len();
            has_keys && {
                let before = ItemsBefore::new(old, &schema.list_map_keys);
                now.iter().all(|item| is_same(item, &before))
            }
        }
        (Value::Object(now), Value::Object(before), _) => {
            let is_same =
                |(name, value): (&String, &Value)| match (before.get(name), schema.member(name)) {
                    (Some(old), Some(field)) => is_unchanged(value, old, field),
                    (old, _) => old == Some(value),
                };
            now.len() == before.len() && now.iter().all(is_same)
        }
        _ => false,
    }
}

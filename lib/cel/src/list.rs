//! Lists and their list types. Kubernetes' `set` and `map` lists are unordered.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#validation-rules>

use std::{
    collections::{HashMap, hash_map::Entry},
    ops::Deref,
    sync::Arc,
};

use serde_json::Value as Json;

use crate::{
    json::to_json,
    operators::equal,
    value::{Key, Value},
};

/// `x-kubernetes-list-type`, which determines the identity of list items.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// Items are identified by index.
    #[default]
    Atomic,
    /// Items are identified by value.
    Set,
    /// Items are identified by these key fields.
    Map(Arc<[String]>),
}

/// A CEL list with its Kubernetes list type.
#[derive(Clone, Debug, Default)]
pub struct List {
    items: Vec<Value>,
    type_: ListType,
}

impl Deref for List {
    type Target = [Value];

    fn deref(&self) -> &[Value] {
        &self.items
    }
}

impl List {
    #[must_use]
    pub fn new(items: Vec<Value>, type_: ListType) -> Self {
        Self { items, type_ }
    }

    /// Compares two lists. The list type of `self` determines whether order matters.
    pub(crate) fn equals(&self, other: &Self) -> bool {
        if self.len() != other.len() {
            return false;
        }
        let is_same = self.iter().zip(other.iter()).all(|(left, right)| equal(left, right));
        if is_same || self.type_ == ListType::Atomic {
            return is_same;
        }
        let places = self.places();
        other
            .iter()
            .all(|item| places.get(&self.identity(item)).is_some_and(|at| equal(&self[*at], item)))
    }

    /// Concatenates two lists. Set and map lists are merged: an item in both keeps its position in
    /// `self` and takes its value from `other`.
    pub(crate) fn plus(&self, other: &Self) -> Self {
        let mut items = self.items.clone();
        if self.type_ == ListType::Atomic {
            items.extend(other.iter().cloned());
        } else {
            let mut places = self.places();
            for item in other.iter() {
                match places.entry(self.identity(item)) {
                    Entry::Occupied(place) => items[*place.get()] = item.clone(),
                    Entry::Vacant(place) => {
                        place.insert(items.len());
                        items.push(item.clone());
                    }
                }
            }
        }
        Self::new(items, self.type_.clone())
    }

    fn places(&self) -> HashMap<String, usize> {
        self.iter().enumerate().map(|(at, item)| (self.identity(item), at)).collect()
    }

    /// Returns the key that identifies an item in a set or map list.
    fn identity(&self, item: &Value) -> String {
        let whole = |item: &Value| to_json(item).unwrap_or_default();
        let identity = match (&self.type_, item) {
            (ListType::Map(keys), Value::Map(fields)) => keys
                .iter()
                .map(|key| fields.get(&Key::text(key)).map(whole).unwrap_or_default())
                .collect::<Json>(),
            _ => whole(item),
        };
        identity.to_string()
    }
}

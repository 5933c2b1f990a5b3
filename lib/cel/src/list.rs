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
        let indexes = self.indexes_by_identity();
        other.iter().all(|item| {
            indexes.get(&self.identity(item)).is_some_and(|index| equal(&self[*index], item))
        })
    }

    /// Concatenates two lists. Set and map lists are merged: an item in both keeps its position in
    /// `self` and takes its value from `other`.
    pub(crate) fn concat(&self, other: &Self) -> Self {
        let mut items = self.items.clone();
        if self.type_ == ListType::Atomic {
            items.extend(other.iter().cloned());
        } else {
            let mut indexes = self.indexes_by_identity();
            for item in other.iter() {
                match indexes.entry(self.identity(item)) {
                    Entry::Occupied(entry) => items[*entry.get()] = item.clone(),
                    Entry::Vacant(entry) => {
                        entry.insert(items.len());
                        items.push(item.clone());
                    }
                }
            }
        }
        Self::new(items, self.type_.clone())
    }

    fn indexes_by_identity(&self) -> HashMap<String, usize> {
        self.iter().enumerate().map(|(index, item)| (self.identity(item), index)).collect()
    }

    /// Returns the key that identifies an item in a set or map list.
    fn identity(&self, item: &Value) -> String {
        let as_json = |item: &Value| to_json(item).unwrap_or_default();
        let identity = match (&self.type_, item) {
            (ListType::Map(keys), Value::Map(fields)) => keys
                .iter()
                .map(|key| fields.get(&Key::string(key)).map(as_json).unwrap_or_default())
                .collect::<Json>(),
            _ => as_json(item),
        };
        identity.to_string()
    }
}

//! Compares two states of an object (added, removed and modified fields), and merges an applied
//! configuration into the live object.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::{Map, Value};

use super::{
    fields::{FieldSet, PathElement, Subtree},
    shape::{Kind, ListShape, Node, item_element},
};

/// The difference between two states of an object. The three sets are disjoint.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Comparison {
    pub removed: FieldSet,
    pub modified: FieldSet,
    pub added: FieldSet,
}

impl Comparison {
    /// Whether nothing differs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.modified.is_empty() && self.added.is_empty()
    }

    /// Excludes `fields` and their descendants.
    #[must_use]
    pub fn without(self, fields: &FieldSet) -> Self {
        if fields.is_empty() || self.is_empty() {
            return self;
        }
        let Self { removed, modified, added } = self;
        Self {
            removed: removed.without(fields),
            modified: modified.without(fields),
            added: added.without(fields),
        }
    }

    /// Returns the added and modified fields.
    #[must_use]
    pub fn into_changed(self) -> FieldSet {
        self.added.union(&self.modified)
    }

    /// Whether all differences are contained in `fields`.
    #[must_use]
    pub fn is_subset(&self, fields: &FieldSet) -> bool {
        [&self.removed, &self.modified, &self.added]
            .iter()
            .all(|differing| differing.is_subset(fields))
    }
}

#[must_use]
pub fn compare(node: Node<'_>, old: &Value, new: &Value) -> Comparison {
    visit_children(node, Some(old), Some(new)).unwrap_or_default()
}

/// The difference for one value: its subtree in each of the three sets.
#[derive(Default)]
struct Difference {
    removed: Option<Subtree>,
    modified: Option<Subtree>,
    added: Option<Subtree>,
}

impl Comparison {
    /// Converts the comparison of a container's children into the difference for the container
    /// itself.
    fn into_container_difference(self, old: Option<&Value>, new: Option<&Value>) -> Difference {
        Difference {
            removed: self.removed.into_subtree(old.is_some() && new.is_none()),
            modified: self.modified.into_subtree(false),
            added: self.added.into_subtree(old.is_none()),
        }
    }

    fn add(&mut self, path_element: &PathElement<'_>, difference: Difference) {
        self.removed.add(path_element, difference.removed);
        self.modified.add(path_element, difference.modified);
        self.added.add(path_element, difference.added);
    }
}

/// Whether the value is an object, null or absent. The latter two count as an empty object.
fn is_object_or_none(value: Option<&Value>) -> bool {
    value.is_none_or(|value| value.is_object() || value.is_null())
}

fn is_list_or_none(value: Option<&Value>) -> bool {
    value.is_none_or(|value| value.is_array() || value.is_null())
}

fn members(value: Option<&Value>) -> Option<&Map<String, Value>> {
    value.and_then(Value::as_object).filter(|members| !members.is_empty())
}

fn items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn visit(node: Node<'_>, old: Option<&Value>, new: Option<&Value>) -> Difference {
    match visit_children(node, old, new) {
        Some(children) => children.into_container_difference(old, new),
        // When a schemaless value changes type, its old members count as removed and its new
        // members as added.
        None if matches!(node.kind, Kind::Any)
            && !node.atomic
            && old.is_some()
            && new.is_some() =>
        {
            let children = visit_members(node, members(old), members(new));
            let removed = children.removed.into_subtree(false);
            let added = children.added.into_subtree(false);
            Difference { removed, added, ..visit_leaf(old, new) }
        }
        None => visit_leaf(old, new),
    }
}

/// Compares the children of a value. Returns `None` for a leaf.
fn visit_children(node: Node<'_>, old: Option<&Value>, new: Option<&Value>) -> Option<Comparison> {
    if node.is_granular_object() && is_object_or_none(old) && is_object_or_none(new) {
        let left = members(old);
        let right = members(new);
        return (left.is_some() || right.is_some()).then(|| visit_members(node, left, right));
    }
    let list = node.granular_list().filter(|_| is_list_or_none(old) && is_list_or_none(new))?;
    if old == new {
        return Some(Comparison::default());
    }
    let left = items(old);
    let right = items(new);
    (!left.is_empty() || !right.is_empty()).then(|| visit_items(list, left, right))
}

fn visit_leaf(old: Option<&Value>, new: Option<&Value>) -> Difference {
    let leaf = || FieldSet::default().into_subtree(true);
    match (old, new) {
        (None, _) => Difference { added: leaf(), ..Difference::default() },
        (_, None) => Difference { removed: leaf(), ..Difference::default() },
        (Some(old), Some(new)) if old != new => {
            Difference { modified: leaf(), ..Difference::default() }
        }
        _ => Difference::default(),
    }
}

fn visit_members(
    node: Node<'_>,
    old: Option<&Map<String, Value>>,
    new: Option<&Map<String, Value>>,
) -> Comparison {
    let mut comparison = Comparison::default();
    let names = old.into_iter().flatten().map(|(name, _)| name);
    let added_names = new
        .into_iter()
        .flatten()
        .map(|(name, _)| name)
        .filter(|name| !old.is_some_and(|old| old.contains_key(*name)));
    for name in names.chain(added_names) {
        let old = old.and_then(|old| old.get(name));
        let new = new.and_then(|new| new.get(name));
        // Skip equal subtrees: most of an updated object is unchanged.
        if old != new {
            comparison.add(
                &PathElement::Field(name),
                visit(node.member(name).unwrap_or(Node::ANY), old, new),
            );
        }
    }
    comparison
}

fn visit_items(list: &dyn ListShape, old: &[Value], new: &[Value]) -> Comparison {
    let mut pairs: BTreeMap<String, (Vec<&Value>, Vec<&Value>)> = BTreeMap::new();
    for (is_new, item) in
        old.iter().map(|item| (false, item)).chain(new.iter().map(|item| (true, item)))
    {
        if let Ok(PathElement::Item(element)) = item_element(list, item) {
            let (old_items, new_items) = pairs.entry(element).or_default();
            if is_new { new_items.push(item) } else { old_items.push(item) }
        }
    }
    let mut comparison = Comparison::default();
    let leaf = || FieldSet::default().into_subtree(true);
    for (element, (old, new)) in pairs {
        let difference = match (old.as_slice(), new.as_slice()) {
            ([] | [_], [] | [_]) => visit(list.item(), old.first().copied(), new.first().copied()),
            // Items with a duplicate key are treated as one atomic value.
            ([_, _, ..], [_, _, ..]) if old != new => {
                Difference { modified: leaf(), ..Difference::default() }
            }
            ([_, _, ..], [_, _, ..]) => Difference::default(),
            ([_, _, ..], _) => {
                let single = new.first().map(|item| visit(list.item(), None, Some(item)));
                Difference { removed: leaf(), ..single.unwrap_or_default() }
            }
            (_, _) => {
                let single = old.first().map(|item| visit(list.item(), Some(item), None));
                Difference { added: leaf(), ..single.unwrap_or_default() }
            }
        };
        comparison.add(&PathElement::Item(element), difference);
    }
    comparison
}

/// Merges an applied configuration into the live value.
#[must_use]
pub fn merge(node: Node<'_>, live: Option<&Value>, config: Option<&Value>) -> Option<Value> {
    let Some(new) = config.filter(|_| live.is_some()) else { return config.or(live).cloned() };
    if node.is_granular_object() && is_object_or_none(live) && is_object_or_none(config) {
        let left = members(live);
        let right = members(config);
        if left.is_some() || right.is_some() {
            return Some(merge_members(node, left, right));
        }
    } else if let Some(list) = node.granular_list()
        && is_list_or_none(live)
        && is_list_or_none(config)
        && (!items(live).is_empty() || !items(config).is_empty())
    {
        return Some(Value::Array(merge_items(list, items(live), items(config))));
    }
    Some(new.clone())
}

fn merge_members(
    node: Node<'_>,
    live: Option<&Map<String, Value>>,
    config: Option<&Map<String, Value>>,
) -> Value {
    let untouched = live
        .into_iter()
        .flatten()
        .filter(|(name, _)| config.is_none_or(|config| !config.contains_key(*name)));
    let mut merged: Map<String, Value> =
        untouched.map(|(name, value)| (name.clone(), value.clone())).collect();
    for (name, value) in config.into_iter().flatten() {
        let member = node.member(name).unwrap_or(Node::ANY);
        if let Some(value) = merge(member, live.and_then(|live| live.get(name)), Some(value)) {
            merged.insert(name.clone(), value);
        }
    }
    Value::Object(merged)
}

/// Merges two lists in the configuration's order. An item that is only in the live list keeps its
/// position before the next item that is in both lists.
fn merge_items(list: &dyn ListShape, live: &[Value], config: &[Value]) -> Vec<Value> {
    let elements = |items: &[Value]| -> Vec<Option<PathElement<'static>>> {
        items.iter().map(|item| item_element(list, item).ok()).collect()
    };
    let live_elements = elements(live);
    let config_elements = elements(config);
    let configured: HashSet<&PathElement<'_>> = config_elements.iter().flatten().collect();
    let mut live_items: HashMap<&PathElement<'_>, Option<&Value>> =
        HashMap::with_capacity(live.len());
    for (path_element, item) in live_elements
        .iter()
        .zip(live)
        .filter_map(|(path_element, item)| Some((path_element.as_ref()?, item)))
    {
        // Live items with a duplicate key are replaced instead of merged.
        live_items
            .entry(path_element)
            .and_modify(|live_element| *live_element = None)
            .or_insert(Some(item));
    }
    let in_config = |path_element: &Option<PathElement<'_>>| {
        path_element.as_ref().is_some_and(|path_element| configured.contains(path_element))
    };
    let live_item = |path_element: &Option<PathElement<'_>>| {
        path_element
            .as_ref()
            .and_then(|path_element| live_items.get(path_element).copied().flatten())
    };
    let is_live = |path_element: &&Option<PathElement<'_>>| {
        path_element.as_ref().is_some_and(|path_element| live_items.contains_key(path_element))
    };
    let mut shared = config_elements.iter().filter(is_live).peekable();
    let mut merged = Vec::with_capacity(live.len().max(config.len()));
    let mut rest = live_elements.iter().zip(live).peekable();
    for (path_element, item) in config_elements.iter().zip(config) {
        while let Some((live_element, _)) = rest.peek() {
            if in_config(live_element) && shared.peek().is_some_and(|next| next == live_element) {
                break;
            }
            if let Some((live_element, live_only)) = rest.next()
                && !in_config(live_element)
            {
                merged.push(live_only.clone());
            }
        }
        if rest.peek().is_some_and(|(live_element, _)| *live_element == path_element) {
            rest.next();
        }
        if shared.peek().is_some_and(|next| *next == path_element) {
            shared.next();
        }
        merged.extend(merge(list.item(), live_item(path_element), Some(item)));
    }
    merged.extend(
        rest.filter(|(path_element, _)| !in_config(path_element)).map(|(_, item)| item.clone()),
    );
    merged
}

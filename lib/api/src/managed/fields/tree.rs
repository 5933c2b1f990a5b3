//! Set operations on the tree representation of field sets.

use serde_json::{Map, Value};

use super::{PathElement, SELF, print};

pub(super) fn is_member(node: &Map<String, Value>) -> bool {
    node.is_empty() || node.contains_key(SELF)
}

pub(super) fn node(value: &Value) -> Option<&Map<String, Value>> {
    value.as_object()
}

pub(super) fn children(
    node: &Map<String, Value>,
) -> impl Iterator<Item = (&String, &Map<String, Value>)> {
    node.iter()
        .filter(|(element, _)| *element != SELF)
        .filter_map(|(element, value)| Some((element, value.as_object()?)))
}

/// Builds a node from its membership and children. Returns `None` for a non-member without
/// children.
pub(super) fn build_node(member: bool, mut children: Map<String, Value>) -> Option<Value> {
    if children.is_empty() {
        return member.then_some(Value::Object(children));
    }
    if member {
        children.insert(SELF.to_owned(), Value::Object(Map::new()));
    }
    Some(Value::Object(children))
}

pub(super) fn insert(set: &mut Map<String, Value>, path: &[PathElement<'_>]) {
    let Some((first, rest)) = path.split_first() else { return };
    let entry = set.entry(first.element());
    let is_new = matches!(entry, serde_json::map::Entry::Vacant(_));
    let Value::Object(found) = entry.or_insert_with(|| Value::Object(Map::new())) else { return };
    let is_leaf = found.is_empty();
    if rest.is_empty() {
        if !is_leaf {
            found.insert(SELF.to_owned(), Value::Object(Map::new()));
        }
        return;
    }
    if is_leaf && !is_new {
        found.insert(SELF.to_owned(), Value::Object(Map::new()));
    }
    insert(found, rest);
}

pub(super) fn union_into(set: &mut Map<String, Value>, other: &Map<String, Value>) {
    for (element, theirs) in children(other) {
        match set.get_mut(element) {
            Some(Value::Object(ours)) => {
                let member = is_member(ours) || is_member(theirs);
                union_into(ours, theirs);
                if member && !ours.is_empty() {
                    ours.insert(SELF.to_owned(), Value::Object(Map::new()));
                }
            }
            _ => {
                set.insert(element.clone(), Value::Object(theirs.clone()));
            }
        }
    }
}

/// Removes the members of `other` and, if `recursive` is set, their descendants.
pub(super) fn subtract(set: &mut Map<String, Value>, other: &Map<String, Value>, recursive: bool) {
    for (element, theirs) in children(other) {
        let Some(ours) = set.get_mut(element).and_then(Value::as_object_mut) else { continue };
        let stays_member = is_member(ours) && !is_member(theirs);
        if recursive && is_member(theirs) {
            set.remove(element);
            continue;
        }
        ours.remove(SELF);
        subtract(ours, theirs, recursive);
        match (ours.is_empty(), stays_member) {
            (true, false) => {
                set.remove(element);
            }
            (false, true) => {
                ours.insert(SELF.to_owned(), Value::Object(Map::new()));
            }
            _ => {}
        }
    }
}

pub(super) fn is_subset(set: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    children(set).all(|(element, ours)| {
        let theirs = other.get(element).and_then(node);
        theirs.is_some_and(|theirs| {
            (is_member(theirs) || !is_member(ours)) && is_subset(ours, theirs)
        })
    })
}

pub(super) fn intersect(
    set: &Map<String, Value>,
    other: &Map<String, Value>,
) -> Map<String, Value> {
    let mut common = Map::new();
    for (element, ours) in children(set) {
        if let Some(theirs) = other.get(element).and_then(node)
            && let Some(kept) =
                build_node(is_member(ours) && is_member(theirs), intersect(ours, theirs))
        {
            common.insert(element.clone(), kept);
        }
    }
    common
}

pub(super) fn intersects(set: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    children(set).any(|(element, ours)| {
        other
            .get(element)
            .and_then(node)
            .is_some_and(|theirs| is_member(ours) && is_member(theirs) || intersects(ours, theirs))
    })
}

pub(super) fn add_parent_fields<P: Copy>(
    set: &Map<String, Value>,
    schema: P,
    descend: &impl Fn(P, &str) -> (bool, P),
) -> Map<String, Value> {
    let nodes = children(set).filter_map(|(element, ours)| {
        let (is_field, inner) = descend(schema, element);
        Some((
            element.clone(),
            build_node(is_member(ours) || is_field, add_parent_fields(ours, inner, descend))?,
        ))
    });
    nodes.collect()
}

pub(super) fn collapse_atomic<P: Copy>(
    set: &mut Map<String, Value>,
    schema: P,
    descend: &impl Fn(P, &str) -> (bool, P),
) {
    for (element, value) in set.iter_mut() {
        let Some(descendants) = value.as_object_mut().filter(|descendants| !descendants.is_empty())
        else {
            continue;
        };
        match descend(schema, element) {
            (true, _) => descendants.clear(),
            (false, inner) => collapse_atomic(descendants, inner, descend),
        }
    }
}

pub(super) fn collect_paths(set: &Map<String, Value>, prefix: &str, found: &mut Vec<String>) {
    for (element, _) in children(set).filter(|(_, node)| is_member(node)) {
        found.push(format!("{prefix}{}", print(element)));
    }
    for (element, node) in children(set) {
        collect_paths(node, &format!("{prefix}{}", print(element)), found);
    }
}

//! Set operations on the tree representation of field sets.

use serde_json::{Map, Value};

use super::{SELF, Step, print};

pub(super) fn is_member(node: &Map<String, Value>) -> bool {
    node.is_empty() || node.contains_key(SELF)
}

pub(super) fn node(value: &Value) -> Option<&Map<String, Value>> {
    value.as_object()
}

pub(super) fn below(
    node: &Map<String, Value>,
) -> impl Iterator<Item = (&String, &Map<String, Value>)> {
    node.iter()
        .filter(|(element, _)| *element != SELF)
        .filter_map(|(element, value)| Some((element, value.as_object()?)))
}

/// Builds a node from its membership and children. Returns `None` for a non-member without
/// children.
pub(super) fn assemble(member: bool, mut children: Map<String, Value>) -> Option<Value> {
    if children.is_empty() {
        return member.then_some(Value::Object(children));
    }
    if member {
        children.insert(SELF.to_owned(), Value::Object(Map::new()));
    }
    Some(Value::Object(children))
}

pub(super) fn insert(set: &mut Map<String, Value>, path: &[Step<'_>]) {
    let Some((first, rest)) = path.split_first() else { return };
    let entry = set.entry(first.element());
    let fresh = matches!(entry, serde_json::map::Entry::Vacant(_));
    let Value::Object(found) = entry.or_insert_with(|| Value::Object(Map::new())) else { return };
    let leaf = found.is_empty();
    if rest.is_empty() {
        if !leaf {
            found.insert(SELF.to_owned(), Value::Object(Map::new()));
        }
        return;
    }
    if leaf && !fresh {
        found.insert(SELF.to_owned(), Value::Object(Map::new()));
    }
    insert(found, rest);
}

pub(super) fn unite(set: &mut Map<String, Value>, other: &Map<String, Value>) {
    for (element, theirs) in below(other) {
        match set.get_mut(element) {
            Some(Value::Object(ours)) => {
                let member = is_member(ours) || is_member(theirs);
                unite(ours, theirs);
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
    for (element, theirs) in below(other) {
        let Some(ours) = set.get_mut(element).and_then(Value::as_object_mut) else { continue };
        let stays = is_member(ours) && !is_member(theirs);
        if recursive && is_member(theirs) {
            set.remove(element);
            continue;
        }
        ours.remove(SELF);
        subtract(ours, theirs, recursive);
        match (ours.is_empty(), stays) {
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

pub(super) fn is_within(set: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    below(set).all(|(element, ours)| {
        let theirs = other.get(element).and_then(node);
        theirs.is_some_and(|theirs| {
            (is_member(theirs) || !is_member(ours)) && is_within(ours, theirs)
        })
    })
}

pub(super) fn intersect(
    set: &Map<String, Value>,
    other: &Map<String, Value>,
) -> Map<String, Value> {
    let mut common = Map::new();
    for (element, ours) in below(set) {
        if let Some(theirs) = other.get(element).and_then(node)
            && let Some(kept) =
                assemble(is_member(ours) && is_member(theirs), intersect(ours, theirs))
        {
            common.insert(element.clone(), kept);
        }
    }
    common
}

pub(super) fn intersects(set: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    below(set).any(|(element, ours)| {
        other
            .get(element)
            .and_then(node)
            .is_some_and(|theirs| is_member(ours) && is_member(theirs) || intersects(ours, theirs))
    })
}

pub(super) fn name_all<P: Copy>(
    set: &Map<String, Value>,
    place: P,
    step: &impl Fn(P, &str) -> (bool, P),
) -> Map<String, Value> {
    let named = below(set).filter_map(|(element, ours)| {
        let (is_named, inner) = step(place, element);
        Some((element.clone(), assemble(is_member(ours) || is_named, name_all(ours, inner, step))?))
    });
    named.collect()
}

pub(super) fn close<P: Copy>(
    set: &mut Map<String, Value>,
    place: P,
    step: &impl Fn(P, &str) -> (bool, P),
) {
    for (element, value) in set.iter_mut() {
        let Some(parts) = value.as_object_mut().filter(|parts| !parts.is_empty()) else { continue };
        match step(place, element) {
            (true, _) => parts.clear(),
            (false, inner) => close(parts, inner, step),
        }
    }
}

pub(super) fn list(set: &Map<String, Value>, prefix: &str, found: &mut Vec<String>) {
    for (element, _) in below(set).filter(|(_, node)| is_member(node)) {
        found.push(format!("{prefix}{}", print(element)));
    }
    for (element, node) in below(set) {
        list(node, &format!("{prefix}{}", print(element)), found);
    }
}

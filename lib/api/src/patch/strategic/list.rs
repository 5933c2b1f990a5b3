//! List merging for strategic merge patch: matching items by merge key, directives, and the order
//! of the result.
//!
//! Items that the patch names are in the order of the patch (or of `$setElementOrder`), and the
//! other items are in the server's order. The two sequences are interleaved according to the
//! server's order.

use ahash::{AHashMap as HashMap, AHashSet as HashSet};
use serde_json::{Map, Value};

use super::{
    Cost, DIRECTIVE, Member, MergeError, MergeResult, SET_ELEMENT_ORDER, Schema, go, merge_map,
    unknown_directive, without_directives,
};

/// Merges each list that has a `$setElementOrder/NAME` directive, and removes the list and the
/// directive from the patch.
pub(super) fn merge_ordered_lists(
    original: &mut Map<String, Value>,
    patch: &mut Map<String, Value>,
    schema: Schema,
    cost: &mut Cost,
) -> MergeResult<()> {
    let directives: Vec<String> =
        patch.keys().filter(|key| key.starts_with(SET_ELEMENT_ORDER)).cloned().collect();
    for directive in directives {
        let malformed = || MergeError::Malformed("invalid patch format of setElementOrder list");
        let order = match patch.remove(&directive) {
            Some(Value::Array(order)) => order,
            other => return Err(not_a_list(&other.unwrap_or_default())),
        };
        let name = directive
            .strip_prefix(SET_ELEMENT_ORDER)
            .and_then(|rest| rest.strip_prefix('/'))
            .ok_or_else(malformed)?;
        let server = take_list(original, name)?;
        let changes = take_list(patch, name)?;
        let member = schema.member(name)?;
        let key = member.merge_key();
        check_order(changes.as_deref().unwrap_or_default(), &order, key)?;
        let items = server.as_deref().unwrap_or_default();
        let types = check_same_type(items, changes.as_deref().unwrap_or_default());
        let server_positions = positions(items, key);
        let merged = match (server, changes) {
            (None, None) => continue,
            (Some(server), None) => server,
            (None, Some(changes)) => changes.into_iter().filter_map(without_directives).collect(),
            (Some(server), Some(changes)) if member.merges_list() => {
                merge_list(server, changes, member, cost)?
            }
            (Some(_), Some(changes)) => changes,
        };
        types?;
        let sorted = sort_items(merged, positions(&order, key), server_positions, key)?;
        original.insert(name.to_owned(), Value::Array(sorted));
    }
    Ok(())
}

fn take_list(members: &mut Map<String, Value>, name: &str) -> MergeResult<Option<Vec<Value>>> {
    match members.remove(name) {
        None => Ok(None),
        Some(Value::Array(items)) => Ok(Some(items)),
        Some(other) => Err(not_a_list(&other)),
    }
}

/// Merges a patch's list into the server's.
pub(super) fn merge_list(
    server: Vec<Value>,
    patch: Vec<Value>,
    member: Member,
    cost: &mut Cost,
) -> MergeResult<Vec<Value>> {
    if server.is_empty() && patch.is_empty() {
        return Ok(server);
    }
    if !check_same_type(&server, &patch)? {
        let order = positions(&patch, "");
        let server_positions = positions(&server, "");
        return sort_items(
            distinct(server.into_iter().chain(patch).collect()),
            order,
            server_positions,
            "",
        );
    }
    let key = member.merge_key();
    if key.is_empty() {
        return Err(MergeError::Other(
            "cannot merge lists without merge key for struct".to_owned(),
        ));
    }
    let (server, patch) = apply_directives(server, patch, key)?;
    let order = positions(&patch, key);
    let server_positions = positions(&server, key);
    sort_items(merge_items(server, patch, key, member.items(), cost)?, order, server_positions, key)
}

/// Applies `$deleteFromPrimitiveList`: removes `deleted` from the server's list.
pub(super) fn delete_from(server: Vec<Value>, deleted: &[Value]) -> MergeResult<Vec<Value>> {
    if !server.is_empty() || !deleted.is_empty() {
        check_same_type(&server, deleted)?;
    }
    let deleted: HashSet<&Value> = deleted.iter().collect();
    Ok(server.into_iter().filter(|item| !deleted.contains(item)).collect())
}

/// Applies the items with a `$patch` directive. Returns the updated server list and the remaining
/// patch items.
fn apply_directives(
    mut server: Vec<Value>,
    patch: Vec<Value>,
    key: &str,
) -> MergeResult<(Vec<Value>, Vec<Value>)> {
    let mut regular_items = Vec::with_capacity(patch.len());
    let mut deleted = HashSet::new();
    let mut replace = false;
    for item in patch {
        let members = members(&item)?;
        match members.get(DIRECTIVE) {
            None => regular_items.push(item),
            Some(Value::String(directive)) if directive == "delete" => {
                deleted.insert(merge_key_value(members, key)?.clone());
            }
            Some(Value::String(directive)) if directive == "replace" => replace = true,
            Some(Value::String(directive)) if directive == "merge" => {
                return Err(MergeError::Other(
                    "merging lists cannot yet be specified in the patch".to_owned(),
                ));
            }
            Some(directive) => return Err(unknown_directive(directive, members)),
        }
    }
    server.retain(|item| item.get(key).is_none_or(|value| !deleted.contains(value)));
    Ok(if replace { (regular_items, Vec::new()) } else { (server, regular_items) })
}

/// Merges each item into the server's item with the same key, or appends it.
fn merge_items(
    mut server: Vec<Value>,
    patch: Vec<Value>,
    key: &str,
    schema: Schema,
    cost: &mut Cost,
) -> MergeResult<Vec<Value>> {
    let mut indexes: HashMap<Option<Value>, usize> = server
        .iter()
        .enumerate()
        .rev()
        .map(|(index, item)| (item.get(key).cloned(), index))
        .collect();
    let mut seen = HashSet::new();
    for item in patch {
        let value = merge_key_value(members(&item)?, key)?;
        let index = *indexes.entry(Some(value.clone())).or_insert(server.len());
        if !seen.insert(index) {
            cost.charge_remerge(&server[index])?;
        }
        if index == server.len() {
            server.push(item);
            continue;
        }
        let (Value::Object(original), Value::Object(item)) =
            (std::mem::take(&mut server[index]), item)
        else {
            return Err(MergeError::Other(format!("value for key {index} is not a map")));
        };
        server[index] = Value::Object(merge_map(original, item, schema, cost)?);
    }
    Ok(server)
}

/// Sorts the merged items. Items that are listed in `order` are sorted by their position there; the
/// other items keep the server's order. An error in the merged items precedes those of `order` and
/// `server`.
fn sort_items(
    merged: Vec<Value>,
    order: MergeResult<Positions>,
    server: MergeResult<Positions>,
    key: &str,
) -> MergeResult<Vec<Value>> {
    check_keys(&merged, key)?;
    let order = order?;
    let server = server?;
    let position =
        |positions: &Positions, item: &Value| positions.get(identity(item, key)?).copied();
    let (mut ordered, mut others): (Vec<Value>, Vec<Value>) =
        merged.into_iter().partition(|item| position(&order, item).is_some());
    ordered.sort_by_cached_key(|item| position(&order, item));
    others.sort_by_cached_key(|item| position(&server, item));
    let mut result = Vec::with_capacity(ordered.len() + others.len());
    let mut ordered = ordered.into_iter().peekable();
    let mut others = others.into_iter().peekable();
    loop {
        let other_first = match (others.peek(), ordered.peek()) {
            (None, None) => return Ok(result),
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (Some(other), Some(ordered)) => {
                match (position(&server, other), position(&server, ordered)) {
                    (Some(other), Some(ordered)) => other < ordered,
                    _ => false,
                }
            }
        };
        result.extend(if other_first { others.next() } else { ordered.next() });
    }
}

/// An item's merge key value, or the item itself in a primitive list.
fn identity<'a>(item: &'a Value, key: &str) -> Option<&'a Value> {
    if key.is_empty() { Some(item) } else { item.get(key) }
}

/// Maps each item's identity to the index of its first occurrence.
type Positions = HashMap<Value, usize>;

fn positions(list: &[Value], key: &str) -> MergeResult<Positions> {
    check_keys(list, key)?;
    Ok(list
        .iter()
        .enumerate()
        .rev()
        .filter_map(|(index, item)| Some((identity(item, key)?.clone(), index)))
        .collect())
}

/// Checks that every item has the merge key, if there is one.
fn check_keys(list: &[Value], key: &str) -> MergeResult<()> {
    if key.is_empty() {
        Ok(())
    } else {
        list.iter().try_for_each(|item| merge_key_value(members(item)?, key).map(drop))
    }
}

/// Checks that the patch items are a subsequence of the `$setElementOrder` list.
fn check_order(patch: &[Value], order: &[Value], key: &str) -> MergeResult<()> {
    if order.is_empty() || patch.is_empty() {
        return Ok(());
    }
    let mut remaining = order.iter();
    for item in patch {
        if !key.is_empty() && members(item)?.contains_key(DIRECTIVE) {
            continue;
        }
        if !key.is_empty() {
            merge_key_value(members(item)?, key)?;
        }
        let mut found = false;
        for candidate in remaining.by_ref() {
            if !key.is_empty() {
                merge_key_value(members(candidate)?, key)?;
            }
            if identity(candidate, key) == identity(item, key) {
                found = true;
                break;
            }
        }
        if !found {
            let list = |items: &[Value]| go::print(&Value::Array(items.to_vec()));
            return Err(MergeError::Other(format!(
                "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
                list(patch),
                list(order)
            )));
        }
    }
    Ok(())
}

/// Rejects nested lists and mixed item types. Returns whether the items are maps.
fn check_same_type(server: &[Value], patch: &[Value]) -> MergeResult<bool> {
    let mut items = server.iter().chain(patch);
    let Some(first) = items.next() else {
        return Err(MergeError::Other("no elements in any of the given slices".to_owned()));
    };
    if first.is_array() {
        return Err(MergeError::Unsupported);
    }
    if first.is_null()
        || items.any(|item| std::mem::discriminant(item) != std::mem::discriminant(first))
    {
        let lists = Value::Array(vec![server.to_vec().into(), patch.to_vec().into()]);
        return Err(MergeError::Other(format!(
            "list element types are not identical: {}",
            go::print(&lists)
        )));
    }
    Ok(first.is_object())
}

fn distinct(items: Vec<Value>) -> Vec<Value> {
    let mut seen = HashSet::with_capacity(items.len());
    items.into_iter().filter(|item| seen.insert(item.clone())).collect()
}

fn members(item: &Value) -> MergeResult<&Map<String, Value>> {
    item.as_object().ok_or_else(|| {
        MergeError::Other(format!(
            "expected a map[string]interface {{}}, but received a {}",
            go_type_name(item)
        ))
    })
}

fn merge_key_value<'a>(members: &'a Map<String, Value>, key: &str) -> MergeResult<&'a Value> {
    members.get(key).ok_or_else(|| {
        let map = go::print(&Value::Object(members.clone()));
        MergeError::Other(format!("map: {map} does not contain declared merge key: {key}"))
    })
}

fn not_a_list(value: &Value) -> MergeError {
    MergeError::Other(format!(
        "expected a []interface {{}}, but received a {}",
        go_type_name(value)
    ))
}

/// The Go type name for error messages, including Go's output for a nil type.
fn go_type_name(value: &Value) -> &'static str {
    if value.is_null() { "%!s(<nil>)" } else { go::go_type(value) }
}

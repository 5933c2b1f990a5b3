//! Lists and sets.

use super::Result;
use crate::{
    error::EvalError,
    operators::{add, compare, equal, sort_order},
    value::Value,
};

/// Maximum length of the result of `lists.range`.
const RANGE_MAX: i64 = 100_000;

/// Calls a function of this library. Returns `None` if it does not handle the call.
pub fn call(function: &str, target: Option<&Value>, arguments: &[Value]) -> Option<Result> {
    match (function, target, arguments) {
        ("lists.range", None, [Value::Int(count)]) => {
            if *count > RANGE_MAX {
                return Some(Err(EvalError::new("lists.range: too many items")));
            }
            return Some(Ok(Value::list((0..*count).map(Value::Int).collect())));
        }
        ("sets.contains", None, [Value::List(set), Value::List(subset)]) => {
            return Some(Ok(Value::Bool(contains_all(set, subset))));
        }
        ("sets.equivalent", None, [Value::List(left), Value::List(right)]) => {
            return Some(Ok(Value::Bool(contains_all(left, right) && contains_all(right, left))));
        }
        ("sets.intersects", None, [Value::List(left), Value::List(right)]) => {
            return Some(Ok(Value::Bool(
                left.iter().any(|item| contains_all(right, std::slice::from_ref(item))),
            )));
        }
        _ => {}
    }
    let Some(Value::List(items)) = target else { return None };
    Some(match (function, arguments) {
        ("join", []) => join(items, ""),
        ("join", [Value::String(separator)]) => join(items, separator),
        ("isSorted", []) => {
            let ordered = items
                .windows(2)
                .map(|pair| compare(&pair[0], &pair[1]).map(std::cmp::Ordering::is_le));
            ordered
                .collect::<Option<Vec<_>>>()
                .map(|all| Value::Bool(all.into_iter().all(|is_ordered| is_ordered)))
                .ok_or_else(EvalError::no_such_overload)
        }
        ("sum", []) => {
            let mut rest = items.iter();
            let first = rest.next().cloned().unwrap_or(Value::Int(0));
            rest.try_fold(first, |sum, item| add(&sum, item))
        }
        ("min", []) => extremum(items, std::cmp::Ordering::Less, "min"),
        ("max", []) => extremum(items, std::cmp::Ordering::Greater, "max"),
        ("indexOf", [item]) => Ok(index_value(items.iter().position(|other| equal(item, other)))),
        ("lastIndexOf", [item]) => {
            Ok(index_value(items.iter().rposition(|other| equal(item, other))))
        }
        ("slice", [Value::Int(from), Value::Int(to)]) => slice(items, *from, *to),
        ("flatten", []) => Ok(Value::list(flatten(items, 1))),
        ("flatten", [Value::Int(depth)]) => match u32::try_from(*depth) {
            Ok(depth) => Ok(Value::list(flatten(items, depth))),
            Err(_) => Err(EvalError::new("level must be non-negative")),
        },
        ("distinct", []) => {
            let mut distinct: Vec<Value> = Vec::new();
            for item in items.iter() {
                if !distinct.iter().any(|other| equal(item, other)) {
                    distinct.push(item.clone());
                }
            }
            Ok(Value::list(distinct))
        }
        ("sort", []) => {
            if items.windows(2).any(|pair| compare(&pair[0], &pair[1]).is_none()) {
                return Some(Err(EvalError::no_such_overload()));
            }
            let mut sorted = items.to_vec();
            sorted.sort_by(sort_order);
            Ok(Value::list(sorted))
        }
        ("reverse", []) => Ok(Value::list(items.iter().rev().cloned().collect())),
        ("first", []) => Ok(Value::Optional(items.first().cloned().map(Box::new))),
        ("last", []) => Ok(Value::Optional(items.last().cloned().map(Box::new))),
        _ => return None,
    })
}

fn contains_all(set: &[Value], subset: &[Value]) -> bool {
    subset.iter().all(|item| set.iter().any(|other| equal(item, other)))
}

fn join(items: &[Value], separator: &str) -> Result {
    let texts: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
    texts.map(|texts| Value::string(&texts.join(separator))).ok_or_else(EvalError::no_such_overload)
}

fn extremum(items: &[Value], expected: std::cmp::Ordering, name: &str) -> Result {
    let mut items = items.iter();
    let mut best =
        items.next().ok_or_else(|| EvalError::new(format!("{name} called on empty list")))?;
    for item in items {
        if compare(item, best).ok_or_else(EvalError::no_such_overload)? == expected {
            best = item;
        }
    }
    Ok(best.clone())
}

fn index_value(found: Option<usize>) -> Value {
    Value::Int(found.map_or(-1, |index| index as i64))
}

fn slice(items: &[Value], from: i64, to: i64) -> Result {
    let bounds = usize::try_from(from).ok().zip(usize::try_from(to).ok());
    let range = bounds.and_then(|(from, to)| items.get(from..to));
    range.map(|range| Value::list(range.to_vec())).ok_or_else(|| {
        EvalError::new(format!("cannot slice({from}, {to}), list is length {}", items.len()))
    })
}

fn flatten(items: &[Value], depth: u32) -> Vec<Value> {
    let mut flat = Vec::new();
    for item in items {
        match item {
            Value::List(inner) if depth > 0 => flat.extend(flatten(inner, depth - 1)),
            other => flat.push(other.clone()),
        }
    }
    flat
}

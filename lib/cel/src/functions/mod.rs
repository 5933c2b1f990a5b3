//! The function libraries, one per file: all functions that are not operators.
//!
//! A call is dispatched on the function name, the receiver and the arguments.

pub mod convert;
mod formats;
mod lists;
mod network;
mod optional;
mod strings;
pub mod text_format;
pub mod time;
mod versions;

use crate::{
    cost::{pattern_cost, traversal_cost},
    error::EvalError,
    eval::Budget,
    operators,
    patterns::PatternCache,
    value::Value,
};

/// Cost of an authorization check. The per-expression cost limit allows two checks, as in
/// Kubernetes.
const AUTHORIZATION_COST: u64 = 350_000;

type Result = std::result::Result<Value, EvalError>;

/// Charges the cost of a call to the budget, then calls the function.
pub fn call(
    function: &str,
    target: Option<&Value>,
    arguments: &[Value],
    patterns: &mut PatternCache,
    budget: &mut Budget,
) -> Result {
    budget.spend(cost(function, &target.into_iter().chain(arguments).collect::<Vec<_>>()))?;
    match (function, target, arguments) {
        ("!_", None, [Value::Bool(value)]) => return Ok(Value::Bool(!value)),
        ("-_", None, [value]) => return operators::negate(value),
        ("size", Some(value), []) | ("size", None, [value]) => return length(value),
        _ => {}
    }
    if let Some(Value::HostValue(host)) = target {
        return host.call(function, arguments);
    }
    if let Some(result) = strings::search(function, target, arguments, patterns) {
        return result;
    }
    let libraries = [
        convert::call,
        strings::call,
        lists::call,
        time::call,
        network::call,
        versions::call,
        formats::call,
        optional::call,
    ];
    for library in libraries {
        if let Some(result) = library(function, target, arguments) {
            return result;
        }
    }
    Err(EvalError::no_such_overload())
}

/// Runtime cost of a call, from the sizes of the receiver (first) and arguments. It approximates
/// cel-go and the Kubernetes libraries, and also charges for output strings that can be far longer
/// than the input. Lists and maps are charged only if the function traverses them.
fn cost(function: &str, values: &[&Value]) -> u64 {
    let size = |index: usize| values.get(index).map_or(0, |value| value.size());
    let pairwise_cost =
        |times: u64| size(0).saturating_mul(size(1)).saturating_mul(times).saturating_add(1);
    match (function, values) {
        ("check", [Value::HostValue(_), ..]) => AUTHORIZATION_COST,
        ("matches" | "find" | "findAll", [_, _, ..]) => {
            traversal_cost(size(0) + 1).saturating_mul(pattern_cost(size(1)))
        }
        ("sets.contains" | "sets.intersects", _) => pairwise_cost(1),
        ("sets.equivalent", _) => pairwise_cost(2),
        (
            "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf",
            [Value::List(items), ..],
        ) => 1 + total_size(items),
        ("reverse" | "slice" | "flatten", [Value::List(_), ..]) => size(0).saturating_add(11),
        ("distinct" | "sort", _) => {
            size(0).saturating_mul(size(0)).saturating_mul(2).saturating_add(11)
        }
        ("lists.range", [Value::Int(count)]) => {
            u64::try_from(*count).unwrap_or(0).saturating_add(11)
        }
        ("join", [Value::List(items), ..]) => {
            1 + traversal_cost(total_size(items).saturating_add(size(0).saturating_mul(size(1))))
        }
        ("format", [_, Value::List(items)]) => {
            1 + traversal_cost(size(0).saturating_add(total_size(items)))
        }
        ("replace", [Value::String(text), Value::String(old), ..]) => {
            let times = text.matches(old.as_ref()).count() as u64;
            1 + traversal_cost(size(0).saturating_add(size(2).saturating_mul(times)))
        }
        _ => {
            let texts =
                values.iter().filter(|value| matches!(value, Value::String(_) | Value::Bytes(_)));
            1 + traversal_cost(texts.map(|value| value.size()).sum())
        }
    }
}

fn total_size(items: &[Value]) -> u64 {
    items.iter().fold(0, |sum, item| sum.saturating_add(item.size()))
}

fn length(value: &Value) -> Result {
    let length = match value {
        Value::String(text) => text.chars().count(),
        Value::Bytes(bytes) => bytes.len(),
        Value::List(items) => items.len(),
        Value::Map(entries) => entries.len(),
        _ => return Err(EvalError::no_such_overload()),
    };
    Ok(Value::Int(length as i64))
}

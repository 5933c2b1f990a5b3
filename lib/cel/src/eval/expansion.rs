//! Bounds the expanded size of the values that an expression builds.
//!
//! Collections share their items, so each `.map(a, [a, a])` doubles a value at constant cost.
//! Comparing, flattening or printing the result would take unbounded time and memory.

use super::{Budget, Result};
use crate::value::Value;

/// More values than fit in a request body.
const NODES_MAX: u64 = 2_000_000;
const DEPTH_MAX: usize = 500;
const BYTES_PER_NODE: u64 = 64;
/// Smaller values cost exactly what they cost in Kubernetes.
const NODES_PER_UNIT: u64 = 1000;

/// Charges for measuring `value` and returns it. A value beyond the limits exhausts the budget.
pub(super) fn charge_size(value: Value, budget: &mut Budget) -> Result {
    let mut nodes = 0;
    let units = if is_within_limits(&value, 0, &mut nodes) {
        nodes / NODES_PER_UNIT
    } else {
        budget.remaining.saturating_add(1)
    };
    budget.spend(units).map(|()| value)
}

fn is_within_limits(value: &Value, depth: usize, nodes: &mut u64) -> bool {
    *nodes += 1 + value.size() / BYTES_PER_NODE;
    if *nodes > NODES_MAX || depth > DEPTH_MAX {
        return false;
    }
    let mut child = |child: &Value| is_within_limits(child, depth + 1, nodes);
    match value {
        Value::List(items) => items.iter().all(child),
        Value::Map(entries) => {
            entries.iter().all(|(key, value)| child(&key.to_value()) && child(value))
        }
        Value::Optional(Some(value)) => child(value.as_ref()),
        _ => true,
    }
}

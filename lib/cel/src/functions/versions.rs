//! Quantities and semantic versions.

use std::sync::Arc;

use kontiki_quantity::{Quantity, QuantityError};

use super::Result;
use crate::{error::EvalError, semver::Semver, value::Value};

/// Calls a function of this library. Returns `None` if it does not handle the call.
pub fn call(function: &str, target: Option<&Value>, arguments: &[Value]) -> Option<Result> {
    match (target, arguments) {
        (None, [Value::String(text)]) => Some(match function {
            "quantity" => Value::quantity(text)
                .ok_or_else(|| EvalError::new(QuantityError::Format.to_string())),
            "isQuantity" => Ok(Value::Bool(Quantity::parse_in_range(text).is_some())),
            "semver" => parse_semver(text, false),
            "isSemver" => Ok(Value::Bool(Semver::parse(text, false).is_some())),
            _ => return None,
        }),
        (None, [Value::String(text), Value::Bool(lenient)]) => Some(match function {
            "semver" => parse_semver(text, *lenient),
            "isSemver" => Ok(Value::Bool(Semver::parse(text, *lenient).is_some())),
            _ => return None,
        }),
        // Unlike the other operations on quantities, `sign` is a global function.
        (None, [Value::Quantity(value)]) if function == "sign" => {
            Some(Ok(Value::Int(value.quantity.cmp(&Quantity::default()) as i64)))
        }
        (Some(Value::Quantity(value)), arguments) => {
            quantity_method(function, value.quantity, arguments)
        }
        (Some(Value::Semver(version)), arguments) => {
            semver_method(function, version, arguments).map(Ok)
        }
        _ => None,
    }
}

fn parse_semver(text: &str, lenient: bool) -> Result {
    let parsed = Semver::parse(text, lenient).map(|version| Value::Semver(Arc::new(version)));
    parsed.ok_or_else(|| {
        EvalError::new(format!(
            "parse error during conversion from string: invalid version {text:?}"
        ))
    })
}

fn quantity_method(function: &str, quantity: Quantity, arguments: &[Value]) -> Option<Result> {
    let checked = |result: Option<Quantity>| {
        result
            .map(|quantity| Value::Quantity(quantity.into()))
            .ok_or_else(|| EvalError::new("quantity overflow"))
    };
    Some(match (function, arguments) {
        ("isInteger", []) => Ok(Value::Bool(quantity.as_integer().is_some())),
        ("asInteger", []) => quantity
            .as_integer()
            .map(Value::Int)
            .ok_or_else(|| EvalError::new("cannot convert value to integer")),
        ("asApproximateFloat", []) => Ok(Value::Double(quantity.to_f64())),
        ("add", [Value::Quantity(other)]) => checked(quantity.checked_add(other.quantity)),
        ("add", [Value::Int(other)]) => {
            checked(quantity.checked_add(Quantity::from_integer(*other)))
        }
        ("sub", [Value::Quantity(other)]) => checked(quantity.checked_sub(other.quantity)),
        ("sub", [Value::Int(other)]) => {
            checked(quantity.checked_sub(Quantity::from_integer(*other)))
        }
        ("isGreaterThan", [Value::Quantity(other)]) => Ok(Value::Bool(quantity > other.quantity)),
        ("isLessThan", [Value::Quantity(other)]) => Ok(Value::Bool(quantity < other.quantity)),
        ("compareTo", [Value::Quantity(other)]) => {
            Ok(Value::Int(quantity.cmp(&other.quantity) as i64))
        }
        _ => return None,
    })
}

fn semver_method(function: &str, version: &Semver, arguments: &[Value]) -> Option<Value> {
    let number = |number: u64| Value::Int(i64::try_from(number).unwrap_or(i64::MAX));
    Some(match (function, arguments) {
        ("major", []) => number(version.major),
        ("minor", []) => number(version.minor),
        ("patch", []) => number(version.patch),
        ("isGreaterThan", [Value::Semver(other)]) => Value::Bool(version.compare(other).is_gt()),
        ("isLessThan", [Value::Semver(other)]) => Value::Bool(version.compare(other).is_lt()),
        ("compareTo", [Value::Semver(other)]) => Value::Int(version.compare(other) as i64),
        _ => return None,
    })
}

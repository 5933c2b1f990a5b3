//! Conversions between types.

use std::sync::Arc;

use jiff::{SignedDuration, tz::Offset};

use super::{Result, time};
use crate::{
    error::EvalError,
    instant::Instant,
    value::{Value, duration_text},
};

/// Calls a function of this library. Returns `None` if it does not handle the call.
pub fn call(function: &str, target: Option<&Value>, arguments: &[Value]) -> Option<Result> {
    let [value] = arguments else { return None };
    if target.is_some() {
        return None;
    }
    Some(match function {
        "dyn" => Ok(value.clone()),
        "type" => Ok(Value::Type(Arc::from(value.type_name()))),
        "bool" => to_bool(value),
        "int" => to_int(value),
        "uint" => to_uint(value),
        "double" => to_double(value),
        "string" => to_string(value),
        "bytes" => match value {
            Value::String(text) => Ok(Value::Bytes(text.as_bytes().into())),
            Value::Bytes(_) => Ok(value.clone()),
            _ => Err(EvalError::no_such_overload()),
        },
        "timestamp" => to_timestamp(value),
        "duration" => match value {
            Value::Duration(_) => Ok(value.clone()),
            Value::Int(nanos) => Ok(Value::Duration(SignedDuration::from_nanos(*nanos))),
            Value::String(text) => time::parse_duration(text)
                .map(Value::Duration)
                .ok_or_else(|| conversion_error("google.protobuf.Duration")),
            _ => Err(EvalError::no_such_overload()),
        },
        _ => return None,
    })
}

fn to_bool(value: &Value) -> Result {
    match value {
        Value::Bool(_) => Ok(value.clone()),
        Value::String(text) => match text.as_ref() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
            _ => Err(conversion_error("bool")),
        },
        _ => Err(EvalError::no_such_overload()),
    }
}

/// The error for a string that cannot be converted to `type_`.
fn conversion_error(type_: &str) -> EvalError {
    EvalError::new(format!("type conversion error from 'string' to '{type_}'"))
}

fn overflow(kind: &str) -> EvalError {
    EvalError::new(format!("{kind} overflow"))
}

/// Doubles at or above this overflow `int`.
const TWO_TO_63: f64 = 9_223_372_036_854_775_808.0;

fn to_int(value: &Value) -> Result {
    match value {
        Value::Int(_) => Ok(value.clone()),
        Value::Uint(number) => {
            i64::try_from(*number).map(Value::Int).map_err(|_| overflow("integer"))
        }
        Value::Double(number) if number.abs() < TWO_TO_63 => Ok(Value::Int(*number as i64)),
        Value::Double(_) => Err(overflow("integer")),
        Value::Timestamp(time, _) => Ok(Value::Int(time.as_second())),
        Value::Duration(duration) => {
            i64::try_from(duration.as_nanos()).map(Value::Int).map_err(|_| overflow("integer"))
        }
        Value::String(text) => text.parse().map(Value::Int).map_err(|_| conversion_error("int")),
        _ => Err(EvalError::no_such_overload()),
    }
}

fn to_uint(value: &Value) -> Result {
    match value {
        Value::Uint(_) => Ok(value.clone()),
        Value::Int(number) => {
            u64::try_from(*number).map(Value::Uint).map_err(|_| overflow("unsigned integer"))
        }
        Value::Double(number) if (0.0..2.0 * TWO_TO_63).contains(number) => {
            Ok(Value::Uint(*number as u64))
        }
        Value::Double(_) => Err(overflow("unsigned integer")),
        Value::String(text) => text.parse().map(Value::Uint).map_err(|_| conversion_error("uint")),
        _ => Err(EvalError::no_such_overload()),
    }
}

fn to_double(value: &Value) -> Result {
    match value {
        Value::Double(_) => Ok(value.clone()),
        Value::Int(number) => Ok(Value::Double(*number as f64)),
        Value::Uint(number) => Ok(Value::Double(*number as f64)),
        Value::String(text) => {
            text.parse().map(Value::Double).map_err(|_| conversion_error("double"))
        }
        _ => Err(EvalError::no_such_overload()),
    }
}

fn to_string(value: &Value) -> Result {
    match value {
        Value::String(_) => Ok(value.clone()),
        Value::Bool(_)
        | Value::Int(_)
        | Value::Uint(_)
        | Value::Double(_)
        | Value::Timestamp(..)
        | Value::Ip(_)
        | Value::Cidr(..) => Ok(Value::string(&value.to_string())),
        Value::Duration(duration) => Ok(Value::string(&duration_text(*duration))),
        Value::Bytes(bytes) => {
            let text = std::str::from_utf8(bytes)
                .map_err(|_| EvalError::new("invalid UTF-8 in bytes, cannot convert to string"))?;
            Ok(Value::string(text))
        }
        _ => Err(EvalError::no_such_overload()),
    }
}

fn to_timestamp(value: &Value) -> Result {
    match value {
        Value::Timestamp(..) => Ok(value.clone()),
        Value::Int(seconds) => Instant::from_second(*seconds)
            .map(|time| Value::Timestamp(time, Offset::UTC))
            .ok_or_else(|| overflow("timestamp")),
        Value::String(text) => {
            time::parse_with_zone(text).ok_or_else(|| conversion_error("google.protobuf.Timestamp"))
        }
        _ => Err(EvalError::no_such_overload()),
    }
}

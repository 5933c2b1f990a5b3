//! Reading and writing `metadata` of a decoded object.

use jiff::{Timestamp, fmt::temporal::DateTimePrinter};
use serde_json::{Map, Value};

/// Returns a string field of the metadata, or the empty string if it is absent.
#[must_use]
pub fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    get(object, field).and_then(Value::as_str).unwrap_or_default()
}

/// Returns a metadata field, or `None` if it is absent or null.
#[must_use]
pub fn get<'a>(object: &'a Value, field: &str) -> Option<&'a Value> {
    object.get("metadata")?.get(field).filter(|value| !value.is_null())
}

/// Sets a metadata field, creating `metadata` if necessary.
pub fn set(object: &mut Value, field: &str, value: impl Into<Value>) {
    let Some(object) = object.as_object_mut() else { return };
    let value = value.into();
    match object.get_mut("metadata") {
        Some(Value::Object(metadata)) => metadata.insert(field.to_owned(), value),
        _ => {
            object.insert("metadata".to_owned(), Map::from_iter([(field.to_owned(), value)]).into())
        }
    };
}

/// Removes and returns a metadata field.
pub fn remove(object: &mut Value, field: &str) -> Option<Value> {
    object.get_mut("metadata")?.as_object_mut()?.remove(field)
}

/// Copies a metadata field, or removes it from `to` if `from` lacks it.
pub fn copy(to: &mut Value, from: &Value, field: &str) {
    match get(from, field) {
        Some(value) if get(to, field) == Some(value) => {}
        Some(value) => set(to, field, value.clone()),
        None => {
            remove(to, field);
        }
    }
}

#[must_use]
pub fn name(object: &Value) -> &str {
    text(object, "name")
}

/// Empty for cluster-scoped objects.
#[must_use]
pub fn namespace(object: &Value) -> &str {
    text(object, "namespace")
}

#[must_use]
pub fn uid(object: &Value) -> &str {
    text(object, "uid")
}

/// The unparsed resource version; empty if absent.
#[must_use]
pub fn resource_version(object: &Value) -> &str {
    text(object, "resourceVersion")
}

/// Returns 0 if the generation is absent.
#[must_use]
pub fn generation(object: &Value) -> i64 {
    get(object, "generation").and_then(Value::as_i64).unwrap_or_default()
}

/// Whether `deletionTimestamp` is set.
#[must_use]
pub fn is_deleting(object: &Value) -> bool {
    get(object, "deletionTimestamp").is_some()
}

#[must_use]
pub fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    get(object, "labels")?.get(key)?.as_str()
}

#[must_use]
pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    get(object, "annotations")?.get(key)?.as_str()
}

pub fn finalizers(object: &Value) -> impl Iterator<Item = &str> {
    get(object, "finalizers")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

const TIME_PRINTER: DateTimePrinter = DateTimePrinter::new().precision(Some(0));

/// Formats a metadata timestamp: RFC 3339 in UTC, with second precision.
#[must_use]
pub fn time(now: Timestamp) -> String {
    TIME_PRINTER.timestamp_to_string(&now)
}

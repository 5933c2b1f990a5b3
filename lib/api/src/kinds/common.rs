//! Helpers that several kinds share: table columns, ages and defaulting.

use jiff::Timestamp;
use serde_json::{Map, Value};

pub use crate::object::{items, items_mut, restore_field};
use crate::{duration, object::text, strategy::Column};

pub const NAME: Column = Column {
    name: "Name",
    type_: "string",
    format: "name",
    priority: 0,
    description: "Name of the object, unique within its namespace and kind.",
};
pub const AGE: Column = column("Age", "string", 0, "Time since the object was created.");

/// Defines a table column with no format.
pub const fn column(
    name: &'static str,
    type_: &'static str,
    priority: i32,
    description: &'static str,
) -> Column {
    Column { name, type_, format: "", priority, description }
}

/// The cell for the Name column.
pub fn name(object: &Value) -> Value {
    Value::from(text(object, "/metadata/name"))
}

/// The cell for the Age column.
pub fn age(object: &Value, now: Timestamp) -> Value {
    Value::from(duration::since(text(object, "/metadata/creationTimestamp"), now))
}

/// Sets a field if it is absent.
pub fn default(object: &mut Map<String, Value>, field: &str, value: impl Into<Value>) {
    if !object.contains_key(field) {
        object.insert(field.to_owned(), value.into());
    }
}

/// Sets a string field if it is absent or empty. Some fields are serialized even when they are
/// empty.
pub fn default_if_empty(object: &mut Map<String, Value>, field: &str, value: &str) {
    if object.get(field).is_none_or(|text| text == "") {
        object.insert(field.to_owned(), value.into());
    }
}

/// Returns the map in `field`, creating it if it is absent.
pub fn ensure_map<'a>(object: &'a mut Value, field: &str) -> Option<&'a mut Map<String, Value>> {
    let object = object.as_object_mut()?;
    object.entry(field).or_insert_with(|| Value::Object(Map::new())).as_object_mut()
}

/// Joins `parts` with commas, or returns `<none>` if the result is empty.
pub fn join_or_none(parts: impl IntoIterator<Item = String>) -> String {
    let text = parts.into_iter().collect::<Vec<_>>().join(",");
    if text.is_empty() { "<none>".into() } else { text }
}

/// Formats a map as `a=b,c=d`, or as `<none>` if it is empty.
pub fn format_map(value: Option<&Value>) -> String {
    let pair =
        |(key, value): (&String, &Value)| format!("{key}={}", value.as_str().unwrap_or_default());
    join_or_none(value.and_then(Value::as_object).into_iter().flatten().map(pair))
}

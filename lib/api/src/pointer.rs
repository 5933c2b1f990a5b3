//! Access to parts of a decoded object by JSON pointer (RFC 6901).
//!
//! `Value::pointer` copies each segment twice to unescape it, and defaulting and validation resolve
//! hundreds of segments per write.

use std::borrow::Cow;

use serde_json::Value;

/// JSON pointer lookup that allocates only for pointers with escapes.
pub trait Pointer {
    /// Returns the value at a pointer such as `/spec/containers/0`. The empty pointer selects the
    /// root.
    fn at(&self, pointer: &str) -> Option<&Value>;

    /// Mutable version of `at`.
    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value>;
}

impl Pointer for Value {
    fn at(&self, pointer: &str) -> Option<&Value> {
        segments(pointer)?.try_fold(self, |outer, segment| match outer {
            Value::Array(items) => items.get(index(&segment)?),
            other => other.get(&*segment),
        })
    }

    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value> {
        segments(pointer)?.try_fold(self, |outer, segment| match outer {
            Value::Array(items) => items.get_mut(index(&segment)?),
            other => other.get_mut(&*segment),
        })
    }
}

/// Splits a pointer into unescaped segments, or returns `None` if it is invalid.
fn segments(pointer: &str) -> Option<impl Iterator<Item = Cow<'_, str>>> {
    let has_escapes = pointer.contains('~');
    let mut segments = pointer.split('/');
    let unescaped = move |segment| {
        if has_escapes {
            str::replace(segment, "~1", "/").replace("~0", "~").into()
        } else {
            segment.into()
        }
    };
    (segments.next() == Some("")).then(|| segments.map(unescaped))
}

/// Parses an array index, rejecting leading zeros and `+`.
fn index(segment: &str) -> Option<usize> {
    segment.parse().ok().filter(|_| segment == "0" || !segment.starts_with(['0', '+']))
}

/// Returns the string at a JSON pointer, or the empty string.
#[must_use]
pub fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the value at a dot-separated path such as `spec.nodeName`, or null if it is absent.
#[must_use]
pub fn field<'a>(object: &'a Value, path: &str) -> &'a Value {
    // Most validation lookups have one segment and find nothing, so setting up `split` would cost
    // more than the lookup.
    let mut outer = object;
    let mut rest = path;
    while let Value::Object(members) = outer {
        let Some(dot) = rest.bytes().position(|byte| byte == b'.') else {
            return members.get(rest).unwrap_or(&Value::Null);
        };
        (outer, rest) = (members.get(&rest[..dot]).unwrap_or(&Value::Null), &rest[dot + 1..]);
    }
    &Value::Null
}

/// Iterates over the list at a JSON pointer. Empty if there is no list.
pub fn items<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    object.at(pointer).and_then(Value::as_array).into_iter().flatten()
}

/// Mutable version of `items`.
pub fn items_mut<'a>(object: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    object.at_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Resets a field of `new` to its value in `old`, discarding any change.
pub fn restore_field(new: &mut Value, old: &Value, field: &str) {
    let Some(object) = new.as_object_mut() else { return };
    match old.get(field) {
        Some(value) if object.get(field) == Some(value) => None,
        Some(value) => object.insert(field.to_owned(), value.clone()),
        None => object.remove(field),
    };
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn pointer_lookup_matches_serde_json(pointer in "a?(/(a|b|0|1|01|\\+1|~0|~1|~01|)){0,3}") {
            let mut value = json!({
                "a": [{"b": 1}, {"": 2}],
                "b": {"0": 3, "~": 4, "/": 5, "~1": 6},
                "": {"a": null},
            });
            let expected = value.pointer(&pointer).cloned();
            prop_assert_eq!(value.at(&pointer), expected.as_ref());
            prop_assert_eq!(value.at_mut(&pointer).cloned(), expected);
        }
    }
}

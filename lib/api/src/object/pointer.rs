//! Access to parts of a decoded object by JSON pointer (RFC 6901).
//!
//! `Value::pointer` copies each segment twice to unescape it, and defaulting and validation resolve hundreds of segments per
//! write.

use std::borrow::Cow;

use serde_json::Value;

/// Finds parts of a value.
pub trait Pointer {
    /// The part at a pointer such as `/spec/containers/0`; the whole for an empty one.
    fn at(&self, pointer: &str) -> Option<&Value>;

    /// The same, to change it.
    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value>;
}

impl Pointer for Value {
    fn at(&self, pointer: &str) -> Option<&Value> {
        steps(pointer)?.try_fold(self, |outer, step| match outer {
            Value::Array(items) => items.get(index(&step)?),
            other => other.get(&*step),
        })
    }

    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value> {
        steps(pointer)?.try_fold(self, |outer, step| match outer {
            Value::Array(items) => items.get_mut(index(&step)?),
            other => other.get_mut(&*step),
        })
    }
}

/// `None` for what is no pointer.
fn steps(pointer: &str) -> Option<impl Iterator<Item = Cow<'_, str>>> {
    let has_escapes = pointer.contains('~');
    let mut steps = pointer.split('/');
    let unescaped = move |step| if has_escapes { str::replace(step, "~1", "/").replace("~0", "~").into() } else { step.into() };
    (steps.next() == Some("")).then(|| steps.map(unescaped))
}

/// An index has one spelling.
fn index(step: &str) -> Option<usize> {
    step.parse().ok().filter(|_| step == "0" || !step.starts_with(['0', '+']))
}

/// Text at a JSON pointer; empty where there is none.
#[must_use]
pub fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The part at a path of fields such as `spec.nodeName`; null where there is none.
#[must_use]
pub fn field<'a>(object: &'a Value, path: &str) -> &'a Value {
    // Most that checks ask for is absent, and one step away: `split` would take longer to begin than that.
    let (mut outer, mut rest) = (object, path);
    while let Value::Object(members) = outer {
        let Some(dot) = rest.bytes().position(|byte| byte == b'.') else { return members.get(rest).unwrap_or(&Value::Null) };
        (outer, rest) = (members.get(&rest[..dot]).unwrap_or(&Value::Null), &rest[dot + 1..]);
    }
    &Value::Null
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn a_pointer_finds_what_the_standard_says(pointer in "a?(/(a|b|0|1|01|\\+1|~0|~1|~01|)){0,3}") {
            let mut value = json!({"a": [{"b": 1}, {"": 2}], "b": {"0": 3, "~": 4, "/": 5, "~1": 6}, "": {"a": null}});
            let expected = value.pointer(&pointer).cloned();
            prop_assert_eq!(value.at(&pointer), expected.as_ref());
            prop_assert_eq!(value.at_mut(&pointer).cloned(), expected);
        }
    }
}

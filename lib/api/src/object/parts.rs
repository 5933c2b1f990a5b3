//! Partial decoding of objects.
//!
//! Takes an object's JSON and a set of fields and subfields, and returns an object with only those.
//! The rest is only checked to be valid JSON, without allocating: selectors need just nine short
//! strings from a whole pod.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize,
    de::{
        DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
    },
};
use serde_json::{Map, Value};

use super::{ObjectError, SectionName};

/// Selects the fields to decode. A path is dot-separated, such as `spec.nodeName`, and applies to
/// every item of a list, as in `spec.containers.name`.
#[derive(Clone, Copy, Debug)]
pub enum Parts<'a> {
    /// Only the fields at these paths, given as several lists.
    Only(&'a [&'a [&'a str]]),
    /// Everything except the field at this path.
    AllBut(&'a str),
}

/// How much of a field to decode.
enum Selection<'a> {
    Entire,
    /// Only the selected subfields, whose paths start with this prefix.
    Partial(&'a str),
    Nothing,
}

impl<'a> Parts<'a> {
    /// Decodes the selected fields.
    ///
    /// # Errors
    /// The input is not a JSON object, or a path descends into a scalar.
    pub fn decode(self, object: &[u8]) -> Result<Value, ObjectError> {
        let malformed = |error: &dyn fmt::Display| ObjectError::Malformed(error.to_string());
        let mut parser = serde_json::Deserializer::from_str(
            str::from_utf8(object).map_err(|error| malformed(&error))?,
        );
        let decoded = Fields { parts: self, prefix: "" }.deserialize(&mut parser);
        decoded.and_then(|value| parser.end().map(|()| value)).map_err(|error| malformed(&error))
    }

    /// Whether any field of a section is selected.
    pub(super) fn reads(self, section: SectionName) -> bool {
        let selection = match section {
            SectionName::Metadata => self.selection("", "metadata"),
            SectionName::Spec => self.selection("", "spec"),
            SectionName::Status => self.selection("", "status"),
            SectionName::ManagedFields => match self.selection("", "metadata") {
                Selection::Partial(prefix) => self.selection(prefix, "managedFields"),
                metadata => metadata,
            },
        };
        !matches!(selection, Selection::Nothing)
    }

    /// `prefix` is the path of the enclosing object: empty at the root, otherwise a path
    /// with a trailing dot.
    fn selection(self, prefix: &str, name: &str) -> Selection<'a> {
        let end = prefix.len() + name.len();
        let match_path = |path: &'a str| {
            let selected = match path.as_bytes().get(end) {
                None if path.len() == end => Selection::Entire,
                Some(b'.') => Selection::Partial(&path[..=end]),
                _ => return None,
            };
            path.strip_prefix(prefix)?.starts_with(name).then_some(selected)
        };
        match self {
            Self::Only(lists) => lists
                .iter()
                .copied()
                .flatten()
                .find_map(|path| match_path(path))
                .unwrap_or(Selection::Nothing),
            Self::AllBut(path) => match match_path(path) {
                Some(Selection::Entire) => Selection::Nothing,
                nested => nested.unwrap_or(Selection::Entire),
            },
        }
    }
}

/// A field name, borrowed unless it contains escapes.
#[derive(Deserialize)]
pub(crate) struct Name<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// Deserializes the selected fields of the object at `prefix`.
#[derive(Clone, Copy)]
struct Fields<'a> {
    parts: Parts<'a>,
    prefix: &'a str,
}

impl<'de> DeserializeSeed<'de> for Fields<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        if self.prefix.is_empty() {
            return Err(A::Error::invalid_type(Unexpected::Seq, &self));
        }
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(Name(name)) = fields.next_key()? {
            let value = match self.parts.selection(self.prefix, &name) {
                Selection::Entire => fields.next_value()?,
                Selection::Partial(prefix) => fields.next_value_seed(Fields { prefix, ..self })?,
                Selection::Nothing => {
                    fields.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            kept.insert(name.into_owned(), value);
        }
        Ok(Value::Object(kept))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    const OBJECT: &[u8] = br#"{"a":{"b":{"c":1},"bc":2,"d":[3]},"ab":4,"b":5,"\u0065":6,"f":null}"#;

    #[test]
    fn only_selected_fields_are_decoded() {
        let only = Parts::Only(&[&["a.b", "e"], &["a.d", "f.g", "h.i"]]).decode(OBJECT).unwrap();
        assert_eq!(only, json!({"a": {"b": {"c": 1}, "d": [3]}, "e": 6, "f": null}));
        let rest = Parts::AllBut("a.b").decode(OBJECT).unwrap();
        assert_eq!(rest, json!({"a": {"bc": 2, "d": [3]}, "ab": 4, "b": 5, "e": 6, "f": null}));
    }

    #[test]
    fn path_applies_to_every_list_item() {
        let object =
            br#"{"a":{"b":[{"c":{"d":1,"e":2},"f":3},{"f":4},null]},"x":{"b":[{"c":{"d":5}}]}}"#;
        assert_eq!(
            Parts::Only(&[&["a.b.c.d"]]).decode(object).unwrap(),
            json!({"a": {"b": [{"c": {"d": 1}}, {}, null]}})
        );
    }

    #[test]
    fn skipped_fields_must_still_be_valid_json() {
        for broken in [&br#"{"x":[1,}"#[..], b"{} {}", b"[]", b"{\"x\":\"\xff\"}", br#"{"a":1}"#] {
            assert!(Parts::Only(&[&["a.b"]]).decode(broken).is_err(), "{}", broken.escape_ascii());
        }
    }
}

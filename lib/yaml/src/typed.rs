//! Deserializes a configuration file into a typed value. Errors include the path of the invalid
//! key. Pure.
//!
//! As in Go, null decodes to an empty string, list, map or struct, or to false. Unlike in
//! Kubernetes, a string field also accepts an unquoted number or boolean and receives its source
//! text. Released Kontiki versions write and accept such files, and the name of an encryption key,
//! for example, must not change from `01` to `1`.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{
        self, DeserializeOwned, DeserializeSeed, IgnoredAny, IntoDeserializer, MapAccess,
        SeqAccess, Unexpected, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
};
use serde_json::{Map, Value};

use super::{decode, parse_first, to_utf8, unmarshal_error};
use crate::DecodeError;

/// A syntax error with its line, or an invalid value with its key.
#[derive(Debug)]
pub struct Error {
    /// Path of the invalid key, such as `rules[0].level`; empty for the whole document.
    key: String,
    message: String,
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        de::Error::custom(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.key.is_empty() { "" } else { ": " };
        write!(formatter, "{}{separator}{}", self.key, self.message)
    }
}

impl std::error::Error for Error {}

impl de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self { key: String::new(), message: message.to_string() }
    }
}

/// Deserializes the first document. The last of duplicate keys wins.
pub fn from_slice<T: DeserializeOwned>(text: &[u8]) -> Result<T, Error> {
    let document = decode(text)?;
    T::deserialize(Field { value: &document.value, path: Vec::new(), text })
}

/// Like [`from_slice`], for the files that Kubernetes decodes strictly.
///
/// # Errors
/// Fails like [`from_slice`], and also on duplicate keys.
pub fn from_slice_strict<T: DeserializeOwned>(text: &[u8]) -> Result<T, Error> {
    let document = decode(text)?;
    if !document.duplicate_keys.is_empty() {
        return Err(de::Error::custom(unmarshal_error(&document.duplicate_keys)));
    }
    T::deserialize(Field { value: &document.value, path: Vec::new(), text })
}

#[derive(Clone, Copy)]
enum PathSegment<'a> {
    Key(&'a str),
    Index(usize),
}

/// A decoded value and its position in the file `text`.
struct Field<'a> {
    value: &'a Value,
    path: Vec<PathSegment<'a>>,
    text: &'a [u8],
}

impl<'a> Field<'a> {
    fn child(&self, segment: PathSegment<'a>, value: &'a Value) -> Self {
        Self { value, path: self.path.iter().copied().chain([segment]).collect(), text: self.text }
    }

    /// Adds this field's key to an error, unless a nested field has added its own.
    fn locate(&self, mut error: Error) -> Error {
        if error.key.is_empty() {
            let segments = self.path.iter().enumerate().map(|(depth, segment)| match segment {
                PathSegment::Key(key) if depth == 0 => (*key).to_owned(),
                PathSegment::Key(key) => format!(".{key}"),
                PathSegment::Index(index) => format!("[{index}]"),
            });
            error.key = segments.collect();
        }
        error
    }

    /// Returns the scalar's source text, or `None` if the value comes from a merge key.
    fn source_text(&self) -> Option<String> {
        let text = to_utf8(self.text).ok()?;
        parse_first(&text, ScalarAt(&self.path)).ok().flatten()
    }

    fn visit_or<'de, V: Visitor<'de>>(
        self,
        if_null: &Value,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let value = if self.value.is_null() { if_null } else { self.value };
        Field { value, path: self.path, text: self.text }.deserialize_any(visitor)
    }
}

impl IntoDeserializer<'_, Error> for Field<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Field<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let result: Result<V::Value, Error> = match self.value {
            Value::Array(items) => {
                let items = items
                    .iter()
                    .enumerate()
                    .map(|(index, item)| self.child(PathSegment::Index(index), item));
                visitor.visit_seq(SeqDeserializer::<_, Error>::new(items))
            }
            Value::Object(members) => {
                let members = members
                    .iter()
                    .map(|(key, value)| (key.as_str(), self.child(PathSegment::Key(key), value)));
                visitor.visit_map(MapDeserializer::<_, Error>::new(members))
            }
            scalar => scalar.clone().deserialize_any(visitor).map_err(de::Error::custom),
        };
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if matches!(self.value, Value::Bool(_) | Value::Number(_))
            && let Some(text) = self.source_text()
        {
            return visitor.visit_string::<Error>(text).map_err(|error| self.locate(error));
        }
        self.visit_or(&Value::String(String::new()), visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit_or(&Value::Bool(false), visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit_or(&Value::Array(Vec::new()), visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // Reject lists, because a derived `Deserialize` implementation would accept a list as the
        // struct's field values.
        if self.value.is_array() {
            return Err(self.locate(de::Error::invalid_type(Unexpected::Seq, &visitor)));
        }
        self.visit_or(&Value::Object(Map::new()), visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.value
            .clone()
            .deserialize_enum(name, variants, visitor)
            .map_err(|error| self.locate(de::Error::custom(error)))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier
        ignored_any
    }
}

/// Finds the text of the scalar at a path.
struct ScalarAt<'a>(&'a [PathSegment<'a>]);

impl<'de> DeserializeSeed<'de> for ScalarAt<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        if self.0.is_empty() {
            String::deserialize(deserializer).map(Some)
        } else {
            deserializer.deserialize_any(self)
        }
    }
}

impl<'de> Visitor<'de> for ScalarAt<'_> {
    type Value = Option<String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list or a map")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Option<String>, A::Error> {
        let [PathSegment::Index(index), rest @ ..] = self.0 else { return Ok(None) };
        for _ in 0..*index {
            items.next_element::<IgnoredAny>()?;
        }
        let found = items.next_element_seed(ScalarAt(rest))?.flatten();
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Option<String>, A::Error> {
        let [PathSegment::Key(expected), rest @ ..] = self.0 else { return Ok(None) };
        let mut found = None;
        while let Some(key) = members.next_key::<String>()? {
            if key == *expected {
                found = members.next_value_seed(ScalarAt(rest))?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Entry {
        name: String,
        enabled: bool,
        mode: Option<u32>,
        items: Vec<Entry>,
    }

    fn parse(text: &str) -> Result<Entry, String> {
        from_slice_strict(text.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn fields_follow_yaml_1_1_and_null_decodes_to_the_empty_value() {
        let expected = Entry { enabled: true, mode: Some(0o644), ..Entry::default() };
        assert_eq!(parse("<<: {enabled: yes}\nmode: 0644\n---\n"), Ok(expected));
        for empty in ["", "{name: null, enabled: null, mode: null, items: null}"] {
            assert_eq!(parse(empty), Ok(Entry::default()));
        }
    }

    #[test]
    fn string_fields_keep_the_source_text_of_unquoted_numbers_and_booleans() {
        for name in ["no", "True", "01", "1_000", "1.10", "0x10"] {
            assert_eq!(
                parse(&format!("items: [{{}}, {{name: {name}, mode: 1}}, {{}}]")).unwrap().items[1]
                    .name,
                name
            );
        }
    }

    #[test]
    fn errors_name_the_key_or_the_line() {
        for (text, expected) in [
            ("items: [{enabled: 'yes'}]", "items[0].enabled: invalid type: string"),
            ("items: [{other: 1}]", "items[0]: unknown field `other`"),
            ("items: [[a]]", "items[0]: invalid type: sequence"),
            ("name: a\nname: b", "line 2: key \"name\" already set"),
            ("name: a\nmode: b: c", "line 2"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}

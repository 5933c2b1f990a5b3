//! Parses arbitrary JSON and records each duplicate field.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value, map::Entry};

use crate::path::Path;

/// Limit on reported duplicate fields.
const DUPLICATES_MAX: usize = 100;
/// 2^53, up to which an `f64` represents every integer exactly.
const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

/// Parses JSON. For a duplicate field the last value wins, and a warning in Kubernetes' format is
/// returned.
pub(crate) fn parse(text: &[u8]) -> serde_json::Result<(Value, Vec<String>)> {
    parse_with(text, false)
}

/// Like [`parse`]. With `keeps_floats`, `1.0` does not become an integer.
pub(crate) fn parse_with(
    text: &[u8],
    keeps_floats: bool,
) -> serde_json::Result<(Value, Vec<String>)> {
    let mut duplicates = Vec::new();
    let mut parser = serde_json::Deserializer::from_slice(text);
    let value = Walk { duplicates: &mut duplicates, path: Path::ROOT, keeps_floats }
        .deserialize(&mut parser)?;
    parser.end()?;
    Ok((value, duplicates))
}

struct Walk<'a> {
    duplicates: &'a mut Vec<String>,
    path: Path<'a>,
    keeps_floats: bool,
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    /// Converts integral floats such as `1.0` to integers.
    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        if !self.keeps_floats && value.fract() == 0.0 && value.abs() < EXACT_INTEGER_MAX {
            return Ok((value as i64).into());
        }
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element_seed(Walk {
            duplicates: self.duplicates,
            path: Path::Index(&self.path, items.len()),
            ..self
        })? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut members = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            let value = map.next_value_seed(Walk {
                duplicates: self.duplicates,
                path: Path::Field(&self.path, &name),
                ..self
            })?;
            match members.entry(name) {
                Entry::Vacant(entry) => drop(entry.insert(value)),
                Entry::Occupied(mut entry) => {
                    if self.duplicates.len() < DUPLICATES_MAX {
                        self.duplicates.push(format!(
                            "duplicate field \"{}\"",
                            Path::Field(&self.path, entry.key())
                        ));
                    }
                    entry.insert(value);
                }
            }
        }
        Ok(Value::Object(members))
    }
}

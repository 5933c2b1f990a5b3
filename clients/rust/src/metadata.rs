//! Decodes an object's metadata without parsing the JSON after it. API servers write the metadata
//! first, so this skips most of a pod.

use std::fmt;

use serde::de::{DeserializeOwned, Deserializer as _, Error, IgnoredAny, MapAccess, Visitor};

/// Decodes the top-level `metadata` field. The JSON after it is not parsed.
///
/// # Errors
/// The input is not an object, or its metadata is missing or does not match `T`.
pub fn decode<T: DeserializeOwned>(object: &[u8]) -> Result<T, serde_json::Error> {
    let mut metadata = None;
    // Stopping early makes the parser report an unterminated object, which is ignored.
    let result = serde_json::Deserializer::from_str(as_utf8(object)?)
        .deserialize_map(UpToMetadata(&mut metadata));
    metadata.ok_or_else(|| result.err().unwrap_or_else(|| Error::missing_field("metadata")))
}

/// A released name of [`decode`].
#[doc(hidden)]
pub fn of<T: DeserializeOwned>(object: &[u8]) -> Result<T, serde_json::Error> {
    decode(object)
}

/// Validates UTF-8 in one pass, which is faster than validating each string during parsing.
pub(crate) fn as_utf8(json: &[u8]) -> Result<&str, serde_json::Error> {
    str::from_utf8(json).map_err(Error::custom)
}

#[derive(serde::Deserialize)]
#[serde(field_identifier, rename_all = "camelCase")]
enum Field {
    Metadata,
    #[serde(other)]
    Other,
}

struct UpToMetadata<'a, T>(&'a mut Option<T>);

impl<'de, T: DeserializeOwned> Visitor<'de> for UpToMetadata<'_, T> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(field) = fields.next_key()? {
            if let Field::Metadata = field {
                *self.0 = Some(fields.next_value()?);
                break;
            }
            fields.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use super::*;

    fn name(object: &str) -> Result<String, String> {
        decode::<BTreeMap<String, String>>(object.as_bytes())
            .map(|metadata| metadata["name"].clone())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn top_level_metadata_is_found_at_any_position() {
        assert_eq!(name(r#"{"kind":"Pod","metadata":{"name":"a"},"spec":{}}"#).unwrap(), "a");
        assert_eq!(
            name(r#"{"spec":{"metadata":{"name":"inner"}}, "metadata": {"name":"a"} }"#).unwrap(),
            "a"
        );
        assert!(
            name(r#"{"spec":{"metadata":{"name":"inner"}}}"#)
                .unwrap_err()
                .contains("missing field `metadata`")
        );
        assert!(name(r#"{"metadata":{"name":1}}"#).unwrap_err().contains("invalid type"));
        assert!(name(r#"{"metadata":{"name":"a""#).unwrap_err().contains("EOF"));
        assert!(name("[]").unwrap_err().contains("an object"));
    }
}

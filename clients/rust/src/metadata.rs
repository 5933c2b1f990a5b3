//! Decodes only the metadata of an object's JSON and stops there: API servers write it first, and the rest is most of a pod.

use std::fmt;

use serde::de::{DeserializeOwned, Deserializer as _, Error, IgnoredAny, MapAccess, Visitor};

/// Decodes it. Whether the rest is JSON is not found out.
///
/// # Errors
/// It is no object, or has no metadata of that shape.
pub fn of<T: DeserializeOwned>(object: &[u8]) -> Result<T, serde_json::Error> {
    let mut found = None;
    // The parser misses the end of an object that was left early: that is no error here.
    let ended = serde_json::Deserializer::from_str(text(object)?).deserialize_map(UpToMetadata(&mut found));
    found.ok_or_else(|| ended.err().unwrap_or_else(|| Error::missing_field("metadata")))
}

/// Bytes as the text that JSON is. Checked as a whole that takes less time than word by word while it is parsed.
pub(crate) fn text(json: &[u8]) -> Result<&str, serde_json::Error> {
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
        of::<BTreeMap<String, String>>(object.as_bytes()).map(|found| found["name"].clone()).map_err(|error| error.to_string())
    }

    #[test]
    fn metadata_is_found_wherever_it_stands_and_only_at_the_top() {
        assert_eq!(name(r#"{"kind":"Pod","metadata":{"name":"a"},"spec":{}}"#).unwrap(), "a");
        assert_eq!(name(r#"{"spec":{"metadata":{"name":"inner"}}, "metadata": {"name":"a"} }"#).unwrap(), "a");
        assert!(name(r#"{"spec":{"metadata":{"name":"inner"}}}"#).unwrap_err().contains("missing field `metadata`"));
        assert!(name(r#"{"metadata":{"name":1}}"#).unwrap_err().contains("invalid type"));
        assert!(name(r#"{"metadata":{"name":"a""#).unwrap_err().contains("EOF"));
        assert!(name("[]").unwrap_err().contains("an object"));
    }
}

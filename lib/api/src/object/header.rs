//! The few fields of an object that selectors and lists read.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use super::{ObjectError, Parts};

/// Decoded metadata, kept beside the bytes in caches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Header {
    pub labels: Labels,
    /// Whether `deletionTimestamp` is set.
    #[serde(rename = "deletionTimestamp", deserialize_with = "is_present")]
    pub is_deleting: bool,
}

fn is_present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Option::<IgnoredAny>::deserialize(deserializer).map(|value| value.is_some())
}

/// Terminates each key and value in [`Labels`]. Valid labels cannot contain it.
const TERMINATOR: char = '\0';

/// Labels, sorted by key; one allocation for all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels(Box<str>);

impl Labels {
    /// Looks up a label by linear search.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().find(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// All labels in order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut strings = self.0.split_terminator(TERMINATOR);
        std::iter::from_fn(move || strings.next().zip(strings.next()))
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LabelsVisitor;
        impl<'de> Visitor<'de> for LabelsVisitor {
            type Value = Labels;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a map of strings")
            }

            fn visit_unit<E>(self) -> Result<Labels, E> {
                Ok(Labels::default())
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Labels, A::Error> {
                let mut labels: Vec<(String, String)> =
                    Vec::with_capacity(map.size_hint().unwrap_or(4));
                while let Some(entry) = map.next_entry()? {
                    labels.push(entry);
                }
                labels.sort();
                let mut packed = String::with_capacity(
                    labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum(),
                );
                for string in labels.iter().flat_map(|(key, value)| [key, value]) {
                    // Replace NULs, so that a label written directly to the store cannot be misread
                    // as other labels.
                    packed.extend(string.chars().map(|character| {
                        if character == TERMINATOR {
                            char::REPLACEMENT_CHARACTER
                        } else {
                            character
                        }
                    }));
                    packed.push(TERMINATOR);
                }
                Ok(Labels(packed.into()))
            }
        }
        deserializer.deserialize_any(LabelsVisitor)
    }
}

impl Header {
    /// Decodes the header and the fields at `paths` (see [`Parts`]) from an object's JSON.
    pub fn decode(object: &[u8], paths: &[&str]) -> Result<(Self, Value), ObjectError> {
        let mut fields = Parts::Only(&[&["metadata.labels", "metadata.deletionTimestamp"], paths])
            .decode(object)?;
        let header = fields
            .get_mut("metadata")
            .map(Value::take)
            .map_or_else(|| Ok(Self::default()), Self::deserialize);
        Ok((header.map_err(|error| ObjectError::Malformed(error.to_string()))?, fields))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn field_selector_values_match_between_partial_and_full_decode() {
        let spec = serde_json::json!({
            "nodeName": "n",
            "restartPolicy": "Never",
            "schedulerName": "s",
            "serviceAccountName": "a",
            "hostNetwork": true,
            "unschedulable": true,
            "clusterIP": "10.0.0.1",
            "type": "NodePort",
            "signerName": "x",
            "driver": "d",
        });
        let status = serde_json::json!({
            "phase": "Up",
            "podIP": "10.1.0.1",
            "nominatedNodeName": "m",
            "replicas": 2,
            "succeeded": 3,
        });
        let involved = serde_json::json!({
            "kind": "K",
            "namespace": "b",
            "name": "c",
            "uid": "u",
            "apiVersion": "v",
            "resourceVersion": "1",
            "fieldPath": "f",
        });
        let object = serde_json::json!({
            "spec": spec,
            "status": status,
            "involvedObject": involved,
            "type": "t",
            "reason": "r",
            "reportingComponent": "p",
            "source": {"component": "k"},
        });
        for strategy in crate::registry::all().iter().map(|resource| resource.stored().strategy) {
            let (_, fields) =
                Header::decode(object.to_string().as_bytes(), strategy.selector_paths()).unwrap();
            for path in strategy.selectable_fields() {
                let from_full_object = strategy.field_value(&object, path);
                // `status.podIPs` is not a string. Kubernetes accepts the selector, but its value
                // is always empty.
                assert!(
                    !from_full_object.is_empty() || *path == "status.podIPs",
                    "the object lacks {path}"
                );
                assert_eq!(strategy.field_value(&fields, path), from_full_object, "{path}");
            }
        }
    }

    #[test]
    fn nul_in_label_value_does_not_create_other_labels() {
        let labels: Labels =
            serde_json::from_str(r#"{"z": "", "a": "x\u0000b\u0000y", "e": ""}"#).unwrap();
        assert_eq!(["e", "z", "b"].map(|key| labels.get(key)), [Some(""), Some(""), None]);
    }

    #[test]
    fn reads_metadata_and_skips_the_rest() {
        let (header, fields) = Header::decode(
            br#"{"kind":"Pod","spec":{"x":[1,{"y":null}]},"metadata":{"name":"a","namespace":"b","labels":{"z":"1","a":"2"},
                "deletionTimestamp":"2026-01-01T00:00:00Z","unknown":{}}}"#,
            &["kind"],
        )
        .unwrap();
        assert_eq!(header.labels.get("z"), Some("1"));
        assert_eq!(header.labels.get("x"), None);
        assert_eq!(header.labels.iter().map(|(key, _)| key).collect::<Vec<_>>(), ["a", "z"]);
        assert!(header.is_deleting);
        assert_eq!((&fields["kind"], &fields["spec"]), (&"Pod".into(), &Value::Null));
        let (plain, _) =
            Header::decode(br#"{"metadata":{"labels":null,"deletionTimestamp":null}}"#, &[])
                .unwrap();
        assert_eq!(plain, Header::default());
    }
}

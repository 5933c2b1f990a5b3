//! Lenient decoding. An object that fails to decode is missing from its cache, so a field's type
//! must accept every value that the API server can store.

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

/// Decodes a field, or returns its default if the value is null or malformed.
pub fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(deserializer)?).unwrap_or_default())
}

/// For `skip_serializing_if` on a counter that the API omits when zero.
pub fn is_zero(count: &i64) -> bool {
    *count == 0
}

/// Defines an enum for a string field whose unrecognized values must be preserved, because the
/// field is written back, compared or displayed. Each variant is spelled as its name.
macro_rules! open_enum {
    ($(#[$doc:meta])* $name:ident { $($variant:ident),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($variant,)+
            /// An unrecognized value; empty if the field is absent.
            Other(String),
        }

        impl $name {
            #[must_use]
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => stringify!($variant),)+
                    Self::Other(text) => text,
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, formatter: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                formatter.write_str(self.as_str())
            }
        }

        impl ::serde::Serialize for $name {
            fn serialize<S: ::serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $name {
            fn deserialize<D: ::serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let text = <String as ::serde::Deserialize>::deserialize(input)?;
                Ok(match text.as_str() {
                    $(stringify!($variant) => Self::$variant,)+
                    _ => Self::Other(text),
                })
            }
        }
    };
}
pub(crate) use open_enum;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::model::{ConditionStatus, PodPhase, UpdateStrategy, Workload};

    #[test]
    fn open_enum_preserves_unrecognized_values() {
        for text in ["True", "Unknown", "", "Maybe"] {
            let status: ConditionStatus = serde_json::from_value(json!(text)).unwrap();
            assert_eq!(json!(status), text);
        }
    }

    #[test]
    fn empty_and_unrecognized_phases_decode() {
        let phases: [PodPhase; 3] = serde_json::from_str(r#"["", "Running", "Paused"]"#).unwrap();
        assert_eq!(phases, [PodPhase::Unset, PodPhase::Running, PodPhase::Unknown]);
    }

    #[test]
    fn null_and_malformed_fields_decode_as_defaults() {
        let status =
            json!({"replicas": 2, "readyReplicas": null, "conditions": [7, {"type": "A"}]});
        let workload = json!({"spec": {"strategy": null}, "status": status});
        let workload: Workload = serde_json::from_value(workload).unwrap();
        assert_eq!(workload.spec.strategy, UpdateStrategy::default());
        assert_eq!(workload.status.replicas, 2);
        assert_eq!(workload.status.conditions.len(), 1);
    }
}

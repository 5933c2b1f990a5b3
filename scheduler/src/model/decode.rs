//! Lenient decoding of typed fields from a JSON value.
//!
//! An object that fails to decode drops out of the cache. A field that is absent, null or malformed
//! therefore takes its default, and does not affect the other fields.

use kontiki_api::selector::LabelSelector;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use super::Meta;

/// An API object, with projections of its spec and status.
#[derive(Default, Deserialize)]
#[serde(default, bound = "Spec: Default + DeserializeOwned, Status: Default + DeserializeOwned")]
pub struct Object<Spec, Status = IgnoredAny> {
    #[serde(deserialize_with = "lenient")]
    pub metadata: Meta,
    #[serde(deserialize_with = "lenient")]
    pub spec: Spec,
    #[serde(deserialize_with = "lenient")]
    pub status: Status,
}

pub fn decode<T: Default + DeserializeOwned>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

/// Deserializes a field, or returns its default. Only for types that are read with [`decode`]: a
/// streaming parser cannot continue after an error.
pub fn lenient<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// Deserializes a `LabelSelector`, or a plain map of labels as in a Service.
pub fn label_selector<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<LabelSelector>, D::Error> {
    let selector = Value::deserialize(deserializer)?;
    Ok(selector.is_object().then(|| LabelSelector::from_value(&selector)))
}

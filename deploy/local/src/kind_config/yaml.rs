//! YAML parsing that accepts byte order marks, UTF-16, empty documents and merge keys.

use anyhow::{Context, Result, bail};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use serde_norway::{Deserializer, Value as Yaml};

/// Decodes a file as UTF-8, or as UTF-16 if it starts with a UTF-16 byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16(&units).context("invalid UTF-16")
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            String::from_utf8(rest.to_vec()).context("save the file as UTF-8")
        }
    }
}

/// Parses the non-empty documents of a YAML stream, resolving merge keys (`<<`).
pub fn documents(text: &str) -> Result<Vec<Value>> {
    let mut documents = Vec::new();
    for document in Deserializer::from_str(text) {
        let mut document = Yaml::deserialize(document)?;
        document.apply_merge()?;
        if !document.is_null() {
            documents.push(serde_json::to_value(document)?);
        }
    }
    Ok(documents)
}

/// Deserializes a YAML stream that must contain exactly one non-empty document.
pub(super) fn single_document<T: DeserializeOwned>(text: &str) -> Result<T> {
    let mut non_empty = None;
    for (index, document) in Deserializer::from_str(text).enumerate() {
        let document = Yaml::deserialize(document).context("invalid YAML")?;
        if !document.is_null() && non_empty.replace((index, document)).is_some() {
            bail!("the file has several YAML documents; keep only the Cluster");
        }
    }
    let (index, document) = non_empty
        .context("the file is empty; it needs at least `kind: Cluster` and an `apiVersion`")?;
    let mut merged = document.clone();
    merged.apply_merge()?;
    // Deserialize from the original text if there are no merge keys, so that errors have the right
    // line numbers and a label value such as 1.10 keeps its spelling.
    match Deserializer::from_str(text).nth(index) {
        Some(original) if merged == document => Ok(T::deserialize(original)?),
        _ => Ok(serde_norway::from_str(&serde_norway::to_string(&merged)?)?),
    }
}

/// Whether a value has no content: null, an empty string, or a list or map of such values.
pub(super) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_empty),
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// A scalar as text; null is the empty string.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Parses a Boolean in any spelling that YAML 1.1 or Go's flag package accepts.
pub(super) fn boolean(value: &Value) -> Option<bool> {
    match text(value).to_lowercase().as_str() {
        "true" | "yes" | "on" | "y" | "t" | "1" => Some(true),
        "false" | "no" | "off" | "n" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// The items of a comma-separated list.
pub(super) fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

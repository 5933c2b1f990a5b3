//! Validates the type and the metadata of a document, and flattens Lists into their items. Performs
//! no I/O.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{Manifest, Source};
use crate::object::text;

/// Adds the objects of a document or of an item of a List.
pub fn flatten(source: Source, mut value: Value, manifests: &mut Vec<Manifest>) -> Result<()> {
    if value.is_null() {
        return Ok(());
    }
    validate(&value).with_context(|| format!("error validating {source}"))?;
    let kind = text(&value["kind"]).to_owned();
    // The kind of a custom resource may end with List too.
    let item_kind = kind
        .strip_suffix("List")
        .filter(|item_kind| item_kind.is_empty() || value.get("items").is_some());
    let Some(item_kind) = item_kind else {
        manifests.push(Manifest { source, value });
        return Ok(());
    };
    let items = match value["items"].take() {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        other => {
            bail!("error validating {source}: items: expected a list, found {}", describe(&other))
        }
    };
    for (index, mut item) in items.into_iter().enumerate() {
        // The API server omits the type from the items of a typed list.
        if item.is_object()
            && item["kind"].is_null()
            && item["apiVersion"].is_null()
            && !item_kind.is_empty()
        {
            item["kind"] = item_kind.into();
            item["apiVersion"] = value["apiVersion"].clone();
        }
        let separator = if source.item.is_empty() { "" } else { "." };
        flatten(
            Source { item: format!("{}{separator}items[{index}]", source.item), ..source.clone() },
            item,
            manifests,
        )?;
    }
    Ok(())
}

fn validate(object: &Value) -> Result<()> {
    ensure!(
        object.is_object(),
        "expected an object with apiVersion and kind, found {}",
        describe(object)
    );
    for field in ["apiVersion", "kind"] {
        expect_string(field, &object[field])?;
        ensure!(!text(&object[field]).is_empty(), "{field} not set");
    }
    let metadata = &object["metadata"];
    expect_map("metadata", metadata)?;
    for field in ["name", "generateName", "namespace"] {
        expect_string(&format!("metadata.{field}"), &metadata[field])?;
    }
    for field in ["labels", "annotations"] {
        expect_map(&format!("metadata.{field}"), &metadata[field])?;
        for (key, value) in metadata[field].as_object().into_iter().flatten() {
            expect_string(&format!("metadata.{field}.{key}"), value)?;
        }
    }
    Ok(())
}

fn expect_string(path: &str, value: &Value) -> Result<()> {
    let hint = if value.is_boolean() || value.is_number() { "; put it in quotes" } else { "" };
    ensure!(
        value.is_string() || value.is_null(),
        "{path}: expected a string, found {}{hint}",
        describe(value)
    );
    Ok(())
}

fn expect_map(path: &str, value: &Value) -> Result<()> {
    ensure!(
        value.is_object() || value.is_null(),
        "{path}: expected a map, found {}",
        describe(value)
    );
    Ok(())
}

fn describe(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(value) => format!("the boolean {value}"),
        Value::Number(value) => format!("the number {value}"),
        Value::String(_) => "a string".to_owned(),
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "a map".to_owned(),
    }
}

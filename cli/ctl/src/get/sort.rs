//! `--sort-by`: orders objects by the value of a JSONPath expression.

use std::cmp::Ordering;

use anyhow::{Result, bail, ensure};
use kontiki_api::quantity::Quantity;
use kontiki_proto::api;
use serde_json::Value;

use crate::{jsonpath::Template, object};

pub struct SortBy {
    source: String,
    path: Template,
}

/// A sort key. Keys of different types sort in variant order.
#[derive(PartialEq, PartialOrd)]
enum Key {
    Missing,
    Bool(bool),
    Number(f64),
    /// A string such as `500m` or `2Gi`.
    Quantity(Quantity),
    Text(String),
}

impl SortBy {
    pub fn parse(source: &str) -> Result<Self> {
        Ok(Self { source: source.to_owned(), path: Template::parse_relaxed(source)? })
    }

    pub fn sort_objects(&self, objects: &mut Vec<Value>) -> Result<()> {
        self.sort(objects, |object| self.key(object))
    }

    /// The rows must include their objects.
    pub fn sort_rows(&self, rows: &mut Vec<api::TableRow>) -> Result<()> {
        self.sort(rows, |row| self.key(&object::decode(row.object.as_ref())?))
    }

    fn sort<T>(&self, items: &mut Vec<T>, key: impl Fn(&T) -> Result<Key>) -> Result<()> {
        let keys = items.iter().map(key).collect::<Result<Vec<_>>>()?;
        let is_found = keys.is_empty() || keys.iter().any(|key| *key != Key::Missing);
        ensure!(
            is_found,
            "couldn't find any field with path {:?} in the list of objects",
            self.source
        );
        let mut keyed: Vec<_> = keys.into_iter().zip(items.drain(..)).collect();
        // JSON has no NaN.
        keyed.sort_by(|left, right| left.0.partial_cmp(&right.0).unwrap_or(Ordering::Equal));
        items.extend(keyed.into_iter().map(|(_, item)| item));
        Ok(())
    }

    fn key(&self, object: &Value) -> Result<Key> {
        Ok(match self.path.find(object)?.into_iter().next() {
            None | Some(Value::Null) => Key::Missing,
            Some(Value::Bool(flag)) => Key::Bool(flag),
            Some(Value::Number(number)) => Key::Number(number.as_f64().unwrap_or_default()),
            Some(Value::String(text)) => text.parse().map_or(Key::Text(text), Key::Quantity),
            Some(_) => bail!("cannot sort by {:?}: the field is a list or a map", self.source),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_fields_come_first_and_quantities_compare_by_value() {
        let mut objects = vec![json!({"a": "1Gi"}), json!({"a": "200Mi"}), json!({})];
        SortBy::parse("a").unwrap().sort_objects(&mut objects).unwrap();
        assert_eq!(objects, [json!({}), json!({"a": "200Mi"}), json!({"a": "1Gi"})]);
        assert!(SortBy::parse(".b").unwrap().sort_objects(&mut objects).is_err());
    }
}

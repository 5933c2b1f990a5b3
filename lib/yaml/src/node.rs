//! Serde visitors that turn YAML nodes into JSON values: they resolve tags and merge keys, count
//! duplicate keys and bound aliases.

use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    fmt,
};

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde_json::{Map, Value};

use super::plain;

/// End of the message for a duplicate key.
pub const ALREADY_SET: &str = " already set in map";
const INVALID_MERGE: &str = "map merge requires map or sequence of maps as the value";
/// Bytes that aliases may add to a document, beyond [`NODE_COST`] times its own size.
const EXPANSION_ALLOWANCE: usize = 4 << 20;
/// Bytes that a node is charged in addition to its text.
const NODE_COST: usize = 8;

/// The state of one pass over a document.
pub struct Pass<'t> {
    pub text: &'t [u8],
    budget: Cell<usize>,
    duplicates: Cell<usize>,
    /// If set, the pass fails at the duplicate key with this 1-based index.
    stop_at: Option<usize>,
    tagged_nodes: Cell<usize>,
    /// Sequence numbers of the tagged nodes that are scalars. The parser returns a scalar's
    /// original text only if the node is requested as a string, so the first pass records these
    /// nodes for the next pass.
    tagged_scalars: RefCell<HashSet<usize>>,
}

impl<'t> Pass<'t> {
    /// Creates the state for the first pass.
    pub fn new(text: &'t [u8]) -> Self {
        Self {
            text,
            budget: Cell::new(EXPANSION_ALLOWANCE + NODE_COST * text.len()),
            duplicates: Cell::new(0),
            stop_at: None,
            tagged_nodes: Cell::new(0),
            tagged_scalars: RefCell::default(),
        }
    }

    /// Creates the state for another pass, reusing the tagged scalars that `self` found.
    pub fn next_pass(&self, stop_at: Option<usize>) -> Self {
        Self { stop_at, tagged_scalars: self.tagged_scalars.clone(), ..Self::new(self.text) }
    }

    /// Whether the result of a first pass has scalars whose tags are not applied yet.
    pub fn is_provisional(&self) -> bool {
        !self.tagged_scalars.borrow().is_empty()
    }

    /// Returns the number of duplicate keys found so far.
    pub fn duplicates(&self) -> usize {
        self.duplicates.get()
    }

    fn spend<E: Error>(&self, bytes: usize) -> Result<(), E> {
        let remaining = self.budget.get().checked_sub(bytes + NODE_COST);
        self.budget
            .set(remaining.ok_or_else(|| E::custom("document contains excessive aliasing"))?);
        Ok(())
    }

    fn record_key<E: Error>(&self, key: &str, seen: &mut HashSet<String>) -> Result<(), E> {
        if seen.insert(key.to_owned()) {
            return Ok(());
        }
        self.duplicates.set(self.duplicates.get() + 1);
        if self.stop_at == Some(self.duplicates.get()) {
            return Err(E::custom(format!("key {key:?}{ALREADY_SET}")));
        }
        Ok(())
    }
}

/// Deserializes any YAML node other than a map key into a JSON value.
#[derive(Clone, Copy)]
pub struct Node<'p>(pub &'p Pass<'p>);

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        self.visit_unit()
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        self.0.spend(0).map(|()| Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        self.0.spend(0).map(|()| value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.0.spend(0).map(|()| value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.0.spend(0).map(|()| value.into())
    }

    fn visit_i128<E: Error>(self, value: i128) -> Result<Value, E> {
        self.visit_f64(value as f64)
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<Value, E> {
        self.visit_f64(value as f64)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        if !value.is_finite() {
            return Err(E::custom(format!("unsupported value in JSON: {value}")));
        }
        self.0.spend(0).map(|()| plain::float_to_json(value))
    }

    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<Value, E> {
        match plain::resolve(value).filter(|_| plain::is_plain(self.0.text, value)) {
            Some(resolved) => self.0.spend(value.len()).map(|()| resolved),
            None => self.visit_str(value),
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.0.spend(value.len()).map(|()| value.into())
    }

    /// Visits a tagged node. The parser passes the tag without its first `!`. Tags on collections
    /// are ignored.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Value, A::Error> {
        let (tag, content) = tagged.variant::<String>()?;
        let node_index = self.0.tagged_nodes.replace(self.0.tagged_nodes.get() + 1);
        self.0.spend(tag.len())?;
        if tag == "!str" || self.0.tagged_scalars.borrow().contains(&node_index) {
            let scalar: String = content.newtype_variant()?;
            self.0.spend(scalar.len())?;
            return plain::tagged(&tag, scalar);
        }
        let value = content.newtype_variant_seed(self)?;
        if !value.is_array() && !value.is_object() {
            self.0.tagged_scalars.borrow_mut().insert(node_index);
        }
        Ok(value)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        self.0.spend(0)?;
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element_seed(self)? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        self.0.spend(0)?;
        let mut members = Map::new();
        let mut seen = HashSet::new();
        while let Some(name) = map.next_key_seed(Key { pass: self.0, seen: &mut seen })? {
            let value = map.next_value_seed(self)?;
            let Some(name) = name else {
                for (name, value) in
                    merge_entries(value).ok_or_else(|| A::Error::custom(INVALID_MERGE))?
                {
                    self.0.record_key(&name, &mut seen)?;
                    members.insert(name, value);
                }
                continue;
            };
            members.insert(name, value);
        }
        Ok(members.into())
    }
}

/// Returns the entries that a merge key (`<<`) adds. If several merged maps have the same key, the
/// first map's value wins.
fn merge_entries(value: Value) -> Option<Map<String, Value>> {
    match value {
        Value::Object(members) => Some(members),
        Value::Array(maps) => maps.into_iter().rev().try_fold(Map::new(), |mut merged, map| {
            let Value::Object(members) = map else { return None };
            merged.extend(members);
            Some(merged)
        }),
        _ => None,
    }
}

/// Deserializes a map key into a string, or into `None` for the merge key (`<<`).
struct Key<'s, 'p> {
    pass: &'p Pass<'p>,
    seen: &'s mut HashSet<String>,
}

impl Key<'_, '_> {
    fn visit_resolved<E: Error>(self, key: &Value) -> Result<Option<String>, E> {
        match key {
            Value::Null => Err(E::custom("unsupported map key: null")),
            Value::String(text) => self.visit_str(text),
            other => self.visit_str(&other.to_string()),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Key<'_, '_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Key<'_, '_> {
    type Value = Option<String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a key")
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Self::Value, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Self::Value, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Self::Value, E> {
        self.visit_str(&plain::float_key(value))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<Self::Value, E> {
        let resolved = plain::resolve(value);
        if (resolved.is_none() && value != "<<") || !plain::is_plain(self.pass.text, value) {
            return self.visit_str(value);
        }
        resolved.map_or(Ok(None), |resolved| self.visit_resolved(&resolved))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Self::Value, E> {
        self.pass.spend(value.len())?;
        self.pass.record_key(value, self.seen)?;
        Ok(Some(value.to_owned()))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Self::Value, A::Error> {
        let (tag, content) = tagged.variant::<String>()?;
        let scalar: String = content.newtype_variant()?;
        self.pass.spend(tag.len() + scalar.len())?;
        if tag == "!merge" && scalar == "<<" {
            return Ok(None);
        }
        self.visit_resolved(&plain::tagged::<A::Error>(&tag, scalar)?)
    }
}

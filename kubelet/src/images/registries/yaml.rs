//! YAML parsing that matches Go's handling of string fields: a scalar keeps its source text, so the
//! password `1.10` does not become the number 1.1.

use std::{fmt, io};

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// A YAML value with its aliases resolved. Mappings keep their order and their duplicate keys.
pub enum Node {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as PowerShell writes it.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let unit = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).map_err(io::Error::other),
    };
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().map(|pair| unit(*pair)).collect();
    String::from_utf16(&units).map_err(io::Error::other)
}

/// Parses every document of a stream.
pub fn parse_documents(text: &str) -> Result<Vec<Node>, serde_norway::Error> {
    let text = text.trim_start_matches('\u{feff}');
    // serde returns a scalar's source text only if a string is requested. So parse twice: the first
    // pass locates the scalars, and the second reads them as strings.
    let passes =
        serde_norway::Deserializer::from_str(text).zip(serde_norway::Deserializer::from_str(text));
    passes
        .map(|(first, second)| Pass(Some(&Pass(None).deserialize(first)?)).deserialize(second))
        .collect()
}

/// A deserializer seed for one value. Holds `None` in the first pass, and the first pass's result
/// for that value in the second.
struct Pass<'a>(Option<&'a Node>);

impl Pass<'_> {
    fn child(&self, index: usize) -> Self {
        Self(match self.0 {
            Some(Node::List(items)) => items.get(index),
            Some(Node::Map(entries)) => entries.get(index).map(|(_, value)| value),
            _ => None,
        })
    }
}

impl<'de> DeserializeSeed<'de> for Pass<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        match self.0 {
            Some(Node::Text(_)) => String::deserialize(deserializer).map(Node::Text),
            _ => deserializer.deserialize_any(self),
        }
    }
}

macro_rules! visit_scalars {
    ($($method:ident: $kind:ty),*) => {
        $(fn $method<E: Error>(self, _: $kind) -> Result<Node, E> {
            Ok(Node::Text(String::new()))
        })*
    };
}

impl<'de> Visitor<'de> for Pass<'_> {
    type Value = Node;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a value without a tag (quote text that starts with \"!\")")
    }

    visit_scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128);
    visit_scalars!(visit_f64: f64, visit_str: &str);

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element_seed(self.child(items.len()))? {
            items.push(item);
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = access.next_key()? {
            let value = access.next_value_seed(self.child(entries.len()))?;
            entries.push((key, value));
        }
        Ok(Node::Map(entries))
    }
}

/// A node and the path of keys that leads to it, for error messages.
#[derive(Clone)]
pub struct Field<'a> {
    pub path: String,
    node: &'a Node,
}

type FieldResult<T> = Result<T, super::RegistriesError>;

impl<'a> Field<'a> {
    pub fn root(node: &'a Node) -> Self {
        Self { path: String::new(), node }
    }

    pub fn error(&self, problem: impl fmt::Display) -> super::RegistriesError {
        let path = if self.path.is_empty() { "top level" } else { &self.path };
        super::RegistriesError::Invalid(path.to_owned(), problem.to_string())
    }

    fn child(&self, key: &str, node: &'a Node) -> Self {
        let is_plain = key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let key = if is_plain { key.to_owned() } else { format!("{key:?}") };
        Self { path: if self.path.is_empty() { key } else { format!("{}.{key}", self.path) }, node }
    }

    /// The scalar; empty for a key without a value.
    pub fn text(&self) -> FieldResult<&'a str> {
        match self.node {
            Node::Null => Ok(""),
            Node::Text(text) => Ok(text),
            _ => Err(self.error("expected a string")),
        }
    }

    /// A YAML 1.1 boolean; false for a key without a value.
    pub fn boolean(&self) -> FieldResult<bool> {
        match self.text().map(str::to_ascii_lowercase).as_deref() {
            Ok("true" | "yes" | "on" | "y") => Ok(true),
            Ok("false" | "no" | "off" | "n" | "") => Ok(false),
            _ => Err(self.error("expected true or false")),
        }
    }

    /// The non-null items of a list. A value that is not a list is treated as a single item.
    pub fn items(&self) -> Vec<Self> {
        let mut items = match self.node {
            Node::List(items) => items
                .iter()
                .enumerate()
                .map(|(index, node)| Self { path: format!("{}[{index}]", self.path), node })
                .collect(),
            _ => vec![self.clone()],
        };
        items.retain(|item| !matches!(item.node, Node::Null));
        items
    }

    /// The entries of a mapping, with merge keys (`<<`) applied.
    pub fn entries(&self) -> FieldResult<Vec<(&'a str, Self)>> {
        let pairs = match self.node {
            Node::Null => return Ok(Vec::new()),
            Node::Map(entries) => entries,
            _ => return Err(self.error("expected a mapping")),
        };
        let (merges, explicit): (Vec<_>, Vec<_>) = pairs.iter().partition(|(key, _)| key == "<<");
        let mut entries: Vec<_> =
            explicit.into_iter().map(|(key, node)| (key.as_str(), self.child(key, node))).collect();
        for source in merges.into_iter().flat_map(|(key, node)| self.child(key, node).items()) {
            for (key, field) in source.entries()? {
                if entries.iter().all(|(explicit, _)| *explicit != key) {
                    entries.push((key, self.child(key, field.node)));
                }
            }
        }
        Ok(entries)
    }

    /// Returns the value of each of `keys`, or null for a missing key. Unknown and duplicate keys
    /// are errors.
    pub fn fields<const N: usize>(&self, keys: [&str; N]) -> FieldResult<[Self; N]> {
        let mut values: [Option<Self>; N] = [const { None }; N];
        for (key, field) in self.entries()? {
            let index = keys
                .iter()
                .position(|expected| *expected == key)
                .ok_or_else(|| field.unknown_key_error(&keys))?;
            if let Some(first) = values[index].replace(field) {
                return Err(first.error("duplicate key"));
            }
        }
        Ok(std::array::from_fn(|index| {
            values[index].take().unwrap_or_else(|| self.child(keys[index], &Node::Null))
        }))
    }

    pub fn unknown_key_error(&self, keys: &[&str]) -> super::RegistriesError {
        self.error(format!("unknown key, expected one of: {}", keys.join(", ")))
    }
}

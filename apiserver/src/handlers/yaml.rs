//! YAML bodies, bounded: a few aliases must not become gigabytes.

mod plain;
mod write;

use std::{cell::Cell, collections::HashSet, fmt};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

pub use write::encode;

/// What aliases may add to a document, beyond several times its own size.
const EXPANSION_FREE: usize = 1 << 20;
const EXPANSION_FACTOR: usize = 4;
/// Keys given twice that are told: each costs another look at the document.
const REPEATED_MAX: usize = 10;
/// What may be read again for them, beyond one look, in bytes.
const READ_AGAIN_MAX: usize = 1 << 20;
/// Lists and maps in one another that are looked at.
const DEPTH_MAX: usize = 1000;

/// A decoded document.
#[derive(Debug, PartialEq)]
pub struct Document {
    /// Its content.
    pub value: Value,
    /// The first keys that are given twice, each with its line, in the words of Kubernetes.
    pub repeated: Vec<String>,
}

/// The words for keys that are given twice, where they are one error.
#[must_use]
pub fn unmarshal_error(repeated: &[String]) -> String {
    format!("yaml: unmarshal errors:\n  {}", repeated.join("\n  "))
}

/// Decodes one document; JSON is YAML.
///
/// # Errors
/// The parser's words, or that the document expands to too much.
pub fn decode(text: &[u8]) -> Result<Document, String> {
    let budget = Cell::new(EXPANSION_FREE + EXPANSION_FACTOR * text.len());
    let twice = Cell::new(0);
    let node = |stop_at: Option<usize>| {
        budget.set(EXPANSION_FREE + EXPANSION_FACTOR * text.len());
        twice.set(0);
        Node { text, budget: &budget, twice: &twice, stop_at }
    };
    let looks = REPEATED_MAX.min(1 + READ_AGAIN_MAX / text.len().max(1));
    let is_json = text.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'{');
    if is_json {
        let mut parser = serde_json::Deserializer::from_slice(text);
        if let Ok(value) = node(None).deserialize(&mut parser).and_then(|value| parser.end().map(|()| value)) {
            let repeated = describe(twice.get().min(looks), |which| {
                let error = node(Some(which)).deserialize(&mut serde_json::Deserializer::from_slice(text)).err()?;
                Some((error.line(), error.to_string()))
            });
            return Ok(Document { value, repeated });
        }
    }
    if is_deep(text) {
        return Err(format!("yaml: exceeded max depth of {DEPTH_MAX}"));
    }
    let value = node(None).deserialize(serde_norway::Deserializer::from_slice(text)).map_err(|error| error.to_string())?;
    let repeated = describe(twice.get().min(looks), |which| {
        let error = node(Some(which)).deserialize(serde_norway::Deserializer::from_slice(text)).err()?;
        Some((error.location().map_or(0, |at| at.line()), error.to_string()))
    });
    Ok(Document { value, repeated })
}

/// Says where keys are given twice; `stop` reads the document again as far as the one of that number and returns line and error.
fn describe(count: usize, stop: impl Fn(usize) -> Option<(usize, String)>) -> Vec<String> {
    let told = (1..=count).filter_map(stop);
    told.filter_map(|(line, error)| {
        let key = error.get(error.find("key \"")?..error.find(ALREADY_SET)?)?;
        Some(format!("line {line}: {key}{ALREADY_SET}"))
    })
    .collect()
}

/// Whether lists and maps stand in one another more often than anybody needs. The parser would notice last, having looked at all that
/// are open with each word.
fn is_deep(text: &[u8]) -> bool {
    let (mut depth, mut before) = (0_usize, b'\n');
    text.iter().any(|byte| {
        match byte {
            // Elsewhere it is a letter of some text.
            b'[' | b'{' if b"[{,:-?\n".contains(&before) => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        if !matches!(byte, b' ' | b'\t' | b'\r') {
            before = *byte;
        }
        depth > DEPTH_MAX
    })
}

const ALREADY_SET: &str = " already set in map";

#[derive(Clone, Copy)]
struct Node<'b> {
    /// The document.
    text: &'b [u8],
    budget: &'b Cell<usize>,
    /// Keys that were given twice so far.
    twice: &'b Cell<usize>,
    /// Which of them is an error, which says where it stands.
    stop_at: Option<usize>,
}

impl Node<'_> {
    fn spend<E: Error>(&self, cost: usize) -> Result<(), E> {
        let left = self.budget.get().checked_sub(cost + 1).ok_or_else(|| E::custom("document contains excessive aliasing"))?;
        self.budget.set(left);
        Ok(())
    }

    /// Notes a key of a map, and stops where it is the one that is looked for among those that are given twice.
    fn note<E: Error>(&self, key: &str, seen: &mut HashSet<String>) -> Result<(), E> {
        if seen.insert(key.to_owned()) {
            return Ok(());
        }
        self.twice.set(self.twice.get() + 1);
        if self.stop_at == Some(self.twice.get()) {
            return Err(E::custom(format!("key {key:?}{ALREADY_SET}")));
        }
        Ok(())
    }
}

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

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        self.spend(0).map(|()| Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        self.spend(0).map(|()| value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.spend(0).map(|()| value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.spend(0).map(|()| value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        self.spend(0).map(|()| plain::number(value))
    }

    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<Value, E> {
        match plain::read(value).filter(|_| plain::is_plain(self.text, value)) {
            Some(read) => self.spend(value.len()).map(|()| read),
            None => self.visit_str(value),
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.spend(value.len()).map(|()| value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        self.spend(0)?;
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element_seed(self)? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        self.spend(0)?;
        let mut members = Map::new();
        let mut seen = HashSet::new();
        while let Some(name) = map.next_key_seed(Key { node: self, seen: &mut seen })? {
            let value = map.next_value_seed(self)?;
            let Some(name) = name else {
                for (name, value) in merged(value).ok_or_else(|| A::Error::custom(NO_MAP))? {
                    self.note(&name, &mut seen)?;
                    members.insert(name, value);
                }
                continue;
            };
            members.insert(name, value);
        }
        Ok(members.into())
    }
}

const NO_MAP: &str = "yaml: map merge requires map or sequence of maps as the value";

/// Members of a map, or of several of which the first that has one counts.
fn merged(value: Value) -> Option<Map<String, Value>> {
    match value {
        Value::Object(members) => Some(members),
        Value::Array(maps) => maps.into_iter().rev().try_fold(Map::new(), |mut all, map| {
            let Value::Object(members) = map else { return None };
            all.extend(members);
            Some(all)
        }),
        _ => None,
    }
}

struct Key<'s, 'b> {
    node: Node<'b>,
    seen: &'s mut HashSet<String>,
}

/// None is the key whose value is merged into the map.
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
        self.visit_str(&plain::number(value).to_string())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<Self::Value, E> {
        let read = plain::read(value);
        if (read.is_none() && value != "<<") || !plain::is_plain(self.node.text, value) {
            return self.visit_str(value);
        }
        read.map_or(Ok(None), |read| self.visit_str(&read.to_string()))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Self::Value, E> {
        self.node.spend(value.len())?;
        self.node.note(value, self.seen)?;
        Ok(Some(value.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_and_json_read_the_same() {
        let wanted = json!({"a": [1, "x", null, true, 1.5], "80": {"b": {}}});
        for text in [
            "a: [1, x, null, true, 1.5]\n80:\n  b: {}\n",
            r#" {"a": [1, "x", null, true, 1.5], "80": {"b": {}}}"#,
            "{a: [1, x, ~, true, 1.5], 80: {b: {}}}",
        ] {
            assert_eq!(decode(text.as_bytes()).unwrap(), Document { value: wanted.clone(), repeated: Vec::new() }, "{text}");
        }
        assert!(decode(b"a: [").is_err());
        assert!(decode(b"a: b: c").is_err());
    }

    #[test]
    fn words_without_quotes_are_those_of_yaml_1_1() {
        let text =
            "mode: 0644\non: yes\ntexts: ['yes', \"0644\", !!str no, !!str 010, 2026-01-02, 10.0.0.1]\nfew: 2.0\n\"<<\": a\n";
        let texts = json!(["yes", "0644", "no", "010", "2026-01-02", "10.0.0.1"]);
        let wanted = json!({"mode": 420, "true": true, "texts": texts, "few": 2, "<<": "a"});
        assert_eq!(decode(text.as_bytes()).unwrap().value, wanted);
        assert_eq!(decode(br#"{"on": "yes", "<<": "0644"}"#).unwrap().value, json!({"on": "yes", "<<": "0644"}));
    }

    #[test]
    fn maps_are_merged_into_others() {
        let text = "one: &one {a: 1, b: 1}\nother: &other {b: 2, c: 2}\nall:\n  <<: [*one, *other]\n  c: 3\n";
        let found = decode(text.as_bytes()).unwrap();
        assert_eq!(found.value["all"], json!({"a": 1, "b": 1, "c": 3}));
        assert_eq!(found.repeated, ["line 5: key \"c\" already set in map"]);
        assert!(decode(b"a:\n  <<: 1").unwrap_err().contains("map merge requires map"));
    }

    #[test]
    fn keys_that_stand_twice_are_named_with_their_lines() {
        let text = "\napiVersion: v1\nspec:\n  foo: 1\n  bar: 2\n  foo: 3\napiVersion: v2\n";
        let found = decode(text.as_bytes()).unwrap();
        assert_eq!(found.value["spec"]["foo"], 3);
        assert_eq!(
            unmarshal_error(&found.repeated),
            "yaml: unmarshal errors:\n  line 6: key \"foo\" already set in map\n  line 7: key \"apiVersion\" already set in map"
        );
        let found = decode(b"{\"a\": 1,\n \"a\": 2}").unwrap();
        assert_eq!(found.repeated, ["line 2: key \"a\" already set in map"]);
        assert_eq!(decode("a: 1\n".repeat(1000).as_bytes()).unwrap().repeated.len(), REPEATED_MAX);
    }

    #[test]
    fn aliases_do_not_become_gigabytes() {
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x]\n");
        for level in 1..12 {
            let before = format!("*a{}", level - 1);
            bomb.push_str(&format!("a{level}: &a{level} [{}]\n", [before.as_str(); 9].join(", ")));
        }
        let refused = decode(bomb.as_bytes()).unwrap_err();
        assert!(refused.contains("excessive aliasing") || refused.contains("repetition limit"), "{refused}");
        let deep = format!("{}{}", "[".repeat(1_000_000), "]".repeat(1_000_000));
        assert_eq!(decode(deep.as_bytes()).unwrap_err(), "yaml: exceeded max depth of 1000");
        let colours = format!("text: \"{}\"", "\\e[31m".repeat(2000));
        assert!(decode(colours.as_bytes()).is_ok(), "brackets in a text are no lists");
        let deep = format!("{}{}", r#"{"a":"#.repeat(10_000), "}".repeat(10_000));
        assert!(decode(deep.as_bytes()).is_err());
    }

    #[test]
    fn a_damaged_document_is_read_or_refused() {
        let yaml = "---\none: &one {a: 0644, 'b': [yes, 1_0.5, ~]}\nall:\n  <<: [*one]\n  a: !!str ü # why\n  c: |\n    text\n\
                    list:\n- \"x\\u00e9\"\n- ? k\n  : >-\n    0x1F\n";
        for valid in [yaml, r#"{"a": [1, -2.5e3, null, {"ü": "\u00e9"}], "a": true}"#] {
            assert_eq!(decode(valid.as_bytes()).unwrap().repeated.len(), 1, "{valid}");
            for text in crate::testing::damage::damaged(valid.as_bytes(), 2000) {
                let Ok(document) = decode(&text) else { continue };
                assert!(std::str::from_utf8(&text).is_ok(), "{text:?}");
                assert!(document.repeated.len() <= REPEATED_MAX, "{text:?}");
            }
        }
    }
}

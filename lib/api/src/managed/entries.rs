//! `metadata.managedFields`: one entry for each manager, operation, version and subresource.

use std::{cmp::Ordering, collections::HashMap};

use serde_json::{Map, Value, json};

use super::fields::FieldSet;
use crate::object::meta;

/// How a manager sets fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// By server-side apply.
    Apply,
    /// By anything else.
    Update,
}

impl Operation {
    fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// One manager's fields.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// Name of the manager.
    pub manager: String,
    /// How it set them.
    pub operation: Operation,
    /// Version in which the fields are named.
    pub api_version: String,
    /// Subresource through which it set them; empty for the object's own path.
    pub subresource: String,
    /// When it last did, as RFC 3339.
    pub time: Option<String>,
    /// The fields.
    pub fields: FieldSet,
}

/// Updates beyond so many managers are put together, the oldest first.
const UPDATERS_MAX: usize = 10;
/// Manager of those.
const ANCIENT: &str = "ancient-changes";

impl Entry {
    /// Whether both are the same manager's: who applies has one entry whatever the version.
    #[must_use]
    pub fn is_of(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }

    fn identity(&self) -> (Operation, &str, &str, &str) {
        let version = if self.operation == Operation::Apply { "" } else { self.api_version.as_str() };
        (self.operation, self.manager.as_str(), self.subresource.as_str(), version)
    }

    /// The manager as conflicts name it.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }

    /// An entry as a client sends it.
    fn decode(value: &Value) -> Result<Self, String> {
        let entry = Self::without_fields(value)?;
        Ok(Self { fields: FieldSet::decode(&value["fieldsV1"])?, ..entry })
    }

    /// An entry as this server has stored it.
    fn trusted(mut value: Value) -> Option<Self> {
        let fields = FieldSet::trusted(value.get_mut("fieldsV1").map(Value::take).unwrap_or_default());
        Some(Self { fields, ..Self::without_fields(&value).ok()? })
    }

    fn without_fields(value: &Value) -> Result<Self, String> {
        let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default();
        let operation = match text("operation") {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return Err("operation must be `Apply` or `Update`".to_owned()),
        };
        if text("apiVersion").is_empty() {
            return Err("apiVersion must not be empty".to_owned());
        }
        match text("fieldsType") {
            "FieldsV1" => {}
            "" => return Err("missing fieldsType in managed fields entry".to_owned()),
            other => return Err(format!("invalid fieldsType {other:?} in managed fields entry")),
        }
        Ok(Self {
            manager: text("manager").to_owned(),
            operation,
            api_version: text("apiVersion").to_owned(),
            subresource: text("subresource").to_owned(),
            time: Some(text("time").to_owned()).filter(|time| !time.is_empty()),
            fields: FieldSet::default(),
        })
    }

    fn encode(self) -> Value {
        let mut entry = Map::new();
        entry.insert("apiVersion".into(), self.api_version.into());
        entry.insert("fieldsType".into(), "FieldsV1".into());
        entry.insert("fieldsV1".into(), self.fields.encode());
        entry.insert("manager".into(), self.manager.into());
        entry.insert("operation".into(), self.operation.as_str().into());
        if !self.subresource.is_empty() {
            entry.insert("subresource".into(), self.subresource.into());
        }
        if let Some(time) = self.time {
            entry.insert("time".into(), time.into());
        }
        Value::Object(entry)
    }

    fn order(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }

    fn rank(&self) -> impl Ord {
        (self.operation, &self.time, &self.manager, &self.api_version, &self.subresource)
    }
}

/// Entries that an object carries; none where they cannot be read.
#[must_use]
pub fn of_stored(object: &Value) -> Vec<Entry> {
    trusted(meta::get(object, "managedFields").cloned().unwrap_or_default())
}

fn trusted(stored: Value) -> Vec<Entry> {
    let Value::Array(stored) = stored else { return Vec::new() };
    stored.into_iter().map(Entry::trusted).collect::<Option<_>>().unwrap_or_default()
}

/// Takes the entries with which a write begins out of what is written: the client's, if it may name some and sends good ones; else
/// those of the live object. An empty list, or a list of one empty entry, takes all ownership away. Also says whether they are
/// the client's.
pub fn take(live: &Value, new: &mut Value, may_name: bool) -> (Vec<Entry>, bool) {
    let sent = meta::remove(new, "managedFields").unwrap_or_default();
    if meta::get(live, "managedFields") == Some(&sent) {
        return (one_each(trusted(sent)), false);
    }
    let named: Option<Vec<Entry>> = match sent.as_array().map(Vec::as_slice).filter(|_| may_name) {
        Some([only]) if *only == json!({}) => Some(Vec::new()),
        Some(sent) => sent.iter().map(|entry| Entry::decode(entry).ok()).collect(),
        None => None,
    };
    named.map_or_else(|| (of_stored(live), false), |named| (one_each(named), true))
}

/// Puts back the owners of fields that an object had before somebody made them unreadable.
///
/// # Errors
/// Why they could not be read.
pub fn keep_readable(object: &mut Value, before: &Value) -> Result<(), String> {
    let (now, before) = (meta::get(object, "managedFields"), meta::get(before, "managedFields"));
    if now == before {
        return Ok(());
    }
    let decoded = now.and_then(Value::as_array).into_iter().flatten().try_for_each(|entry| Entry::decode(entry).map(drop));
    if decoded.is_err() {
        match before.cloned() {
            Some(before) => meta::set(object, "managedFields", before),
            None => drop(meta::remove(object, "managedFields")),
        }
    }
    decoded
}

/// Of a manager who stands twice the last entry counts.
fn one_each(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.reverse();
    entries.sort_by(|one, other| one.identity().cmp(&other.identity()));
    entries.dedup_by(|one, other| one.is_of(other));
    entries
}

/// Writes entries into an object.
pub fn set(object: &mut Value, mut entries: Vec<Entry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    if entries.is_empty() {
        meta::remove(object, "managedFields");
        return;
    }
    entries.sort_by(Entry::order);
    meta::set(object, "managedFields", entries.into_iter().map(Entry::encode).collect::<Vec<_>>());
}

/// Puts the oldest updates of each version together until there are not too many.
#[must_use]
pub fn cap(mut entries: Vec<Entry>) -> Vec<Entry> {
    let is_update = |entry: &Entry| entry.operation == Operation::Update;
    let mut excess = entries.iter().filter(|entry| is_update(entry)).count().saturating_sub(UPDATERS_MAX);
    if excess == 0 {
        return entries;
    }
    entries.sort_by(Entry::order);
    let ancient = entries.iter().enumerate().rev().filter(|(_, entry)| is_update(entry) && entry.manager == ANCIENT);
    let ancient: HashMap<String, usize> = ancient.map(|(position, entry)| (entry.api_version.clone(), position)).collect();
    let mut oldest: HashMap<String, usize> = HashMap::new();
    for position in 0..entries.len() {
        let current = &entries[position];
        if excess == 0 || !is_update(current) {
            continue;
        }
        let first = *oldest.entry(current.api_version.clone()).or_insert(position);
        if first == position || current.manager == ANCIENT {
            continue;
        }
        let bucket = ancient.get(&current.api_version).copied().unwrap_or(first);
        let merged = std::mem::take(&mut entries[position].fields);
        let fields = std::mem::take(&mut entries[bucket].fields).union(&merged);
        entries[bucket] = Entry { manager: ANCIENT.into(), subresource: String::new(), fields, ..entries[position].clone() };
        excess -= 1;
    }
    entries.retain(|entry| !entry.fields.is_empty());
    entries
}

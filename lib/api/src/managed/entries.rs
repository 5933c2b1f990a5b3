//! `metadata.managedFields`: one entry for each manager, operation, version and subresource.

use std::{cmp::Ordering, collections::HashMap};

use serde_json::{Map, Value, json};

use super::{ManagedFieldsError, fields::FieldSet};
use crate::object::meta;

/// The type of write that produced an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Server-side apply.
    Apply,
    /// Any other write.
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

/// A `managedFields` entry: the fields that one manager owns.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub manager: String,
    pub operation: Operation,
    /// The API version that the field paths refer to.
    pub api_version: String,
    /// The subresource that was written; empty for the main resource.
    pub subresource: String,
    /// Time of the manager's last change, in RFC 3339 format.
    pub time: Option<String>,
    pub fields: FieldSet,
}

/// Maximum number of Update entries. Beyond this, the oldest are merged.
const UPDATE_ENTRIES_MAX: usize = 10;
/// Manager name of the merged Update entries.
const ANCIENT_CHANGES_MANAGER: &str = "ancient-changes";

impl Entry {
    /// Whether both entries identify the same manager. The API version is ignored for Apply
    /// entries.
    #[must_use]
    pub fn is_same_manager(&self, right: &Self) -> bool {
        self.identity() == right.identity()
    }

    fn identity(&self) -> (Operation, &str, &str, &str) {
        let version =
            if self.operation == Operation::Apply { "" } else { self.api_version.as_str() };
        (self.operation, self.manager.as_str(), self.subresource.as_str(), version)
    }

    /// Formats the manager for conflict messages.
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

    /// Parses and validates an entry sent by a client.
    fn decode(value: &Value) -> Result<Self, ManagedFieldsError> {
        let entry = Self::without_fields(value)?;
        Ok(Self { fields: FieldSet::decode(&value["fieldsV1"])?, ..entry })
    }

    /// Parses a stored entry without revalidating its field set.
    fn from_trusted(mut value: Value) -> Option<Self> {
        let fields =
            FieldSet::from_trusted(value.get_mut("fieldsV1").map(Value::take).unwrap_or_default());
        Some(Self { fields, ..Self::without_fields(&value).ok()? })
    }

    fn without_fields(value: &Value) -> Result<Self, ManagedFieldsError> {
        let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default();
        let operation = match text("operation") {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return Err(ManagedFieldsError::InvalidOperation),
        };
        if text("apiVersion").is_empty() {
            return Err(ManagedFieldsError::MissingApiVersion);
        }
        match text("fieldsType") {
            "FieldsV1" => {}
            "" => return Err(ManagedFieldsError::MissingFieldsType),
            right => return Err(ManagedFieldsError::InvalidFieldsType(right.to_owned())),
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

    fn compare(&self, right: &Self) -> Ordering {
        self.sort_key().cmp(&right.sort_key())
    }

    fn sort_key(&self) -> impl Ord {
        (self.operation, &self.time, &self.manager, &self.api_version, &self.subresource)
    }
}

/// Returns a stored object's entries, or none if any of them is malformed.
#[must_use]
pub fn from_stored_object(object: &Value) -> Vec<Entry> {
    from_trusted(meta::get(object, "managedFields").cloned().unwrap_or_default())
}

fn from_trusted(stored: Value) -> Vec<Entry> {
    let Value::Array(stored) = stored else { return Vec::new() };
    stored.into_iter().map(Entry::from_trusted).collect::<Option<_>>().unwrap_or_default()
}

/// The entries that a write starts from.
pub struct InitialEntries {
    pub entries: Vec<Entry>,
    pub from_client: bool,
}

/// Removes `managedFields` from `new` and returns the initial entries for the write. The client's
/// entries are used if `client_may_set` is true and they are valid; otherwise the live object's are
/// used. `[]` or `[{}]` clears all ownership.
pub fn take_initial(live: &Value, new: &mut Value, client_may_set: bool) -> InitialEntries {
    let sent = meta::remove(new, "managedFields").unwrap_or_default();
    if meta::get(live, "managedFields") == Some(&sent) {
        return InitialEntries { entries: deduplicate(from_trusted(sent)), from_client: false };
    }
    let client_entries: Option<Vec<Entry>> =
        match sent.as_array().map(Vec::as_slice).filter(|_| client_may_set) {
            Some([only]) if *only == json!({}) => Some(Vec::new()),
            Some(sent) => sent.iter().map(|entry| Entry::decode(entry).ok()).collect(),
            None => None,
        };
    match client_entries {
        Some(entries) => InitialEntries { entries: deduplicate(entries), from_client: true },
        None => InitialEntries { entries: from_stored_object(live), from_client: false },
    }
}

/// Restores `managedFields` from `before` if a mutation has made them invalid.
///
/// # Errors
/// The decoding error, if the entries had to be restored.
pub fn restore_if_invalid(object: &mut Value, before: &Value) -> Result<(), ManagedFieldsError> {
    let current = meta::get(object, "managedFields");
    let before = meta::get(before, "managedFields");
    if current == before {
        return Ok(());
    }
    let decoded = current
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .try_for_each(|entry| Entry::decode(entry).map(drop));
    if decoded.is_err() {
        match before.cloned() {
            Some(before) => meta::set(object, "managedFields", before),
            None => drop(meta::remove(object, "managedFields")),
        }
    }
    decoded
}

/// Deduplicates entries, keeping the last one of each manager.
fn deduplicate(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.reverse();
    entries.sort_by(|left, right| left.identity().cmp(&right.identity()));
    entries.dedup_by(|left, right| left.is_same_manager(right));
    entries
}

/// Sets `managedFields` to the sorted non-empty entries, or removes it if there are none.
pub fn set(object: &mut Value, mut entries: Vec<Entry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    if entries.is_empty() {
        meta::remove(object, "managedFields");
        return;
    }
    entries.sort_by(Entry::compare);
    meta::set(object, "managedFields", entries.into_iter().map(Entry::encode).collect::<Vec<_>>());
}

/// Merges the oldest Update entries of each API version to reduce their number to
/// `UPDATE_ENTRIES_MAX`.
#[must_use]
pub fn cap_update_entries(mut entries: Vec<Entry>) -> Vec<Entry> {
    let is_update = |entry: &Entry| entry.operation == Operation::Update;
    let mut excess =
        entries.iter().filter(|entry| is_update(entry)).count().saturating_sub(UPDATE_ENTRIES_MAX);
    if excess == 0 {
        return entries;
    }
    entries.sort_by(Entry::compare);
    let ancient = entries
        .iter()
        .enumerate()
        .rev()
        .filter(|(_, entry)| is_update(entry) && entry.manager == ANCIENT_CHANGES_MANAGER);
    let ancient: HashMap<String, usize> =
        ancient.map(|(position, entry)| (entry.api_version.clone(), position)).collect();
    let mut oldest: HashMap<String, usize> = HashMap::new();
    for position in 0..entries.len() {
        let current = &entries[position];
        if excess == 0 || !is_update(current) {
            continue;
        }
        let first = *oldest.entry(current.api_version.clone()).or_insert(position);
        if first == position || current.manager == ANCIENT_CHANGES_MANAGER {
            continue;
        }
        let bucket = ancient.get(&current.api_version).copied().unwrap_or(first);
        let merged = std::mem::take(&mut entries[position].fields);
        let fields = std::mem::take(&mut entries[bucket].fields).union(&merged);
        entries[bucket] = Entry {
            manager: ANCIENT_CHANGES_MANAGER.into(),
            subresource: String::new(),
            fields,
            ..entries[position].clone()
        };
        excess -= 1;
    }
    entries.retain(|entry| !entry.fields.is_empty());
    entries
}

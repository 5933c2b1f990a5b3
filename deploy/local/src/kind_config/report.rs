//! Collects errors and notes during a translation. Identical messages from several nodes are
//! reported once.

use std::fmt::Display;

use anyhow::{Result, bail};
use serde_json::{Map, Value};

use super::yaml;

#[derive(Default)]
pub struct Report {
    errors: Vec<String>,
    notes: Vec<String>,
}

impl Report {
    /// Records an error for `field`, which causes the file to be rejected. `reason` should suggest
    /// an alternative.
    pub fn reject(&mut self, field: &str, reason: impl Display) {
        push_once(&mut self.errors, format!("{field}: {reason}"));
    }

    /// Notes that `field` is accepted and has no effect.
    pub fn ignore(&mut self, field: &str, reason: impl Display) {
        self.note(format!("{field} has no effect: {reason}"));
    }

    pub fn note(&mut self, note: String) {
        push_once(&mut self.notes, note);
    }

    pub fn reject_unknown(&mut self, field: &str) {
        self.reject(
            field,
            "unknown or unsupported field; check its spelling and indentation, or remove it",
        );
    }

    /// Rejects each non-empty entry of `fields` as unknown.
    pub fn reject_unknown_fields(&mut self, prefix: &str, fields: &Map<String, Value>) {
        for (name, _) in fields.iter().filter(|(_, value)| !yaml::is_empty(value)) {
            self.reject_unknown(&format!("{prefix}{name}"));
        }
    }

    /// The non-empty fields of a map. Rejects a value that is not a map.
    pub fn fields<'a>(&mut self, field: &str, value: &'a Value) -> Vec<(&'a str, &'a Value)> {
        if !value.is_object() && !yaml::is_empty(value) {
            self.reject(field, "expected a map");
        }
        let fields = value.as_object().into_iter().flatten();
        fields
            .filter(|(_, value)| !yaml::is_empty(value))
            .map(|(name, value)| (name.as_str(), value))
            .collect()
    }

    /// The non-empty items of a list. Rejects a value that is not a list.
    pub fn items<'a>(&mut self, field: &str, value: &'a Value) -> Vec<&'a Value> {
        if !value.is_array() && !yaml::is_empty(value) {
            self.reject(field, "expected a list");
        }
        value.as_array().into_iter().flatten().filter(|item| !yaml::is_empty(item)).collect()
    }

    /// Parses a Boolean, treating an empty value as false. Rejects other values.
    pub fn boolean(&mut self, field: &str, value: &Value) -> bool {
        let parsed = yaml::boolean(value);
        if parsed.is_none() && !yaml::is_empty(value) {
            self.reject(&format!("{field} {}", yaml::text(value)), "use true or false");
        }
        parsed.unwrap_or_default()
    }

    /// Merges the messages of `other`, downgrading its errors to notes.
    pub fn add_as_notes(&mut self, other: Self) {
        let skipped = other.errors.into_iter().map(|rejection| format!("skipped {rejection}"));
        other.notes.into_iter().chain(skipped).for_each(|note| self.note(note));
    }

    /// Returns the notes or, if any setting was rejected, one error that lists every rejection.
    pub fn finish(self) -> Result<Vec<String>> {
        match self.errors.as_slice() {
            [] => Ok(self.notes),
            [only] => bail!("{only}"),
            errors => bail!("{} problems:\n  {}", errors.len(), errors.join("\n  ")),
        }
    }
}

fn push_once(messages: &mut Vec<String>, message: String) {
    if !messages.contains(&message) {
        messages.push(message);
    }
}

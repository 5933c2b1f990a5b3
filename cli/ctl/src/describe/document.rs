//! The text layout of `describe`: indented rows, with columns aligned across adjacent rows.
//!
//! A row's last cell is not aligned, so a single-cell row, such as a heading, starts a new
//! alignment block.

use std::fmt::Display;

use jiff::{Timestamp, tz::TimeZone};
use kontiki_api::duration;
use serde_json::Value;

use crate::{
    object::items,
    output::{escape, escape_cell},
    table,
};

/// Spaces between columns.
const COLUMN_PADDING: usize = 2;

/// The placeholder for an empty list or map.
pub const NONE: &str = "<none>";
/// The placeholder for an optional field without a value.
pub const UNSET: &str = "<unset>";

/// The description of one object. Control characters are escaped as rows are added.
pub struct Document {
    /// The time that ages are relative to.
    pub now: Timestamp,
    zone: TimeZone,
    /// Rows of tab-separated cells.
    text: String,
}

impl Document {
    /// An empty document that prints dates in `zone`.
    pub fn new(now: Timestamp, zone: TimeZone) -> Self {
        Self { now, zone, text: String::new() }
    }

    /// Adds a row, indented by two spaces per `level`. Line breaks in the last cell start rows of
    /// their own.
    pub fn row(&mut self, level: usize, cells: &[&str]) {
        let Some((last, aligned)) = cells.split_last() else { return };
        self.text.push_str(&"  ".repeat(level));
        for cell in aligned {
            self.text.push_str(&escape_cell(cell));
            self.text.push('\t');
        }
        self.text.push_str(&escape(last));
        self.text.push('\n');
    }

    /// Adds a row without columns.
    pub fn line(&mut self, level: usize, text: &str) {
        self.row(level, &[text]);
    }

    /// Adds `label:  value`.
    pub fn field(&mut self, level: usize, label: &str, value: impl Display) {
        self.row(level, &[&format!("{label}:"), &value.to_string()]);
    }

    /// Adds a JSON scalar as a field, with an empty value if it is absent.
    pub fn value(&mut self, level: usize, label: &str, value: &Value) {
        self.field(level, label, show(value));
    }

    /// Adds a JSON scalar as a field unless it is absent or empty.
    pub fn optional(&mut self, level: usize, label: &str, value: &Value) {
        if !value.is_null() && value != "" {
            self.value(level, label, value);
        }
    }

    /// Adds a timestamp as a field unless it is absent.
    pub fn optional_date(&mut self, level: usize, label: &str, value: &Value) {
        if value.is_string() {
            self.field(level, label, self.date(value));
        }
    }

    /// Adds a field with one value per row, or `<none>`.
    pub fn list(&mut self, level: usize, label: &str, values: impl IntoIterator<Item = String>) {
        let mut values = values.into_iter();
        self.field(level, label, values.next().as_deref().unwrap_or(NONE));
        for value in values {
            self.row(0, &["", &value]);
        }
    }

    /// Adds a table's column names, and a row of dashes below them.
    pub fn header(&mut self, level: usize, names: &[&str]) {
        let dashes: Vec<String> = names.iter().map(|name| "-".repeat(name.len())).collect();
        self.row(level, names);
        self.row(level, &dashes.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Formats a timestamp as `Mon, 02 Jan 2006 15:04:05 -0700`. A missing timestamp prints as Go's
    /// zero time, as in kubectl.
    pub fn date(&self, value: &Value) -> String {
        match timestamp(value) {
            Some(time) => {
                time.to_zoned(self.zone.clone()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
            }
            None => "Mon, 01 Jan 0001 00:00:00 +0000".into(),
        }
    }

    /// The time since a timestamp, such as `3m4s`.
    pub fn age(&self, value: &Value) -> String {
        duration::since(value.as_str().unwrap_or_default(), self.now)
    }

    /// The aligned text.
    pub fn render(&self) -> String {
        table::align(&self.text, 0, COLUMN_PADDING)
    }
}

/// A scalar without quotes; empty if it is absent.
pub fn show(value: &Value) -> String {
    show_or(value, "")
}

/// A scalar without quotes, or `absent`.
pub fn show_or(value: &Value, absent: &str) -> String {
    match value {
        Value::Null => absent.to_owned(),
        Value::String(text) if text.is_empty() => absent.to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// An integer field; 0 if it is absent.
pub fn count(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}

/// The entries of a map, sorted by key; none if it is absent.
pub fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Joins the scalars of an array with `separator`.
pub fn join_items(value: &Value, separator: &str) -> String {
    items(value).iter().map(show).collect::<Vec<_>>().join(separator)
}

/// `text`, or `<none>` if it is empty.
pub fn or_none(text: String) -> String {
    if text.is_empty() { NONE.into() } else { text }
}

/// Parses an RFC 3339 field.
pub fn timestamp(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

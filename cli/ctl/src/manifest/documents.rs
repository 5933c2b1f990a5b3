//! Splits a YAML or JSON stream into documents and converts them to JSON as kubectl does. Performs
//! no I/O.

use std::borrow::Cow;

use anyhow::{Result, anyhow, bail};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

/// The content of a file, in UTF-8.
pub struct Text {
    text: String,
    /// Whether invalid UTF-8 was replaced by U+FFFD, which is harmless in a comment.
    is_lossy: bool,
}

/// A part of a stream that is neither empty nor only comments.
pub struct Document<'a> {
    text: &'a str,
    /// 1-based number of the line at which `text` starts.
    pub line: usize,
}

impl Text {
    /// Decodes UTF-8, or UTF-16 with a byte order mark.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let bytes = kontiki_yaml::to_utf8(bytes).map_err(anyhow::Error::msg)?;
        if bytes.contains(&0) {
            bail!("the file is not text in UTF-8, or in UTF-16 with a byte order mark");
        }
        let text = String::from_utf8_lossy(&bytes);
        Ok(Self { is_lossy: matches!(text, Cow::Owned(_)), text: text.into_owned() })
    }

    /// The documents between `---` lines. Concatenated JSON objects are separate documents.
    pub fn documents(&self) -> Vec<Document<'_>> {
        let mut documents = Vec::new();
        let mut start = 0;
        let mut end = 0;
        let mut first_line = 1;
        let mut line_number = 1;
        for line in self.text.split_inclusive(['\n', '\r']) {
            let line_start = end;
            end += line.len();
            let ends_line = !line.ends_with('\r') || !self.text[end..].starts_with('\n');
            let marker = line.trim_start_matches('\u{feff}').strip_prefix("---");
            if let Some(rest) = marker.filter(|rest| {
                rest.chars().next().is_none_or(|next| next.is_whitespace() || next == '#')
            }) {
                split_json(&self.text[start..line_start], first_line, &mut documents);
                (start, first_line) = if is_blank(rest) {
                    (end, line_number + usize::from(ends_line))
                } else {
                    (line_start, line_number)
                };
            }
            line_number += usize::from(ends_line);
        }
        split_json(&self.text[start..], first_line, &mut documents);
        documents
    }

    /// Converts a document to JSON. Line numbers in errors are relative to the file, not the
    /// document.
    pub fn parse(&self, document: &Document<'_>) -> Result<Value> {
        let value = convert(document.text).map_err(|error| {
            let padded = "\n".repeat(document.line - 1) + document.text;
            convert(&padded).err().unwrap_or(error)
        })?;
        if self.is_lossy && value.to_string().contains(char::REPLACEMENT_CHARACTER) {
            bail!("a value is not valid UTF-8; save the file as UTF-8");
        }
        Ok(value)
    }
}

/// Whether a line has no content: it is empty, a comment or the end marker.
fn is_blank(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || line.starts_with('#') || line == "..."
}

fn first_content(text: &str) -> Option<&str> {
    text.split(['\n', '\r'])
        .find(|line| !is_blank(line) && !line.starts_with("%YAML") && !line.starts_with("%TAG"))
}

/// Appends each leading JSON object of `text` as a document, then any remaining content as one
/// more.
fn split_json<'a>(text: &'a str, mut line: usize, documents: &mut Vec<Document<'a>>) {
    let mut rest = text.trim_start_matches('\u{feff}');
    if rest.starts_with('\n') {
        // The second half of a CRLF after a marker, or an empty line.
        rest = &rest[1..];
        line += 1;
    }
    while rest.trim_start().starts_with('{') {
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
        let Some(Ok(_)) = values.next() else { break };
        let (object, after) = rest.split_at(values.byte_offset());
        let skipped = object[..object.len() - object.trim_start().len()].matches('\n').count();
        documents.push(Document { text: object.trim_start(), line: line + skipped });
        rest = after;
        line += object.matches('\n').count();
    }
    if first_content(rest).is_some() {
        documents.push(Document { text: rest, line });
    }
}

fn convert(text: &str) -> Result<Value> {
    let first = first_content(text).unwrap_or_default();
    let document =
        kontiki_yaml::decode(text.as_bytes()).map_err(|error| {
            match serde_json::from_str::<IgnoredAny>(text) {
                Err(json) if first.trim_start().starts_with('{') && text.contains("\":") => {
                    anyhow!("json: {json}")
                }
                _ => anyhow!("error converting YAML to JSON: {error}"),
            }
        })?;
    // The decoder ignores everything after the first node, so check for trailing content. An
    // unindented block map without a `...` marker always extends to the end of the text.
    let may_end_early = first.starts_with([' ', '{', '-']) || text.contains("\n...");
    if may_end_early && has_trailing_content(text) {
        bail!(
            "unexpected content after the object; check the indentation, or separate documents \
             with a line \"---\""
        );
    }
    Ok(document.value)
}

fn has_trailing_content(text: &str) -> bool {
    if serde_json::from_str::<IgnoredAny>(text).is_ok() {
        return false;
    }
    let mut documents = serde_norway::Deserializer::from_str(text);
    documents.next().is_some_and(|first| IgnoredAny::deserialize(first).is_ok())
        && documents.next().is_some()
}

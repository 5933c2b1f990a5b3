//! Encodes responses as YAML. Strings that a YAML 1.1 parser would resolve to another type are
//! quoted, because Go, Python and this server parse YAML 1.1, and clients often send a response
//! back. Pure.

use std::fmt::Write;

use serde_json::Value;

use super::plain;

/// Writes a value as a document.
#[must_use]
pub fn encode(value: &Value) -> String {
    let mut text = String::new();
    match value {
        Value::Object(members) if !members.is_empty() => write_members(&mut text, members, 0),
        Value::Array(items) if !items.is_empty() => write_items(&mut text, items, 0),
        other => write_leaf(&mut text, other, 0),
    }
    text
}

/// Writes a block mapping. The first entry continues the current line.
fn write_members(text: &mut String, members: &serde_json::Map<String, Value>, indent: usize) {
    for (index, (name, value)) in members.iter().enumerate() {
        if index > 0 {
            start_line(text, indent);
        }
        write_string(text, name);
        text.push(':');
        match value {
            Value::Object(members) if !members.is_empty() => {
                text.push('\n');
                start_line(text, indent + 2);
                write_members(text, members, indent + 2);
            }
            // A sequence has the same indentation as its parent mapping.
            Value::Array(items) if !items.is_empty() => {
                text.push('\n');
                start_line(text, indent);
                write_items(text, items, indent);
            }
            leaf => {
                text.push(' ');
                write_leaf(text, leaf, indent + 2);
            }
        }
    }
}

/// Writes a block sequence. The first item continues the current line.
fn write_items(text: &mut String, items: &[Value], indent: usize) {
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            start_line(text, indent);
        }
        text.push_str("- ");
        match item {
            Value::Object(members) if !members.is_empty() => {
                write_members(text, members, indent + 2);
            }
            Value::Array(items) if !items.is_empty() => write_items(text, items, indent + 2),
            leaf => write_leaf(text, leaf, indent + 2),
        }
    }
}

fn start_line(text: &mut String, indent: usize) {
    text.extend(std::iter::repeat_n(' ', indent));
}

/// Writes a scalar or an empty collection.
fn write_leaf(text: &mut String, value: &Value, indent: usize) {
    match value {
        Value::String(string) if is_block(string) => return write_block(text, string, indent),
        Value::String(string) => write_string(text, string),
        // Numbers, booleans, null, `{}` and `[]` are written as in JSON.
        other => text.push_str(&other.to_string()),
    }
    text.push('\n');
}

/// Whether a multi-line string can be written as a literal block scalar.
fn is_block(text: &str) -> bool {
    let is_allowed = |character: char| matches!(character, '\n' | '\t') || is_printable(character);
    text.contains('\n') && !text.starts_with([' ', '\t', '\n']) && text.chars().all(is_allowed)
}

fn write_block(text: &mut String, string: &str, indent: usize) {
    text.push_str(match (string.ends_with("\n\n"), string.ends_with('\n')) {
        (true, _) => "|+",
        (false, true) => "|",
        (false, false) => "|-",
    });
    text.push('\n');
    for line in string.strip_suffix('\n').unwrap_or(string).split('\n') {
        if !line.is_empty() {
            start_line(text, indent);
            text.push_str(line);
        }
        text.push('\n');
    }
}

/// Writes a string on one line, quoting it if necessary.
fn write_string(text: &mut String, scalar: &str) {
    if is_plain(scalar) {
        return text.push_str(scalar);
    }
    text.push('"');
    for character in scalar.chars() {
        match character {
            '"' | '\\' => text.extend(['\\', character]),
            '\n' => text.push_str("\\n"),
            '\t' => text.push_str("\\t"),
            character if is_printable(character) => text.push(character),
            character => {
                let _ = write!(text, "\\u{:04x}", u32::from(character));
            }
        }
    }
    text.push('"');
}

fn is_printable(character: char) -> bool {
    !character.is_control()
        && !matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Whether every YAML parser reads the unquoted string back unchanged.
fn is_plain(scalar: &str) -> bool {
    let has_safe_start = scalar.starts_with(|first: char| {
        first.is_alphanumeric() || matches!(first, '/' | '_' | '$' | '(')
    });
    let is_safe = |character: char| {
        character.is_alphanumeric() || " /_.$()+-:;=@%~^*?!<>|".contains(character)
    };
    has_safe_start
        && scalar.chars().all(is_safe)
        && !scalar.ends_with([' ', ':'])
        && !scalar.contains(": ")
        && !resolves_to_non_string(scalar)
}

/// Whether the unquoted string would resolve to a boolean, null, number or timestamp.
fn resolves_to_non_string(scalar: &str) -> bool {
    let digits = scalar.replace('_', "");
    let is_sexagesimal = || {
        let mut parts = digits.trim_start_matches(['+', '-']).split(':');
        let is_number =
            |part: &str| part.bytes().all(|digit| digit.is_ascii_digit() || digit == b'.');
        digits.contains(':') && parts.all(is_number)
    };
    let is_date = || {
        let year = digits.split('-').next().unwrap_or_default();
        digits.contains('-') && year.len() == 4 && year.bytes().all(|digit| digit.is_ascii_digit())
    };
    matches!(
        scalar.to_ascii_lowercase().as_str(),
        "true" | "false" | "null" | ".inf" | "+.inf" | ".nan"
    ) || plain::resolve(scalar).is_some()
        || digits.parse::<f64>().is_ok()
        || is_sexagesimal()
        || is_date()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::decode;

    #[test]
    fn encoded_values_round_trip() {
        let strings = [
            "yes",
            "No",
            "y",
            "on",
            "OFF",
            "true",
            "null",
            "~",
            "",
            "0644",
            "0o644",
            "0x1F",
            "1_000",
            "1:20",
            "190:20:30.5",
            "1.5",
            "1e3",
            ".5",
            "+1",
            "-1",
            ".inf",
            "+.inf",
            ".NaN",
            "2024-01-01",
            "2024-01-01T00:00:00Z",
            "2001-1-1 1:1:1",
            "=",
            "<<",
            "a: b",
            "a #b",
            "#b",
            "- a",
            "-",
            "?",
            "@a",
            "`a",
            "%a",
            "!a",
            "&a",
            "*a",
            "|a",
            ">a",
            "\"a\"",
            "'a'",
            "a\nb",
            "a\n",
            "\na",
            "a\n\n",
            " a\nb",
            "a\n b",
            "\ta",
            "a\tb",
            "a\r\nb",
            "\u{2028}",
            "\u{7}",
            "\u{7f}",
            "\u{feff}",
            "{a}",
            "[a]",
            "a,b",
            "a:",
            "日本",
            "😀",
            "---",
            "...",
            "it's",
            "\\",
            "null ",
            "10.0.0.1",
            "1Gi",
            "nginx:1.25",
            "kube-system",
            "a\n\n\nb\n",
            "x\n---\ny",
        ];
        let named: serde_json::Map<_, _> =
            strings.iter().map(|scalar| ((*scalar).to_owned(), json!([scalar]))).collect();
        let value = json!({
            "words": strings.as_slice(),
            "named": named,
            "number": [0, -1, 1.5, u64::MAX],
            "other": [true, null, {}, [], [[1], {"a": {"b": []}}]],
        });
        let text = encode(&value);
        assert_eq!(decode(text.as_bytes()).unwrap().value, value, "{text}");
    }

    #[test]
    fn only_ambiguous_strings_are_quoted() {
        let map = json!({
            "a": "yes",
            "b": "1_000",
            "c": "nginx:1.25",
            "d": "10.0.0.1",
            "e": "2026-01-02T03:04:05Z",
            "f": "x\ny\n",
            "g": {"l": ["z"]},
        });
        let written = "a: \"yes\"\n\
                       b: \"1_000\"\n\
                       c: nginx:1.25\n\
                       d: 10.0.0.1\n\
                       e: \"2026-01-02T03:04:05Z\"\n\
                       f: |\n  x\n  y\n\
                       g:\n  l:\n  - z\n";
        assert_eq!(encode(&map), written);
    }
}

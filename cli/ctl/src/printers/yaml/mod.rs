//! YAML as kubectl prints it: natural key order, unindented sequences, and scalars that are folded
//! after 80 columns.

mod style;

use std::cmp::Ordering;

use serde_json::{Map, Value};

use self::style::Style;
use super::json;

/// A scalar is folded at the first space after this column.
const WIDTH: usize = 80;
/// Maximum length of a simple key, in bytes. Longer keys need the explicit `? key` form.
const SIMPLE_KEY_BYTES_MAX: usize = 128;

/// One document, with a final newline.
#[must_use]
pub fn to_string(value: &Value) -> String {
    let mut emitter = Emitter::default();
    emitter.write_node(value, 0);
    emitter.start_line(0);
    emitter.text
}

#[derive(Default)]
struct Emitter {
    text: String,
    /// Characters on the current line.
    column: usize,
}

impl Emitter {
    fn push(&mut self, text: &str) {
        self.text.push_str(text);
        self.column += text.chars().count();
    }

    fn push_char(&mut self, character: char) {
        self.text.push(character);
        self.column = if style::is_line_break(character) { 0 } else { self.column + 1 };
    }

    /// Ends the current line unless it is empty, and indents.
    fn start_line(&mut self, indent: usize) {
        if self.column > 0 {
            self.text.push('\n');
        }
        self.text.extend(std::iter::repeat_n(' ', indent));
        self.column = indent;
    }

    /// Writes `value` from the current position; its further lines are indented by `indent`.
    fn write_node(&mut self, value: &Value, indent: usize) {
        match value {
            Value::Object(fields) if !fields.is_empty() => self.write_mapping(fields, indent),
            Value::Array(items) if !items.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        self.start_line(indent);
                    }
                    self.push("- ");
                    self.write_node(item, indent + 2);
                }
            }
            Value::String(text) => self.write_string(text, indent.max(2), WIDTH),
            Value::Number(number) => match number.as_f64() {
                // kubectl converts through JSON, where a whole number has no fraction.
                Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < 9e18 => {
                    self.push(&float.to_string());
                }
                _ => self.push(&json::display_number(number)),
            },
            other => self.push(&other.to_string()),
        }
    }

    fn write_mapping(&mut self, fields: &Map<String, Value>, indent: usize) {
        let mut entries: Vec<_> = fields.iter().collect();
        entries.sort_by(|left, right| compare_keys(left.0, right.0));
        for (index, (key, value)) in entries.into_iter().enumerate() {
            if index > 0 {
                self.start_line(indent);
            }
            if key.len() > SIMPLE_KEY_BYTES_MAX || key.contains(style::is_line_break) {
                self.push("? ");
                self.write_string(key, indent + 2, WIDTH);
                self.start_line(indent);
                self.push(": ");
                self.write_node(value, indent + 2);
                continue;
            }
            self.write_string(key, indent, usize::MAX);
            self.push(":");
            let inner = if value.is_array() { indent } else { indent + 2 };
            match value {
                Value::Object(fields) if !fields.is_empty() => self.start_line(inner),
                Value::Array(items) if !items.is_empty() => self.start_line(inner),
                _ => self.push(" "),
            }
            self.write_node(value, inner);
        }
    }

    fn write_string(&mut self, text: &str, indent: usize, width: usize) {
        match style::select(text) {
            Style::Plain => self.write_folded(text, indent, width),
            Style::SingleQuoted => {
                self.push("'");
                self.write_folded(&text.replace('\'', "''"), indent, width);
                self.push("'");
            }
            Style::DoubleQuoted => self.write_double_quoted(text, indent, width),
            Style::Literal => self.write_literal(text, indent),
        }
    }

    /// Replaces a single inner space after `width` with a line break, which a parser reads as a
    /// space.
    fn write_folded(&mut self, text: &str, indent: usize, width: usize) {
        for (index, character) in text.char_indices() {
            let is_single = || {
                let before = &text[..index];
                let after = &text[index + 1..];
                !(before.is_empty()
                    || after.is_empty()
                    || before.ends_with(' ')
                    || after.starts_with(' '))
            };
            if character == ' ' && self.column > width && is_single() {
                self.start_line(indent);
            } else {
                self.push_char(character);
            }
        }
    }

    fn write_double_quoted(&mut self, text: &str, indent: usize, width: usize) {
        self.push("\"");
        for (index, character) in text.char_indices() {
            let is_inner = index > 0 && index + 1 < text.len();
            if character == ' ' && self.column > width && is_inner && !text[..index].ends_with(' ')
            {
                self.start_line(indent);
                if text[index + 1..].starts_with(' ') {
                    self.push("\\");
                }
            } else if let Some(escape) = style::escape(character) {
                self.push(&escape);
            } else {
                self.push_char(character);
            }
        }
        self.push("\"");
    }

    fn write_literal(&mut self, text: &str, indent: usize) {
        self.push(if text.starts_with([' ', '\n']) { "|2" } else { "|" });
        match text.strip_suffix('\n') {
            None => self.push("-"),
            Some(rest) if rest.is_empty() || rest.ends_with('\n') => self.push("+"),
            Some(_) => {}
        }
        self.push_char('\n');
        for character in text.chars() {
            if self.column == 0 && character != '\n' {
                self.start_line(indent);
            }
            self.push_char(character);
        }
    }
}

/// Natural order: numbers compare by value, and letters come after all other characters.
fn compare_keys(left: &str, right: &str) -> Ordering {
    let difference =
        left.char_indices().zip(right.chars()).find(|((_, left), right)| left != right);
    let Some(((index, first), second)) = difference else { return left.len().cmp(&right.len()) };
    if first.is_alphabetic() || second.is_alphabetic() {
        return (first.is_alphabetic(), first).cmp(&(second.is_alphabetic(), second));
    }
    let start = left[..index].trim_end_matches(|character: char| character.is_ascii_digit()).len();
    let number = |key: &'_ str| {
        let digits: String = key[start..].chars().take_while(char::is_ascii_digit).collect();
        let significant = digits.trim_start_matches('0');
        (significant.len(), significant.to_owned(), digits.len())
    };
    number(left).cmp(&number(right)).then(first.cmp(&second))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn collection_layout_matches_kubectl() {
        let value = json!({
            "a10": [{"b": 1, "c": [[true, null]]}],
            "a9": {"x": {}, "z": []},
            "B": 1.5,
            "_": "a\n\nb\n",
        });
        assert_eq!(
            to_string(&value),
            "_: |\n  a\n\
             \n  b\n\
             B: 1.5\n\
             a9:\n  x: {}\n  z: []\n\
             a10:\n\
             - b: 1\n  c:\n  - - true\n    - null\n"
        );
    }

    #[test]
    fn strings_survive_a_round_trip() {
        let long = "lorem ipsum  dolor ".repeat(12);
        let samples = [
            "",
            " a",
            "a ",
            "1",
            "on",
            "a: b",
            "it's",
            "'",
            "\n",
            " a\nb",
            "a\n\n",
            "a \nb",
            "\t",
            "\x1b",
            "😀",
            "a\u{2028}b",
        ];
        for sample in samples {
            for text in [sample.to_owned(), format!("{sample}{long}x"), format!("{long}{sample}")] {
                let value = json!({"a": [text], text.clone(): {"b": text}});
                assert_eq!(
                    serde_norway::from_str::<Value>(&to_string(&value)).unwrap(),
                    value,
                    "{text:?}"
                );
            }
        }
    }
}

//! JSON with the escapes and number formats of Go's encoder, which kubectl uses.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::{
    Number, Value,
    ser::{CompactFormatter, Formatter, PrettyFormatter, Serializer},
};

/// Indented by four spaces, with a final newline.
#[must_use]
pub fn to_string(value: &Value) -> String {
    serialize(value, PrettyFormatter::with_indent(b"    ")) + "\n"
}

/// On one line, without a final newline.
#[must_use]
pub fn to_compact_string(value: &Value) -> String {
    serialize(value, CompactFormatter)
}

fn serialize(value: &Value, layout: impl Formatter) -> String {
    let mut bytes = Vec::new();
    // Serializing a `Value` into memory cannot fail.
    drop(value.serialize(&mut Serializer::with_formatter(&mut bytes, GoFormatter(layout))));
    String::from_utf8(bytes).unwrap_or_default()
}

/// Formats a number like Go's `%v`: floats with a magnitude outside 0.0001 to 1,000,000 use
/// scientific notation.
#[must_use]
pub fn display_number(number: &Number) -> String {
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else {
        return number.to_string();
    };
    if float == 0.0 || (1e-4..1e6).contains(&float.abs()) {
        float.to_string()
    } else {
        scientific(float, 2)
    }
}

fn scientific(float: f64, exponent_digits: usize) -> String {
    let text = format!("{float:e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, digits) = exponent.strip_prefix('-').map_or(('+', exponent), |digits| ('-', digits));
    format!("{mantissa}e{sign}{digits:0>exponent_digits$}")
}

/// Applies Go's string escaping and float format, and delegates whitespace to the inner formatter.
struct GoFormatter<F>(F);

macro_rules! delegate {
    ($($method:ident($($argument:ident)?)),*) => {$(
        fn $method<W: ?Sized + Write>(&mut self, writer: &mut W $(, $argument: bool)?) -> io::Result<()> {
            self.0.$method(writer $(, $argument)?)
        }
    )*};
}

impl<F: Formatter> Formatter for GoFormatter<F> {
    delegate!(begin_array(), end_array(), begin_array_value(first), end_array_value());
    delegate!(
        begin_object(),
        end_object(),
        begin_object_key(first),
        begin_object_value(),
        end_object_value()
    );

    fn write_f64<W: ?Sized + Write>(&mut self, writer: &mut W, value: f64) -> io::Result<()> {
        let is_plain = value == 0.0 || (1e-6..1e21).contains(&value.abs());
        writer.write_all(if is_plain { value.to_string() } else { scientific(value, 1) }.as_bytes())
    }

    /// Unlike Go, also escapes DEL and the C1 controls, which terminals interpret.
    fn write_string_fragment<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let needs_escape = |character| {
            matches!(character, '<' | '>' | '&' | '\x7f'..='\u{9f}' | '\u{2028}' | '\u{2029}')
        };
        let mut start = 0;
        for (index, character) in
            fragment.char_indices().filter(|(_, character)| needs_escape(*character))
        {
            write!(writer, "{}\\u{:04x}", &fragment[start..index], u32::from(character))?;
            start = index + character.len_utf8();
        }
        writer.write_all(&fragment.as_bytes()[start..])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn output_matches_go_encoder() {
        let value = json!({"a": ["<é\u{9b}\x1b", 2.0, 1e21, 1e-7, {}, []]});
        assert_eq!(
            to_compact_string(&value),
            r#"{"a":["\u003cé\u009b\u001b",2,1e+21,1e-7,{},[]]}"#
        );
        assert_eq!(to_string(&json!({"a": [1]})), "{\n    \"a\": [\n        1\n    ]\n}\n");
        assert_eq!(display_number(&Number::from_f64(1_234_567.5).unwrap()), "1.2345675e+06");
    }
}

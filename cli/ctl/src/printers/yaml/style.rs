//! Selects how a YAML string is quoted, so that a YAML 1.1 parser reads the same string back.

use std::sync::LazyLock;

use regex::Regex;

/// Plain scalars that are booleans, null or special floats.
const KEYWORDS: &str = "y Y yes Yes YES n N no No NO true True TRUE false False FALSE on On ON \
                        off Off OFF ~ null Null NULL .nan .NaN .NAN .inf .Inf .INF +.inf +.Inf \
                        +.INF -.inf -.Inf -.INF";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    Plain,
    SingleQuoted,
    DoubleQuoted,
    Literal,
}

pub fn select(text: &str) -> Style {
    if text.contains(|character| {
        character != '\n' && (!is_printable(character) || is_line_break(character))
    }) {
        Style::DoubleQuoted
    } else if text.contains('\n') {
        if text.ends_with(' ') || text.contains(" \n") {
            Style::DoubleQuoted
        } else {
            Style::Literal
        }
    } else if resolves_to_another_type(text) {
        Style::DoubleQuoted
    } else if has_indicator(text) {
        Style::SingleQuoted
    } else {
        Style::Plain
    }
}

pub fn is_line_break(character: char) -> bool {
    matches!(character, '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// kubectl escapes tabs and everything outside the Basic Multilingual Plane.
fn is_printable(character: char) -> bool {
    matches!(character, ' '..='~' | '\u{a0}'..='\u{fffd}') && character != '\u{feff}'
}

/// The escape sequence for `character` in a double-quoted scalar, if it needs one.
pub fn escape(character: char) -> Option<String> {
    const NAMED_ESCAPES: &str = "\0\x07\x08\t\n\x0b\x0c\r\x1b\"\\\u{85}\u{2028}\u{2029}";
    if let Some((_, name)) =
        NAMED_ESCAPES.chars().zip("0abtnvfre\"\\NLP".chars()).find(|(named, _)| *named == character)
    {
        return Some(format!("\\{name}"));
    }
    match u32::from(character) {
        _ if is_printable(character) => None,
        code @ ..=0xff => Some(format!("\\x{code:02X}")),
        code @ ..=0xffff => Some(format!("\\u{code:04X}")),
        code => Some(format!("\\U{code:08X}")),
    }
}

/// Whether a parser would read part of the unquoted text as syntax.
fn has_indicator(text: &str) -> bool {
    text.starts_with(|first| " #,[]{}&*!|>'\"%@`".contains(first))
        || ["---", "...", "- ", "? "].iter().any(|prefix| text.starts_with(prefix))
        || matches!(text, "-" | "?")
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
}

/// Whether the unquoted text would be null, a boolean, a number or a timestamp.
fn resolves_to_another_type(text: &str) -> bool {
    static BASE_60_OR_TIMESTAMP: LazyLock<Option<Regex>> = LazyLock::new(|| {
        let base_60 = r"[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9_]*)?";
        let date = "[0-9]{4}-(0?[1-9]|1[0-2])-(0?[1-9]|[12][0-9]|3[01])";
        let time = "([01]?[0-9]|2[0-3])(:[0-5]?[0-9]){2}([.,][0-9]+)?";
        Regex::new(&format!(
            "^({base_60}|{date}([Tt]{time}(Z|[-+][0-9]{{2}}:[0-9]{{2}})| +{time})?)$"
        ))
        .ok()
    });
    if text.is_empty() || (text.len() <= 5 && KEYWORDS.split(' ').any(|keyword| keyword == text)) {
        return true;
    }
    text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '+' | '-' | '.'))
        && (is_number(text)
            || BASE_60_OR_TIMESTAMP.as_ref().is_none_or(|pattern| pattern.is_match(text)))
}

fn is_number(text: &str) -> bool {
    let text = text.replace('_', "").to_ascii_lowercase();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let has_radix = |(prefix, radix)| {
        unsigned
            .strip_prefix(prefix)
            .is_some_and(|digits| u64::from_str_radix(digits, radix).is_ok())
    };
    [("0x", 16), ("0o", 8), ("0b", 2)].into_iter().any(has_radix)
        || text.parse::<f64>().is_ok_and(f64::is_finite)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ambiguous_strings_are_quoted() {
        let styles: [(Style, &[&str]); 4] = [
            (
                Style::Plain,
                &[
                    "a",
                    "100m",
                    "10.0.0.1",
                    "--port=1",
                    "a:b",
                    "a#b",
                    "25%",
                    "1e999",
                    "é",
                    "10.0.0.1:80",
                    "-inf",
                ],
            ),
            (Style::SingleQuoted, &["*", "a: b", "a #b", "a:", " a", "- a", "---", "{}"]),
            (
                Style::DoubleQuoted,
                &[
                    "",
                    "y",
                    "1",
                    "0x1F",
                    "1_000",
                    "1e3",
                    ".5",
                    "1:30",
                    "2026-01-02T03:04:05Z",
                    "a\tb",
                    "a \nb",
                ],
            ),
            (Style::Literal, &["a\nb", " a\n"]),
        ];
        for (style, texts) in styles {
            for text in texts {
                assert_eq!(select(text), style, "{text:?}");
            }
        }
    }
}

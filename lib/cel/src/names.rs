//! Valid CEL identifiers, and the escaping of field names that are not valid identifiers.
//!
//! <https://github.com/google/cel-spec/blob/master/doc/langdef.md#syntax>

/// Escape sequences for property names.
const ESCAPES: [(&str, &str); 4] =
    [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];
/// CEL keywords.
const KEYWORDS: [&str; 4] = ["true", "false", "null", "in"];
/// Reserved words, which cannot be used as identifiers.
const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

pub(crate) fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name)
}

fn is_keyword(name: &str) -> bool {
    KEYWORDS.contains(&name) || is_reserved(name)
}

fn begins(name: &str) -> bool {
    name.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
}

fn is_plain(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Whether a name can be used in an expression without escaping.
#[must_use]
pub fn is_identifier(name: &str) -> bool {
    begins(name) && name.chars().all(is_plain) && !is_keyword(name)
}

/// Escapes a property name for use in expressions. Returns `None` if it cannot be escaped.
#[must_use]
pub fn escape(name: &str) -> Option<String> {
    if is_keyword(name) {
        return Some(format!("__{name}__"));
    }
    if !begins(name)
        || !name.chars().all(|letter| is_plain(letter) || matches!(letter, '.' | '-' | '/'))
    {
        return None;
    }
    Some(
        ESCAPES.iter().fold(name.to_owned(), |name, (plain, escaped)| name.replace(plain, escaped)),
    )
}

/// Returns the escaped name of a field if it is a reserved word.
pub fn escape_reserved(field: &str) -> Option<String> {
    is_reserved(field).then(|| format!("__{field}__"))
}

/// Converts an escaped identifier back to the property name.
#[must_use]
pub fn unescape(name: &str) -> String {
    if !name.contains("__") {
        return name.to_owned();
    }
    if let Some(inner) = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"))
        && is_keyword(inner)
    {
        return inner.to_owned();
    }
    let mut plain = String::new();
    let mut rest = name;
    'letters: while !rest.is_empty() {
        for (letter, escaped) in ESCAPES {
            if let Some(after) = rest.strip_prefix(escaped) {
                plain.push_str(letter);
                rest = after;
                continue 'letters;
            }
        }
        let length = rest.chars().next().map_or(1, char::len_utf8);
        plain.push_str(&rest[..length]);
        rest = &rest[length..];
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_and_malformed_names_are_not_identifiers() {
        for (name, is) in [
            ("a", true),
            ("_b2", true),
            ("2", false),
            ("a-b", false),
            ("", false),
            ("in", false),
            ("loop", false),
        ] {
            assert_eq!(is_identifier(name), is, "{name}");
        }
    }

    #[test]
    fn escaped_names_round_trip() {
        for (name, escaped) in [
            ("plain", "plain"),
            ("a-b", "a__dash__b"),
            ("a.b/c", "a__dot__b__slash__c"),
            ("if", "__if__"),
            ("a__b", "a__underscores__b"),
            ("namespace", "__namespace__"),
        ] {
            assert_eq!(escape(name).as_deref(), Some(escaped));
            assert!(is_identifier(escaped), "{escaped}");
            assert_eq!(unescape(escaped), name);
        }
        assert_eq!(escape("1a"), None);
    }
}

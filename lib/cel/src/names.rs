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

fn has_identifier_start(name: &str) -> bool {
    name.starts_with(|character: char| character.is_ascii_alphabetic() || character == '_')
}

fn is_identifier_char(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Whether a name can be used in an expression without escaping.
#[must_use]
pub fn is_identifier(name: &str) -> bool {
    has_identifier_start(name) && name.chars().all(is_identifier_char) && !is_keyword(name)
}

/// Escapes a property name for use in expressions. Returns `None` if it cannot be escaped.
#[must_use]
pub fn escape(name: &str) -> Option<String> {
    if is_keyword(name) {
        return Some(format!("__{name}__"));
    }
    if !has_identifier_start(name)
        || !name
            .chars()
            .all(|character| is_identifier_char(character) || matches!(character, '.' | '-' | '/'))
    {
        return None;
    }
    Some(
        ESCAPES
            .iter()
            .fold(name.to_owned(), |name, (unescaped, escaped)| name.replace(unescaped, escaped)),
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
    let mut unescaped = String::new();
    let mut rest = name;
    'letters: while !rest.is_empty() {
        for (character, escaped) in ESCAPES {
            if let Some(after) = rest.strip_prefix(escaped) {
                unescaped.push_str(character);
                rest = after;
                continue 'letters;
            }
        }
        let length = rest.chars().next().map_or(1, char::len_utf8);
        unescaped.push_str(&rest[..length]);
        rest = &rest[length..];
    }
    unescaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_and_malformed_names_are_not_identifiers() {
        for (name, expected) in [
            ("a", true),
            ("_b2", true),
            ("2", false),
            ("a-b", false),
            ("", false),
            ("in", false),
            ("loop", false),
        ] {
            assert_eq!(is_identifier(name), expected, "{name}");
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

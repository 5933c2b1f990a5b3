//! Resolves field paths such as `.spec.host` or `.spec['a-b']` against a schema.

use serde_json::{Map, Value};

type SchemaNode = Map<String, Value>;

/// The reason that a path does not resolve, with Kubernetes' message.
#[derive(Debug, thiserror::Error)]
pub(super) enum FieldPathError {
    #[error("unexpected end of JSON path")]
    UnexpectedEnd,
    #[error("array notation is not allowed")]
    ArrayNotation,
    #[error("expected [ or . but got: {0}")]
    ExpectedDelimiter(String),
    #[error("expected single quoted string but got {0}")]
    ExpectedQuote(String),
    /// Holds `None` if the path ends after the backslash.
    #[error(
        "invalid string literal: invalid escape char \\{}",
        .0.map(String::from).unwrap_or_default()
    )]
    InvalidEscape(Option<char>),
    #[error("does not refer to a valid field")]
    UnknownField,
}

/// Returns the normalized path and the schema of the field that it refers to.
///
/// # Errors
///
/// The path is malformed or the field does not exist.
pub(super) fn resolve<'a>(
    path: &str,
    schema: &'a SchemaNode,
    allow_array_notation: bool,
) -> Result<(String, &'a SchemaNode), FieldPathError> {
    let mut rest = path;
    let mut normalized = String::new();
    let mut node = schema;
    while let Some(first) = rest.chars().next() {
        let name;
        (name, rest) = match first {
            '.' => parse_unquoted(&rest[1..]).ok_or(FieldPathError::UnexpectedEnd)?,
            '[' if allow_array_notation => parse_quoted(&rest[1..])?,
            '[' => return Err(FieldPathError::ArrayNotation),
            _ => {
                let (token, _) = parse_unquoted(rest).unwrap_or_default();
                return Err(FieldPathError::ExpectedDelimiter(token));
            }
        };
        (normalized, node) =
            descend(&normalized, &name, node).ok_or(FieldPathError::UnknownField)?;
    }
    Ok((normalized, node))
}

/// Descends into a property or a map value.
fn descend<'a>(
    normalized: &str,
    name: &str,
    node: &'a SchemaNode,
) -> Option<(String, &'a SchemaNode)> {
    let properties = node
        .get("properties")
        .and_then(Value::as_object)
        .filter(|properties| !properties.is_empty());
    match properties {
        Some(properties) => {
            Some((format!("{normalized}.{name}"), properties.get(name)?.as_object()?))
        }
        None => {
            Some((format!("{normalized}[{name}]"), node.get("additionalProperties")?.as_object()?))
        }
    }
}

/// Parses an unquoted name up to the next delimiter.
fn parse_unquoted(text: &str) -> Option<(String, &str)> {
    let end = text.find(['.', '[', ']']).unwrap_or(text.len());
    (!text.is_empty()).then(|| (text[..end].to_owned(), &text[end..]))
}

/// Parses a name between `'` and `']`, with backslash escapes.
fn parse_quoted(text: &str) -> Result<(String, &str), FieldPathError> {
    let inner =
        text.strip_prefix('\'').ok_or_else(|| FieldPathError::ExpectedQuote(text.to_owned()))?;
    let mut name = String::new();
    let mut chars = inner.char_indices();
    while let Some((offset, character)) = chars.next() {
        match character {
            '\'' => {
                let rest =
                    inner[offset + 1..].strip_prefix(']').ok_or(FieldPathError::UnexpectedEnd)?;
                return Ok((name, rest));
            }
            '\\' => name.push(unescape(chars.next().map(|(_, character)| character))?),
            _ => name.push(character),
        }
    }
    Err(FieldPathError::UnexpectedEnd)
}

fn unescape(character: Option<char>) -> Result<char, FieldPathError> {
    match character {
        Some('a') => Ok('\u{7}'),
        Some('b') => Ok('\u{8}'),
        Some('f') => Ok('\u{c}'),
        Some('n') => Ok('\n'),
        Some('r') => Ok('\r'),
        Some('t') => Ok('\t'),
        Some('v') => Ok('\u{b}'),
        Some(character @ ('\'' | '\\')) => Ok(character),
        other => Err(FieldPathError::InvalidEscape(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn paths_resolve_to_fields_and_map_values() {
        let schema = json!({
            "properties": {
                "spec": {"properties": {"a-b": {"additionalProperties": {"type": "string"}}}},
            },
        });
        let schema = schema.as_object().cloned().unwrap_or_default();
        let resolve_path = |path: &str, allow_array_notation: bool| {
            resolve(path, &schema, allow_array_notation)
                .map(|(path, node)| (path, node.contains_key("type")))
                .map_err(|error| error.to_string())
        };
        assert_eq!(resolve_path(".spec['a-b'].x", true), Ok((".spec.a-b[x]".into(), true)));
        assert_eq!(resolve_path(".spec.a-b", false), Ok((".spec.a-b".into(), false)));
        assert_eq!(
            resolve_path(".spec['a-b']", false),
            Err("array notation is not allowed".into())
        );
        assert_eq!(resolve_path(".spec.c", true), Err("does not refer to a valid field".into()));
        assert_eq!(resolve_path("spec.c", true), Err("expected [ or . but got: spec".into()));
        assert_eq!(resolve_path(".spec.", true), Err("unexpected end of JSON path".into()));
    }
}

//! Resolves field paths such as `.spec.host` or `.spec['a-b']` against a schema.

use serde_json::{Map, Value};

type Level = Map<String, Value>;

/// Returns the normalized path and the schema of the field that it refers to.
///
/// # Errors
///
/// The path is malformed or the field does not exist. The message matches Kubernetes'.
pub(super) fn resolve<'a>(
    path: &str,
    schema: &'a Level,
    may_quote: bool,
) -> Result<(String, &'a Level), String> {
    let mut rest = path;
    let mut found = String::new();
    let mut level = schema;
    while let Some(first) = rest.chars().next() {
        let name;
        (name, rest) = match first {
            '.' => plain(&rest[1..]).ok_or("unexpected end of JSON path")?,
            '[' if may_quote => quoted(&rest[1..])?,
            '[' => return Err("array notation is not allowed".into()),
            _ => {
                return Err(format!(
                    "expected [ or . but got: {}",
                    plain(rest).unwrap_or_default().0
                ));
            }
        };
        (found, level) = step(&found, &name, level).ok_or("does not refer to a valid field")?;
    }
    Ok((found, level))
}

/// Descends into a property or a map value.
fn step<'a>(found: &str, name: &str, level: &'a Level) -> Option<(String, &'a Level)> {
    let properties = level
        .get("properties")
        .and_then(Value::as_object)
        .filter(|properties| !properties.is_empty());
    match properties {
        Some(properties) => Some((format!("{found}.{name}"), properties.get(name)?.as_object()?)),
        None => Some((format!("{found}[{name}]"), level.get("additionalProperties")?.as_object()?)),
    }
}

/// Parses an unquoted name up to the next delimiter.
fn plain(text: &str) -> Option<(String, &str)> {
    let end = text.find(['.', '[', ']']).unwrap_or(text.len());
    (!text.is_empty()).then(|| (text[..end].to_owned(), &text[end..]))
}

/// Parses a name between `'` and `']`, with backslash escapes.
fn quoted(text: &str) -> Result<(String, &str), String> {
    let inner = text
        .strip_prefix('\'')
        .ok_or_else(|| format!("expected single quoted string but got {text}"))?;
    let mut name = String::new();
    let mut letters = inner.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\'' => {
                let rest =
                    inner[at + 1..].strip_prefix(']').ok_or("unexpected end of JSON path")?;
                return Ok((name, rest));
            }
            '\\' => name.push(escaped(letters.next().map(|(_, letter)| letter))?),
            _ => name.push(letter),
        }
    }
    Err("unexpected end of JSON path".into())
}

fn escaped(letter: Option<char>) -> Result<char, String> {
    match letter {
        Some('a') => Ok('\u{7}'),
        Some('b') => Ok('\u{8}'),
        Some('f') => Ok('\u{c}'),
        Some('n') => Ok('\n'),
        Some('r') => Ok('\r'),
        Some('t') => Ok('\t'),
        Some('v') => Ok('\u{b}'),
        Some(letter @ ('\'' | '\\')) => Ok(letter),
        other => Err(format!(
            "invalid string literal: invalid escape char \\{}",
            other.map(String::from).unwrap_or_default()
        )),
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
        let type_ = |path: &str, may_quote: bool| {
            resolve(path, &schema, may_quote)
                .map(|(path, level)| (path, level.contains_key("type")))
        };
        assert_eq!(type_(".spec['a-b'].x", true), Ok((".spec.a-b[x]".into(), true)));
        assert_eq!(type_(".spec.a-b", false), Ok((".spec.a-b".into(), false)));
        assert_eq!(type_(".spec['a-b']", false), Err("array notation is not allowed".into()));
        assert_eq!(type_(".spec.c", true), Err("does not refer to a valid field".into()));
        assert_eq!(type_("spec.c", true), Err("expected [ or . but got: spec".into()));
        assert_eq!(type_(".spec.", true), Err("unexpected end of JSON path".into()));
    }
}

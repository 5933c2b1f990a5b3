//! String and regular expression functions.

use super::{Result, text_format};
use crate::{error::EvalError, patterns::PatternCache, value::Value};

/// Calls a regular expression function. Returns `None` for any other call.
pub fn search(
    function: &str,
    target: Option<&Value>,
    arguments: &[Value],
    patterns: &mut PatternCache,
) -> Option<Result> {
    let (text, pattern, limit) = match (target, arguments) {
        (Some(Value::String(text)), [Value::String(pattern)]) => (text, pattern, -1),
        (None, [Value::String(text), Value::String(pattern)]) if function == "matches" => {
            (text, pattern, -1)
        }
        (Some(Value::String(text)), [Value::String(pattern), Value::Int(limit)])
            if function == "findAll" =>
        {
            (text, pattern, *limit)
        }
        _ => return None,
    };
    if !matches!(function, "matches" | "find" | "findAll") {
        return None;
    }
    let regex = match patterns.get(pattern) {
        Ok(regex) => regex,
        Err(error) if function == "matches" => return Some(Err(EvalError::new(error.to_string()))),
        Err(error) => return Some(Err(EvalError::new(format!("Illegal regex: {error}")))),
    };
    Some(Ok(match function {
        "matches" => Value::Bool(regex.is_match(text)),
        "find" => Value::string(regex.find_all(text, 1).first().copied().unwrap_or_default()),
        _ => {
            let limit = usize::try_from(limit).unwrap_or(usize::MAX);
            Value::list(regex.find_all(text, limit).into_iter().map(Value::string).collect())
        }
    }))
}

/// Calls a string function that takes no regular expression. Returns `None` if no overload matches.
pub fn call(function: &str, target: Option<&Value>, arguments: &[Value]) -> Option<Result> {
    if let (None, "strings.quote", [Value::String(text)]) = (target, function, arguments) {
        return Some(Ok(Value::string(&format!("{text:?}"))));
    }
    if let (None, "jsonpatch.escapeKey", [Value::String(text)]) = (target, function, arguments) {
        return Some(Ok(Value::string(&text.replace('~', "~0").replace('/', "~1"))));
    }
    let Some(Value::String(text)) = target else { return None };
    Some(match (function, arguments) {
        ("contains", [Value::String(needle)]) => Ok(Value::Bool(text.contains(needle.as_ref()))),
        ("startsWith", [Value::String(needle)]) => {
            Ok(Value::Bool(text.starts_with(needle.as_ref())))
        }
        ("endsWith", [Value::String(needle)]) => Ok(Value::Bool(text.ends_with(needle.as_ref()))),
        ("lowerAscii", []) => Ok(Value::string(&text.to_ascii_lowercase())),
        ("upperAscii", []) => Ok(Value::string(&text.to_ascii_uppercase())),
        ("trim", []) => Ok(Value::string(text.trim())),
        ("charAt", [Value::Int(index)]) => char_at(text, *index),
        ("indexOf", [Value::String(needle)]) => Ok(index_of(text, needle, 0)),
        ("indexOf", [Value::String(needle), Value::Int(from)]) => {
            search_from(text, needle, *from, index_of)
        }
        ("lastIndexOf", [Value::String(needle)]) => Ok(last_index_of(text, needle, usize::MAX)),
        ("lastIndexOf", [Value::String(needle), Value::Int(to)]) => {
            search_from(text, needle, *to, last_index_of)
        }
        ("substring", [Value::Int(from)]) => substring(text, *from, text.chars().count() as i64),
        ("substring", [Value::Int(from), Value::Int(to)]) => substring(text, *from, *to),
        ("replace", [Value::String(old), Value::String(new)]) => {
            Ok(Value::string(&text.replace(old.as_ref(), new)))
        }
        ("replace", [Value::String(old), Value::String(new), Value::Int(limit)]) => {
            Ok(match usize::try_from(*limit) {
                Ok(limit) => Value::string(&text.replacen(old.as_ref(), new, limit)),
                Err(_) => Value::string(&text.replace(old.as_ref(), new)),
            })
        }
        ("split", [Value::String(separator)]) => Ok(split(text, separator, -1)),
        ("split", [Value::String(separator), Value::Int(limit)]) => {
            Ok(split(text, separator, *limit))
        }
        ("format", [Value::List(values)]) => text_format::format(text, values),
        _ => return None,
    })
}

fn out_of_range(index: i64) -> EvalError {
    EvalError::new(format!("index out of range: {index}"))
}

/// Checks that `index` is a character index or the end of the string.
fn checked_index(text: &str, index: i64) -> std::result::Result<usize, EvalError> {
    usize::try_from(index)
        .ok()
        .filter(|index| *index <= text.chars().count())
        .ok_or_else(|| out_of_range(index))
}

fn char_at(text: &str, index: i64) -> Result {
    let index = checked_index(text, index)?;
    Ok(Value::string(&text.chars().nth(index).map(String::from).unwrap_or_default()))
}

/// Converts a character index to a byte offset, clamped to the end of the string.
fn byte_offset(text: &str, char_index: usize) -> usize {
    text.char_indices().nth(char_index).map_or(text.len(), |(offset, _)| offset)
}

fn char_index(text: &str, byte: Option<usize>) -> Value {
    Value::Int(byte.map_or(-1, |byte| text[..byte].chars().count() as i64))
}

fn index_of(text: &str, needle: &str, from: usize) -> Value {
    let from = byte_offset(text, from);
    char_index(text, text[from..].find(needle).map(|index| from + index))
}

/// Searches for `needle` from character index `index`. An index past the end yields -1, unless
/// `needle` is empty.
fn search_from(
    text: &str,
    needle: &str,
    index: i64,
    search_fn: fn(&str, &str, usize) -> Value,
) -> Result {
    if needle.is_empty() {
        return Ok(Value::Int(index));
    }
    let start = usize::try_from(index).map_err(|_| out_of_range(index))?;
    Ok(if start < text.chars().count() { search_fn(text, needle, start) } else { Value::Int(-1) })
}

fn last_index_of(text: &str, needle: &str, to: usize) -> Value {
    let end = byte_offset(text, to.saturating_add(needle.chars().count()));
    char_index(text, text[..end].rfind(needle))
}

fn substring(text: &str, from: i64, to: i64) -> Result {
    let start = checked_index(text, from)?;
    let end = checked_index(text, to)?;
    if start > end {
        return Err(EvalError::new(format!("invalid substring range. start: {from}, end: {to}")));
    }
    Ok(Value::string(&text.chars().skip(start).take(end - start).collect::<String>()))
}

fn split(text: &str, separator: &str, limit: i64) -> Value {
    let parts: Vec<Value> = match limit {
        0 => Vec::new(),
        limit if separator.is_empty() => {
            split_chars(text, usize::try_from(limit).unwrap_or(usize::MAX))
        }
        limit if limit < 0 => text.split(separator).map(Value::string).collect(),
        limit => text
            .splitn(usize::try_from(limit).unwrap_or(usize::MAX), separator)
            .map(Value::string)
            .collect(),
    };
    Value::list(parts)
}

/// Splits a string into characters, in at most `limit` parts. The last part holds the remainder.
fn split_chars(text: &str, limit: usize) -> Vec<Value> {
    let end = byte_offset(text, limit.saturating_sub(1));
    let characters =
        text[..end].chars().map(|character| Value::string(character.encode_utf8(&mut [0; 4])));
    characters.chain((end < text.len()).then(|| Value::string(&text[end..]))).collect()
}

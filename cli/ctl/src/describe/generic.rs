//! Describes any object as a tree of its fields, with `camelCase` names turned into titles.

use serde_json::Value;

use super::{
    document::{Document, entries, show},
    metadata,
};

/// Words that are printed in capitals.
const ACRONYMS: [&str; 5] = ["API", "GUID", "OSB", "UID", "URL"];

/// Describes an object whose kind has no dedicated layout.
pub fn describe(document: &mut Document, object: &Value) {
    metadata::identity(document, object);
    metadata::labels_and_annotations(document, object);
    let mut rest = object.clone();
    if let Some(meta) = rest.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.retain(|name, _| {
            !["name", "namespace", "labels", "annotations", "managedFields"]
                .contains(&name.as_str())
        });
    }
    content(document, 0, &rest);
}

/// Adds the fields of a map, recursively.
pub fn content(document: &mut Document, level: usize, map: &Value) {
    for (name, value) in entries(map) {
        let label = to_title(name);
        match value {
            Value::Object(_) => {
                document.line(level, &format!("{label}:"));
                content(document, level + 1, value);
            }
            Value::Array(items) => {
                document.line(level, &format!("{label}:"));
                for item in items {
                    if item.is_object() {
                        content(document, level + 1, item);
                    } else {
                        document.line(level + 1, &inline(item));
                    }
                }
            }
            scalar => document.field(level, &label, inline(scalar)),
        }
    }
}

/// A value on one line, in Go's notation.
fn inline(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".into(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(" "))
        }
        Value::Object(map) => {
            format!(
                "map[{}]",
                map.iter()
                    .map(|(key, value)| format!("{key}:{}", inline(value)))
                    .collect::<Vec<_>>()
                    .join(" ")
            )
        }
        scalar => show(scalar),
    }
}

/// Converts `podIPAddress` to `Pod IP Address`. A name with characters other than letters and
/// hyphens is user-defined, and is kept.
fn to_title(name: &str) -> String {
    if !name.chars().all(|character| character.is_alphabetic() || character == '-') {
        return name.to_owned();
    }
    let characters: Vec<char> = name.chars().collect();
    let mut words: Vec<String> = Vec::new();
    for (index, &character) in characters.iter().enumerate() {
        let continues = characters[..index].last().is_some_and(|&previous| {
            let starts_word = !previous.is_uppercase()
                || characters.get(index + 1).is_some_and(|next| next.is_lowercase());
            (previous == '-') == (character == '-') && !(character.is_uppercase() && starts_word)
        });
        match words.last_mut() {
            Some(word) if continues => word.push(character),
            _ => words.push(character.to_uppercase().collect()),
        }
    }
    let capitalize_acronym = |word: String| {
        Some(word.to_uppercase()).filter(|upper| ACRONYMS.contains(&upper.as_str())).unwrap_or(word)
    };
    words.into_iter().map(capitalize_acronym).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_names_become_titles() {
        for (name, expected) in [
            ("apiVersion", "API Version"),
            ("uid", "UID"),
            ("podIPAddress", "Pod IP Address"),
            ("caBundle", "Ca Bundle"),
            ("dry-run", "Dry - Run"),
            ("app.kubernetes.io/name", "app.kubernetes.io/name"),
            ("sha256", "sha256"),
            ("", ""),
        ] {
            assert_eq!(to_title(name), expected);
        }
    }
}

//! Defaults and validation for field manager names.

use serde_json::Value;

use crate::{field::FieldError, object::meta};

/// Longest name, in bytes.
const LENGTH_MAX: usize = 128;
/// Longest subresource of an entry, in bytes.
const SUBRESOURCE_LENGTH_MAX: usize = 256;
/// Mistakes in entries that are told: each wrong letter shows its whole name.
const TOLD_MAX: usize = 100;

/// The name that a request gives, or the program's name in its `User-Agent`.
#[must_use]
pub fn default_manager(named: &str, user_agent: &str) -> String {
    if !named.is_empty() {
        return named.to_owned();
    }
    let program = user_agent.split('/').next().unwrap_or_default();
    let mut name = String::new();
    for letter in program.chars().filter(|letter| is_printable(*letter)) {
        if name.len() + letter.len_utf8() > LENGTH_MAX {
            break;
        }
        name.push(letter);
    }
    name
}

/// Mistakes in a name that a request gives.
#[must_use]
pub fn validate_manager(name: &str, path: &str) -> Vec<FieldError> {
    // Its letters are not looked at: each wrong one would show all of it.
    if name.len() > LENGTH_MAX {
        return vec![FieldError::too_long(path, LENGTH_MAX)];
    }
    let mut errors = Vec::new();
    for (position, letter) in name.char_indices().filter(|(_, letter)| !is_printable(*letter)) {
        let code = format!("U+{:04X}", u32::from(letter));
        errors.push(FieldError::invalid(path, &name.into(), format!("invalid character {code} (at position {position})")));
    }
    errors
}

/// Mistakes in the names that an object's entries have.
pub(super) fn validate_names(object: &Value) -> Vec<FieldError> {
    let entries = meta::get(object, "managedFields").and_then(Value::as_array).into_iter().flatten();
    let mistakes = entries.enumerate().flat_map(|(index, entry)| {
        let path = |field: &str| format!("metadata.managedFields[{index}].{field}");
        let mut errors = validate_manager(entry["manager"].as_str().unwrap_or_default(), &path("manager"));
        if entry["subresource"].as_str().is_some_and(|name| name.len() > SUBRESOURCE_LENGTH_MAX) {
            errors.push(FieldError::too_long(path("subresource"), SUBRESOURCE_LENGTH_MAX));
        }
        errors
    });
    mistakes.take(TOLD_MAX).collect()
}

/// Letters, marks, numbers, punctuation, symbols and the space.
fn is_printable(letter: char) -> bool {
    let other_space = letter.is_whitespace() && letter != ' ';
    let unassigned_or_format = matches!(letter, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{e000}'..='\u{f8ff}');
    !letter.is_control() && !other_space && !unassigned_or_format
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_name_is_the_default() {
        for (named, agent, expected) in [
            ("mine", "kubectl/v1.33", "mine"),
            ("", "kubectl/v1.33 (linux/amd64)", "kubectl"),
            ("", "", ""),
            ("", "a\u{7}b c/1", "ab c"),
        ] {
            assert_eq!(default_manager(named, agent), expected);
        }
        assert_eq!(default_manager("", &"é".repeat(100)).len(), 128);
    }

    #[test]
    fn names_are_short_and_printable() {
        assert!(validate_manager("kubectl client", "fieldManager").is_empty());
        assert_eq!(
            validate_manager(&"x".repeat(129), "fieldManager")[0].to_string(),
            "fieldManager: Too long: may not be more than 128 bytes"
        );
        let error = validate_manager("a\u{1}", "fieldManager").remove(0).to_string();
        assert!(error.ends_with("invalid character U+0001 (at position 1)"), "{error}");
    }
}

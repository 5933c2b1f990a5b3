//! Defaults and validation for field manager names.

use serde_json::Value;

use crate::{field::FieldError, object::meta};

/// Maximum length of a manager name, in bytes.
const LENGTH_MAX: usize = 128;
/// Maximum length of an entry's subresource, in bytes.
const SUBRESOURCE_LENGTH_MAX: usize = 256;
/// Maximum number of reported errors. Each invalid character produces an error that quotes the
/// whole name.
const ERRORS_MAX: usize = 100;

/// Returns the request's `fieldManager`, or else the product name from its `User-Agent`.
#[must_use]
pub fn default_manager(field_manager: &str, user_agent: &str) -> String {
    if !field_manager.is_empty() {
        return field_manager.to_owned();
    }
    let program = user_agent.split('/').next().unwrap_or_default();
    let mut name = String::new();
    for character in program.chars().filter(|character| is_printable(*character)) {
        if name.len() + character.len_utf8() > LENGTH_MAX {
            break;
        }
        name.push(character);
    }
    name
}

/// Checks that a manager name is printable and within the length limit.
#[must_use]
pub fn validate_manager(name: &str, path: &str) -> Vec<FieldError> {
    // Skip the character check for an overlong name, because each error would quote all of it.
    if name.len() > LENGTH_MAX {
        return vec![FieldError::too_long(path, LENGTH_MAX)];
    }
    let mut errors = Vec::new();
    for (position, character) in
        name.char_indices().filter(|(_, character)| !is_printable(*character))
    {
        let code = format!("U+{:04X}", u32::from(character));
        errors.push(FieldError::invalid(
            path,
            &name.into(),
            format!("invalid character {code} (at position {position})"),
        ));
    }
    errors
}

/// Validates the manager and subresource names in an object's `managedFields`.
pub(super) fn validate_names(object: &Value) -> Vec<FieldError> {
    let entries =
        meta::get(object, "managedFields").and_then(Value::as_array).into_iter().flatten();
    let problems = entries.enumerate().flat_map(|(index, entry)| {
        let path = |field: &str| format!("metadata.managedFields[{index}].{field}");
        let mut errors =
            validate_manager(entry["manager"].as_str().unwrap_or_default(), &path("manager"));
        if entry["subresource"].as_str().is_some_and(|name| name.len() > SUBRESOURCE_LENGTH_MAX) {
            errors.push(FieldError::too_long(path("subresource"), SUBRESOURCE_LENGTH_MAX));
        }
        errors
    });
    problems.take(ERRORS_MAX).collect()
}

/// Whether the character is a letter, mark, number, punctuation, symbol or the ASCII space.
fn is_printable(character: char) -> bool {
    let other_space = character.is_whitespace() && character != ' ';
    let unassigned_or_format = matches!(
        character,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{e000}'..='\u{f8ff}',
    );
    !character.is_control() && !other_space && !unassigned_or_format
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_defaults_to_user_agent_product() {
        for (field_manager, agent, expected) in [
            ("mine", "kubectl/v1.33", "mine"),
            ("", "kubectl/v1.33 (linux/amd64)", "kubectl"),
            ("", "", ""),
            ("", "a\u{7}b c/1", "ab c"),
        ] {
            assert_eq!(default_manager(field_manager, agent), expected);
        }
        assert_eq!(default_manager("", &"é".repeat(100)).len(), 128);
    }

    #[test]
    fn overlong_and_unprintable_names_are_rejected() {
        assert!(validate_manager("kubectl client", "fieldManager").is_empty());
        assert_eq!(
            validate_manager(&"x".repeat(129), "fieldManager")[0].to_string(),
            "fieldManager: Too long: may not be more than 128 bytes"
        );
        let error = validate_manager("a\u{1}", "fieldManager").remove(0).to_string();
        assert!(error.ends_with("invalid character U+0001 (at position 1)"), "{error}");
    }
}

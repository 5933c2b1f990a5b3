//! Warnings about a patch that parses but has unknown or duplicate fields.

use serde_json::Value;

use super::PatchType;
use crate::decode::{self, FieldValidation};

/// The valid members of a JSON patch operation.
const PARTS: [&str; 4] = ["op", "path", "from", "value"];

/// Returns messages for duplicate fields and unknown operation members. Empty if field validation
/// is `Ignore`.
pub(crate) fn notes(
    patch_type: PatchType,
    body: &[u8],
    validation: FieldValidation,
) -> Vec<String> {
    if validation == FieldValidation::Ignore {
        return Vec::new();
    }
    // Invalid JSON was already rejected when the patch was applied.
    let Ok((patch, repeated)) = decode::parse(body) else { return Vec::new() };
    let Value::Array(operations) = patch else { return repeated };
    if patch_type != PatchType::Json {
        return repeated;
    }
    let mut notes = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        let parts = operation.as_object().into_iter().flat_map(|operation| operation.keys());
        let unknown = parts.filter(|part| !PARTS.contains(&part.as_str()));
        notes.extend(unknown.map(|part| format!("json patch unknown field \"[{index}].{part}\"")));
        let here = format!("duplicate field \"[{index}].");
        notes.extend(
            repeated
                .iter()
                .filter(|note| note.starts_with(&here))
                .map(|note| format!("json patch {note}")),
        );
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_and_unknown_patch_fields_are_reported() {
        let patch = br#"[{"op": "add", "path": "/a", "value": 1, "foo": 2}, {"op": "add", "path": "/b", "path": "/c", "value": {"x": 1}}]"#;
        assert_eq!(
            notes(PatchType::Json, patch, FieldValidation::Warn),
            ["json patch unknown field \"[0].foo\"", "json patch duplicate field \"[1].path\""]
        );
        assert!(notes(PatchType::Json, patch, FieldValidation::Ignore).is_empty());
        let patch = br#"{"spec": {"paused": true, "paused": false}}"#;
        assert_eq!(
            notes(PatchType::Merge, patch, FieldValidation::Strict),
            ["duplicate field \"spec.paused\""]
        );
    }
}

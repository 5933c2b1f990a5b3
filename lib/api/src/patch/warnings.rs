//! Warnings about a patch that parses but has unknown or duplicate fields.

use serde_json::Value;

use super::PatchType;
use crate::decode::{self, FieldValidation};

/// The valid members of a JSON patch operation.
const OPERATION_FIELDS: [&str; 4] = ["op", "path", "from", "value"];

/// Returns messages for duplicate fields and unknown operation members. Empty if field validation
/// is `Ignore`.
pub(crate) fn strict_errors(
    patch_type: PatchType,
    body: &[u8],
    validation: FieldValidation,
) -> Vec<String> {
    if validation == FieldValidation::Ignore {
        return Vec::new();
    }
    // Invalid JSON was already rejected when the patch was applied.
    let Ok((patch, duplicates)) = decode::parse(body) else { return Vec::new() };
    let Value::Array(operations) = patch else { return duplicates };
    if patch_type != PatchType::Json {
        return duplicates;
    }
    let mut strict_errors = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        let fields = operation.as_object().into_iter().flat_map(|operation| operation.keys());
        let unknown = fields.filter(|field| !OPERATION_FIELDS.contains(&field.as_str()));
        strict_errors
            .extend(unknown.map(|field| format!("json patch unknown field \"[{index}].{field}\"")));
        let prefix = format!("duplicate field \"[{index}].");
        strict_errors.extend(
            duplicates
                .iter()
                .filter(|message| message.starts_with(&prefix))
                .map(|message| format!("json patch {message}")),
        );
    }
    strict_errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_and_unknown_patch_fields_are_reported() {
        let patch = br#"[{"op": "add", "path": "/a", "value": 1, "foo": 2}, {"op": "add", "path": "/b", "path": "/c", "value": {"x": 1}}]"#;
        assert_eq!(
            strict_errors(PatchType::Json, patch, FieldValidation::Warn),
            ["json patch unknown field \"[0].foo\"", "json patch duplicate field \"[1].path\""]
        );
        assert!(strict_errors(PatchType::Json, patch, FieldValidation::Ignore).is_empty());
        let patch = br#"{"spec": {"paused": true, "paused": false}}"#;
        assert_eq!(
            strict_errors(PatchType::Merge, patch, FieldValidation::Strict),
            ["duplicate field \"spec.paused\""]
        );
    }
}

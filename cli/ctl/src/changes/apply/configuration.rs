//! The last-applied-configuration annotation, byte for byte as kubectl writes it, and the patch
//! derived from it. Performs no I/O.

use anyhow::{Context, Result};
use kontiki_api::object::meta;
use serde_json::Value;

use crate::changes::three_way::{self, Patch};

/// The annotation in which kubectl and Kontiki record the manifest that they applied.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns the manifest with its own JSON recorded in the last-applied-configuration annotation.
pub fn annotate(manifest: &Value) -> Value {
    let mut annotated = manifest.clone();
    let mut annotations =
        meta::get(manifest, "annotations").and_then(Value::as_object).cloned().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    meta::set(&mut annotated, "annotations", annotations);
    let mut recorded = String::new();
    for character in annotated.to_string().chars() {
        match character {
            // Go's JSON encoder escapes these characters.
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                recorded += &format!("\\u{:04x}", u32::from(character));
            }
            _ => recorded.push(character),
        }
    }
    annotated["metadata"]["annotations"][LAST_APPLIED] = (recorded + "\n").into();
    annotated
}

/// The patch that applies an annotated manifest to the live object.
pub fn patch(annotated: &Value, live: &Value) -> Result<Patch> {
    let mut original =
        match meta::annotation(live, LAST_APPLIED).filter(|recorded| !recorded.is_empty()) {
            Some(recorded) => serde_json::from_str(recorded)
                .with_context(|| format!("the annotation {LAST_APPLIED} is not JSON"))?,
            None => Value::Null,
        };
    // A manifest exported from the cluster contains these fields, and the server rejects or ignores
    // their removal.
    for field in ["uid", "resourceVersion", "managedFields"] {
        meta::remove(&mut original, field);
    }
    Ok(three_way::patch(&original, annotated, live))
}

/// Recursively removes null fields, since null means "absent" in a new object. Returns whether any
/// were removed.
pub fn prune_nulls(value: &mut Value) -> bool {
    match value {
        Value::Object(members) => {
            let count = members.len();
            members.retain(|_, member| !member.is_null());
            let has_pruned = members.len() < count;
            members.values_mut().map(prune_nulls).fold(has_pruned, |any, pruned| any | pruned)
        }
        Value::Array(items) => {
            items.iter_mut().map(prune_nulls).fold(false, |any, pruned| any | pruned)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn last_applied_annotation_matches_kubectl() {
        let manifest = json!({
            "kind": "ConfigMap",
            "apiVersion": "v1",
            "metadata": {"name": "a"},
            "data": {"a": "<é>"},
        });
        let annotated = annotate(&manifest);
        let expected = r#"{"apiVersion":"v1","data":{"a":"\u003cé\u003e"},"kind":"ConfigMap","metadata":{"annotations":{},"name":"a"}}"#;
        assert_eq!(meta::annotation(&annotated, LAST_APPLIED).unwrap(), format!("{expected}\n"));
        assert_eq!(annotate(&annotated), annotated);
        assert!(patch(&annotated, &annotated).unwrap().is_empty());
    }
}

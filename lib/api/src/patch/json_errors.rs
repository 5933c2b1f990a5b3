//! Error messages for failed JSON patch operations. They match Kubernetes' messages, which webhook
//! and policy authors are familiar with.

use json_patch::PatchOperation;
use serde_json::Value;

use crate::object::Pointer;

const MISSING: &str = "missing value";

/// Returns the error message for an operation that failed on `document`.
pub(super) fn failure_message(document: &Value, operation: &PatchOperation) -> String {
    let has_parent = |path: &str| parent(document, path).is_some();
    match operation {
        PatchOperation::Add(add) => match add.path.as_str() {
            path if has_parent(path) => {
                format!("error in add for path: '{path}': {}", last_segment_error(document, path))
            }
            path => {
                format!("add operation does not apply: doc is missing path: \"{path}\": {MISSING}")
            }
        },
        PatchOperation::Remove(remove) => match remove.path.as_str() {
            path if has_parent(path) => {
                format!(
                    "error in remove for path: '{path}': {}",
                    last_segment_error(document, path)
                )
            }
            path => format!(
                "remove operation does not apply: doc is missing path: \"{path}\": {MISSING}"
            ),
        },
        PatchOperation::Replace(replace) => {
            let path = replace.path.as_str();
            let missing_kind = if has_parent(replace.path.as_str()) { "key" } else { "path" };
            format!(
                "replace operation does not apply: doc is missing {missing_kind}: {path}: {MISSING}"
            )
        }
        PatchOperation::Move(from) => match (from.from.as_str(), from.path.as_str()) {
            (source, _) if !has_parent(source) => {
                format!(
                    "move operation does not apply: doc is missing from path: {source}: {MISSING}"
                )
            }
            (source, _) if document.at(source).is_none() => {
                format!(
                    "error in move for path: '{}': {}",
                    last_segment(source),
                    last_segment_error(document, source)
                )
            }
            (_, path) => format!(
                "move operation does not apply: doc is missing destination path: {path}: {MISSING}"
            ),
        },
        PatchOperation::Copy(copy) => match (copy.from.as_str(), copy.path.as_str()) {
            (source, _) if !has_parent(source) => {
                format!(
                    "copy operation does not apply: doc is missing from path: {source}: {MISSING}"
                )
            }
            (_, path) => format!(
                "copy operation does not apply: doc is missing destination path: {path}: {MISSING}"
            ),
        },
        PatchOperation::Test(test) => match test.path.as_str() {
            path if has_parent(path) || path.is_empty() => {
                format!("testing value {path} failed: test failed")
            }
            path => format!("test operation does not apply: is missing path: {path}: {MISSING}"),
        },
    }
}

/// The parent map or list of a path.
fn parent<'d>(document: &'d Value, path: &str) -> Option<&'d Value> {
    document.at(path.rsplit_once('/')?.0).filter(|parent| parent.is_object() || parent.is_array())
}

fn last_segment(path: &str) -> String {
    path.rsplit('/').next().unwrap_or_default().replace("~1", "/").replace("~0", "~")
}

/// The error message for a path whose last segment is invalid.
fn last_segment_error(document: &Value, path: &str) -> String {
    let segment = last_segment(path);
    if parent(document, path).is_some_and(Value::is_object) {
        return format!("Unable to remove nonexistent key: {segment}: {MISSING}");
    }
    match segment.parse::<i64>() {
        Ok(_) => format!("Unable to access invalid index: {segment}: invalid index referenced"),
        Err(_) => {
            format!(
                "value was not a proper array index: '{segment}': strconv.Atoi: parsing \
                 {segment:?}: invalid syntax"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_operation_messages_match_kubernetes() {
        let document = json!({"data": {"a": "1"}, "list": ["x"]});
        for (operation, expected) in [
            (
                json!({"op": "add", "path": "/metadata/labels/a", "value": 1}),
                "add operation does not apply: doc is missing path: \"/metadata/labels/a\": \
                 missing value",
            ),
            (
                json!({"op": "add", "path": "/list/7", "value": 1}),
                "error in add for path: '/list/7': Unable to access invalid index: 7: invalid \
                 index referenced",
            ),
            (
                json!({"op": "remove", "path": "/data/b~1c"}),
                "error in remove for path: '/data/b~1c': Unable to remove nonexistent key: b/c: \
                 missing value",
            ),
            (
                json!({"op": "replace", "path": "/none/a", "value": 1}),
                "replace operation does not apply: doc is missing path: /none/a: missing value",
            ),
            (
                json!({"op": "move", "from": "/data/b", "path": "/data/c"}),
                "error in move for path: 'b': Unable to remove nonexistent key: b: missing value",
            ),
            (
                json!({"op": "copy", "from": "/none/b", "path": "/data/c"}),
                "copy operation does not apply: doc is missing from path: /none/b: missing value",
            ),
            (
                json!({"op": "test", "path": "/data/a", "value": "2"}),
                "testing value /data/a failed: test failed",
            ),
        ] {
            let operation: PatchOperation = serde_json::from_value(operation).unwrap();
            assert_eq!(failure_message(&document, &operation), expected);
        }
    }
}

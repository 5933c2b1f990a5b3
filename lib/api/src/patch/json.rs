//! JSON patch, RFC 6902.

use json_patch::{Patch, PatchOperation};
use serde_json::Value;

use super::json_errors::failure_message;
use crate::decode::{go_json_type, go_syntax_error};
use crate::status::Status;

/// Maximum number of operations in a patch, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;
/// Maximum total size that `copy` operations may add, so that a tiny patch cannot expand to
/// gigabytes.
const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Limit on the total number of list items shifted and nested values moved. Each insertion or
/// removal in a long list shifts nearly every item, which blocks other requests.
const MOVED_ITEMS_MAX: usize = 100_000_000;
/// Maximum nesting depth of the result. `serde_json` cannot parse deeper values. Clone and drop are
/// also recursive, so copying a value into itself a few times would overflow the stack.
const DEPTH_MAX: usize = 127;

/// An error from applying a JSON patch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JsonPatchError {
    /// The patch cannot be decoded.
    Malformed(String),
    /// The patch exceeds a limit, which the string describes.
    LimitExceeded(String),
    /// An operation cannot be applied to the object.
    OperationFailed(String),
}

/// The error response for a client's PATCH request.
impl From<JsonPatchError> for Status {
    fn from(error: JsonPatchError) -> Self {
        match error {
            JsonPatchError::Malformed(reason) => {
                Self::bad_request(format!("error decoding patch: {reason}"))
            }
            JsonPatchError::LimitExceeded(limit) => {
                let message = format!("Request entity too large: The allowed maximum {limit}");
                Self::failure(413, "RequestEntityTooLarge", message)
            }
            JsonPatchError::OperationFailed(_) => unprocessable_error(),
        }
    }
}

/// Applies a JSON patch.
///
/// # Errors
/// The patch is malformed, exceeds a limit or has a failing operation, including a failed `test`.
pub fn json_patch(object: &Value, body: &[u8]) -> Result<Value, JsonPatchError> {
    apply_operations(object, body).map_err(|failure| failure.error)
}

/// Applies a JSON patch, or returns `None` if a `test` operation fails.
pub fn json_patch_if_tests_pass(
    object: &Value,
    body: &[u8],
) -> Result<Option<Value>, JsonPatchError> {
    match apply_operations(object, body) {
        Ok(patched) => Ok(Some(patched)),
        Err(failure) if failure.is_failed_test => Ok(None),
        Err(failure) => Err(failure.error),
    }
}

/// Parses the operations of a patch. A missing `value` is treated as null, because clients omit
/// empty values.
fn operations(body: &[u8]) -> Result<Vec<Value>, JsonPatchError> {
    let wrong_type = |value: &Value, type_prefix: &str| {
        let value = go_json_type(value);
        JsonPatchError::Malformed(format!(
            "json: cannot unmarshal {value} into Go value of type {type_prefix}handlers.jsonPatchOp"
        ))
    };
    let mut operations = match serde_json::from_slice(body) {
        Ok(Value::Array(operations)) => operations,
        Ok(Value::Null) => Vec::new(),
        Ok(other) => return Err(wrong_type(&other, "[]")),
        Err(error) => return Err(JsonPatchError::Malformed(go_syntax_error(&error, body))),
    };
    if let Some(other) =
        operations.iter().find(|operation| !operation.is_object() && !operation.is_null())
    {
        return Err(wrong_type(other, ""));
    }
    for operation in operations.iter_mut().filter_map(Value::as_object_mut) {
        operation.entry("value").or_insert(Value::Null);
    }
    Ok(operations)
}

struct Failure {
    error: JsonPatchError,
    /// Whether a `test` operation found a different or missing value.
    is_failed_test: bool,
}

fn apply_operations(object: &Value, body: &[u8]) -> Result<Value, Failure> {
    let fail = |error| Failure { error, is_failed_test: false };
    let operations = operations(body).map_err(fail)?;
    let unknown = operations.iter().find_map(|operation| {
        let kind = operation["op"].as_str().unwrap_or("unknown");
        (!["add", "remove", "replace", "move", "copy", "test"].contains(&kind))
            .then(|| format!("Unexpected kind: {kind}"))
    });
    let patch: Patch = match serde_json::from_value(Value::Array(operations)) {
        Ok(patch) => patch,
        // An unknown `op` or a missing member is reported as a failed operation instead of a
        // decoding error.
        Err(error) => {
            return Err(fail(JsonPatchError::OperationFailed(
                unknown.unwrap_or_else(|| error.to_string()),
            )));
        }
    };
    if patch.len() > OPERATIONS_MAX {
        let limit = format!("operations in a JSON patch is {OPERATIONS_MAX}, got {}", patch.len());
        return Err(fail(JsonPatchError::LimitExceeded(limit)));
    }
    let mut patched = object.clone();
    let mut cost = Cost::default();
    for operation in patch.iter() {
        if apply_operation(&mut patched, operation, &mut cost).is_none() {
            return Err(Failure {
                error: JsonPatchError::OperationFailed(failure_message(&patched, operation)),
                is_failed_test: fails_test(&patched, operation),
            });
        }
        if cost.moved_items > MOVED_ITEMS_MAX {
            let limit = format!("items that a JSON patch moves is {MOVED_ITEMS_MAX}");
            return Err(fail(JsonPatchError::LimitExceeded(limit)));
        }
    }
    Ok(patched)
}

/// Whether a failed operation is a `test` whose parent path exists, meaning that the value differs
/// or is missing.
fn fails_test(document: &Value, operation: &PatchOperation) -> bool {
    let PatchOperation::Test(test) = operation else { return false };
    let parent = test.path.as_str().rsplit_once('/').map_or("", |(parent, _)| parent);
    document.pointer(parent).is_some()
}

/// Counts the bytes copied and items moved by a patch. These need their own limits, because a small
/// patch can cause a lot of either.
#[derive(Default)]
struct Cost {
    copied_bytes: usize,
    moved_items: usize,
}

/// Applies one operation, or returns `None` if it fails. Includes Kubernetes' extensions to the
/// RFC: a missing map key reads as null and can be replaced, and a negative index counts from the
/// end of the list.
fn apply_operation(
    document: &mut Value,
    operation: &PatchOperation,
    cost: &mut Cost,
) -> Option<()> {
    match operation {
        PatchOperation::Add(add) => add_value(document, add.path.as_str(), add.value.clone(), cost),
        PatchOperation::Remove(remove) => {
            remove_value(document, remove.path.as_str(), cost).map(drop)
        }
        PatchOperation::Replace(replace) if replace.path.as_str().is_empty() => {
            *document = Some(replace.value.clone())
                .filter(|value| value.is_object() || value.is_array())?;
            Some(())
        }
        PatchOperation::Replace(replace) => {
            is_within_depth(replace.path.as_str(), &replace.value, cost).then_some(())?;
            match find_parent(document, replace.path.as_str())? {
                (Value::Array(items), segment) => {
                    let position = index(&segment, items.len())?;
                    *items.get_mut(position)? = replace.value.clone();
                }
                (map, segment) => drop(map.as_object_mut()?.insert(segment, replace.value.clone())),
            }
            Some(())
        }
        PatchOperation::Move(from) => {
            let value = remove_value(document, from.from.as_str(), cost)?;
            add_value(document, from.path.as_str(), value, cost)
        }
        PatchOperation::Copy(copy) => {
            let value = read(document, copy.from.as_str())?.clone();
            cost.copied_bytes += value.to_string().len();
            (cost.copied_bytes <= COPIED_BYTES_MAX)
                .then(|| add_value(document, copy.path.as_str(), value, cost))?
        }
        PatchOperation::Test(test) => {
            let found = if test.path.as_str().is_empty() {
                &*document
            } else {
                read(document, test.path.as_str())?
            };
            (*found == test.value).then_some(())
        }
    }
}

/// Returns the parent map or list of a path, and the last path segment.
fn find_parent<'a>(document: &'a mut Value, path: &str) -> Option<(&'a mut Value, String)> {
    let mut segments =
        path.split('/').skip(1).map(|segment| segment.replace("~1", "/").replace("~0", "~"));
    let mut current = document;
    let mut last = segments.next()?;
    for next in segments {
        current = match current {
            Value::Array(items) => {
                let position = index(&last, items.len())?;
                items.get_mut(position)?
            }
            other => other.as_object_mut()?.get_mut(&last)?,
        };
        last = next;
    }
    (current.is_object() || current.is_array()).then_some((current, last))
}

/// Parses a list index. A negative index counts back from `length`.
fn index(segment: &str, length: usize) -> Option<usize> {
    let number: isize = segment.parse().ok()?;
    if number < 0 {
        length.checked_sub(number.unsigned_abs())
    } else {
        usize::try_from(number).ok()
    }
}

fn read<'a>(document: &'a mut Value, path: &str) -> Option<&'a Value> {
    match find_parent(document, path)? {
        (Value::Array(items), segment) => items.get(index(&segment, items.len())?),
        (map, segment) => Some(map.get(&segment).unwrap_or(&Value::Null)),
    }
}

/// Whether placing `value` at `path` stays within the depth limit. The check traverses the whole
/// value, so each nested value is added to `work.moved_items`.
fn is_within_depth(path: &str, value: &Value, cost: &mut Cost) -> bool {
    fn fits(value: &Value, levels: usize, cost: &mut Cost) -> bool {
        cost.moved_items += 1;
        match value {
            Value::Array(items) => {
                levels > 0 && items.iter().all(|item| fits(item, levels - 1, cost))
            }
            Value::Object(map) => {
                levels > 0 && map.values().all(|item| fits(item, levels - 1, cost))
            }
            _ => true,
        }
    }
    DEPTH_MAX.checked_sub(path.matches('/').count()).is_some_and(|levels| fits(value, levels, cost))
}

fn add_value(document: &mut Value, path: &str, value: Value, cost: &mut Cost) -> Option<()> {
    is_within_depth(path, &value, cost).then_some(())?;
    match find_parent(document, path)? {
        (Value::Array(items), segment) if segment == "-" => items.push(value),
        (Value::Array(items), segment) => {
            let position =
                index(&segment, items.len() + 1).filter(|position| *position <= items.len())?;
            cost.moved_items += items.len() - position;
            items.insert(position, value);
        }
        (map, segment) => drop(map.as_object_mut()?.insert(segment, value)),
    }
    Some(())
}

fn remove_value(document: &mut Value, path: &str, cost: &mut Cost) -> Option<Value> {
    match find_parent(document, path)? {
        (Value::Array(items), segment) => {
            let position =
                index(&segment, items.len()).filter(|position| *position < items.len())?;
            cost.moved_items += items.len() - position;
            Some(items.remove(position))
        }
        (map, segment) => map.as_object_mut()?.remove(&segment),
    }
}

/// Kubernetes' generic 422 error for a patch that cannot be applied. It includes no details.
pub(super) fn unprocessable_error() -> Status {
    let mut status = Status::failure(
        422,
        "Invalid",
        "the server rejected our request due to an error in our request",
    );
    status.details = Some(crate::status::StatusDetails::default());
    status
}

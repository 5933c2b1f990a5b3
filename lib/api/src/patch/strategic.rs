//! Strategic merge patch: lists are merged by the merge keys in the schema table.
//!
//! The supported directives are `$patch: delete | replace | merge`, `$retainKeys`,
//! `$setElementOrder/F` and `$deleteFromPrimitiveList/F`. Behaviour follows
//! <https://git.k8s.io/community/contributors/devel/sig-api-machinery/strategic-merge-patch.md>.
//! Unspecified cases, including the order of list items, match a v1.36 server.

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::{JsonPatchError, json::unprocessable_error};
use crate::go;
use crate::schema::{self, Field, Shape, Type};
use crate::status::Status;

mod list;

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const SET_ELEMENT_ORDER: &str = "$setElementOrder";
const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList";
/// Limit on the total number of values in repeatedly merged items. Each repetition of a merge key
/// costs the item's full size.
const REMERGED_VALUES_MAX: usize = 1_000_000;

/// An error from applying a strategic merge patch.
#[derive(Debug)]
enum MergeError {
    /// The patch is malformed: 400.
    Malformed(&'static str),
    /// The patch uses an unsupported construct: a generic 422.
    Unsupported,
    /// The patch repeats large items too often: 413.
    TooLarge,
    /// Any other error: 500, as in Kubernetes.
    Other(String),
}

type MergeResult<T> = Result<T, MergeError>;

/// Counts the cost of merging the same list item repeatedly. The size limits of the patch and the
/// object do not bound this cost.
#[derive(Default)]
struct Cost {
    remerged_values: usize,
}

impl Cost {
    /// Adds the item's size to the cost, and fails above `REMERGED_VALUES_MAX`. Called when the
    /// item's merge key already appeared in the patch.
    fn charge_remerge(&mut self, item: &Value) -> MergeResult<()> {
        self.remerged_values += size(item);
        if self.remerged_values > REMERGED_VALUES_MAX { Err(MergeError::TooLarge) } else { Ok(()) }
    }
}

/// Counts a value and all values nested in it. Every 64 bytes of a string or key count as one more
/// value.
fn size(value: &Value) -> usize {
    const BYTES_PER_VALUE: usize = 64;
    1 + match value {
        Value::Object(members) => members
            .iter()
            .map(|(name, member)| name.len() / BYTES_PER_VALUE + size(member))
            .sum::<usize>(),
        Value::Array(items) => items.iter().map(size).sum::<usize>(),
        Value::String(text) => text.len() / BYTES_PER_VALUE,
        _ => 0,
    }
}

/// Applies a strategic merge patch to an object of type `type_`.
///
/// # Errors
/// 400, 422 or 500 with Kubernetes' messages, or 413 if the patch is expensive enough to block
/// other requests.
pub fn strategic_merge(object: Value, patch: Value, type_: &'static Type) -> Result<Value, Status> {
    let (Value::Object(object), Value::Object(patch)) = (object, patch) else {
        return Err(Status::bad_request("invalid JSON document"));
    };
    let merged =
        merge_map(object, patch, Schema::Type(type_), &mut Cost::default()).map_err(|error| {
            match error {
                MergeError::Malformed(message) => Status::bad_request(message),
                MergeError::Unsupported => unprocessable_error(),
                MergeError::TooLarge => {
                    let limit = format!(
                        "size of the list items that a strategic merge patch repeats is \
                         {REMERGED_VALUES_MAX} values"
                    );
                    Status::from(JsonPatchError::LimitExceeded(limit))
                }
                MergeError::Other(message) => Status::failure(500, "", message),
            }
        })?;
    Ok(Value::Object(merged))
}

/// The schema of a JSON object's members.
#[derive(Clone, Copy)]
enum Schema {
    /// A struct with the fields of this type.
    Type(&'static Type),
    /// A map whose values have this shape.
    Members(&'static Shape),
    /// No schema is available.
    Unknown,
}

/// The schema and patch metadata of one member.
#[derive(Clone, Copy)]
struct Member {
    shape: &'static Shape,
    field: Option<&'static Field>,
}

impl Schema {
    fn from_shape(shape: &'static Shape) -> Self {
        match shape {
            Shape::Object(name) => schema::find(name).map_or(Self::Unknown, Self::Type),
            Shape::Map(item) => Self::Members(item),
            Shape::Scalar(_) | Shape::List(_) | Shape::Any => Self::Unknown,
        }
    }

    fn member(self, name: &str) -> MergeResult<Member> {
        match self {
            Self::Type(type_) => match type_.field(name) {
                Some(field) => Ok(Member { shape: &field.shape, field: Some(field) }),
                None => Err(MergeError::Other(format!(
                    "unable to find api field in struct {} for the json field {name:?}",
                    type_.short_name()
                ))),
            },
            Self::Members(shape) => Ok(Member { shape, field: None }),
            Self::Unknown => Ok(Member { shape: &Shape::Any, field: None }),
        }
    }
}

impl Member {
    fn merges_list(self) -> bool {
        self.field.is_some_and(Field::merges)
    }

    fn replaces_map(self) -> bool {
        self.field.is_some_and(|field| {
            field.patch_strategy.split(',').any(|strategy| strategy == "replace")
        })
    }

    fn merge_key(self) -> &'static str {
        self.field.and_then(|field| field.merge_key).unwrap_or_default()
    }

    /// Schema of a list's items.
    fn items(self) -> Schema {
        if let Shape::List(item) = self.shape { Schema::from_shape(item) } else { Schema::Unknown }
    }
}

fn merge_map(
    mut original: Map<String, Value>,
    mut patch: Map<String, Value>,
    schema: Schema,
    cost: &mut Cost,
) -> MergeResult<Map<String, Value>> {
    if let Some(directive) = patch.get(DIRECTIVE) {
        return match directive.as_str() {
            Some("replace") => {
                patch.remove(DIRECTIVE);
                Ok(patch)
            }
            Some("delete") => Ok(Map::new()),
            _ => Err(unknown_directive(&directive.clone(), &patch)),
        };
    }
    retain_keys(&mut original, &mut patch)?;
    list::merge_ordered_lists(&mut original, &mut patch, schema, cost)?;
    for (key, value) in patch {
        merge_member(&mut original, key, value, schema, cost)?;
    }
    Ok(original)
}

fn merge_member(
    original: &mut Map<String, Value>,
    key: String,
    value: Value,
    schema: Schema,
    cost: &mut Cost,
) -> MergeResult<()> {
    let is_delete_directive = key.starts_with(DELETE_FROM_LIST);
    let key = if is_delete_directive {
        let name = key.strip_prefix(DELETE_FROM_LIST).and_then(|rest| rest.strip_prefix('/'));
        name.ok_or(MergeError::Malformed("invalid patch format of primitive list"))?.to_owned()
    } else {
        key
    };
    if value.is_null() {
        original.remove(&key);
        return Ok(());
    }
    match (original.get_mut(&key), value) {
        (Some(Value::Object(members)), Value::Object(patch)) => {
            let member = schema.member(&key)?;
            if member.replaces_map() {
                *members = patch;
            } else {
                *members = merge_map(
                    std::mem::take(members),
                    patch,
                    Schema::from_shape(member.shape),
                    cost,
                )?;
            }
        }
        (Some(Value::Array(items)), Value::Array(patch)) => {
            let member = schema.member(&key)?;
            *items = if is_delete_directive {
                list::delete_from(std::mem::take(items), &patch)?
            } else if member.merges_list() {
                list::merge_list(std::mem::take(items), patch, member, cost)?
            } else {
                patch
            };
        }
        (_, _) if is_delete_directive => {}
        (_, mut value) => {
            discard_nulls(&mut value);
            match without_directives(value) {
                Some(value) => original.insert(key, value),
                None => original.remove(&key),
            };
        }
    }
    Ok(())
}

fn unknown_directive(directive: &Value, patch: &Map<String, Value>) -> MergeError {
    let map = go::print(&Value::Object(patch.clone()));
    MergeError::Other(format!("unknown patch type: {} in map: {map}", go::print(directive)))
}

/// Applies `$retainKeys`: removes unlisted keys from the object, and rejects a patch that sets an
/// unlisted key.
fn retain_keys(
    original: &mut Map<String, Value>,
    patch: &mut Map<String, Value>,
) -> MergeResult<()> {
    let Some(directive) = patch.remove(RETAIN_KEYS) else { return Ok(()) };
    let malformed = || MergeError::Malformed("invalid patch format of retainKeys");
    let Value::Array(retained) = directive else { return Err(malformed()) };
    let retained: HashSet<&str> = retained.iter().filter_map(Value::as_str).collect();
    for (key, value) in patch.iter() {
        let is_directive = key.starts_with(DELETE_FROM_LIST) || key.starts_with(SET_ELEMENT_ORDER);
        if !value.is_null() && !is_directive && !retained.contains(key.as_str()) {
            return Err(malformed());
        }
    }
    original.retain(|key, _| retained.contains(key.as_str()));
    Ok(())
}

/// Recursively drops null members from a value that the patch adds.
fn discard_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(discard_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(discard_nulls),
        _ => {}
    }
}

/// Drops maps with a `$patch` directive from an added value, so that the directive is not stored in
/// the object.
fn without_directives(mut value: Value) -> Option<Value> {
    /// Returns whether the value is kept.
    fn prune(value: &mut Value) -> bool {
        match value {
            Value::Object(members) if members.contains_key(DIRECTIVE) => return false,
            Value::Object(members) => members.retain(|_, member| prune(member)),
            Value::Array(items) => items.retain_mut(prune),
            _ => {}
        }
        true
    }
    prune(&mut value).then_some(value)
}

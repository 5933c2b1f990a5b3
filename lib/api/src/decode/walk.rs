//! A single pass over JSON that checks it against a type, normalizes it and records any problems.
//!
//! The same traversal handles bytes (through serde_json's parser, so that duplicate fields are
//! detected) and values (after a patch). It omits what Kubernetes' encoder omits: nulls, empty
//! lists and maps that the type does not require, and zero values that are equivalent to absence.
//! It adds what that encoder always writes. As a result equal objects have equal bytes, and
//! defaulting and validation see the same input as in Kubernetes.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

use super::{
    DecodeError,
    mismatch::{converter_mismatch, embedded_struct, go_json_type_with_number, go_type_of_field},
    not_an_object_error,
    scalar::{ScalarError, convert, is_zero, zero_value},
    syntax::go_syntax_error,
};
use crate::{
    object::items_mut,
    path::Path,
    schema::{self, Field, Scalar, Shape, Type},
};

/// Limit on reported unknown and duplicate fields.
const STRICT_ERRORS_MAX: usize = 100;

/// Selects which of Kubernetes' two decoders to match in type errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// The JSON decoder, for bodies.
    Json,
    /// The converter of unstructured objects, for the result of a strategic merge patch.
    Converter,
}

/// The problems found during a walk.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    /// One message for each unknown or duplicate field.
    pub strict_errors: Vec<String>,
    /// The first type error.
    pub error: Option<String>,
}

struct Context {
    dialect: Dialect,
    problems: Problems,
    /// The current field path, for type errors.
    fields: Vec<&'static str>,
    /// The innermost type, for type errors.
    type_name: &'static str,
    /// Suppresses reports of unknown and duplicate fields in subtrees that Kubernetes decodes
    /// separately and non-strictly.
    is_lenient: bool,
}

/// Decodes JSON text as `type_`.
///
/// # Errors
/// The text is not a JSON object. The message matches Go's decoder.
pub(crate) fn walk_text(
    text: &[u8],
    type_: &'static Type,
) -> Result<(Value, Problems), DecodeError> {
    let mut parser = serde_json::Deserializer::from_slice(text);
    let mut context = Context::new(Dialect::Json, type_);
    let walked = Walk {
        context: &mut context,
        path: Path::ROOT,
        shape: &Shape::Any,
        root: Some(type_),
        union_type: None,
    }
    .deserialize(&mut parser)
    .and_then(|value| parser.end().map(|()| value))
    .map_err(|error| DecodeError::Syntax(go_syntax_error(&error, text)))?;
    match walked {
        Some(value @ Value::Object(_)) => Ok((value, context.problems)),
        other => Err(not_an_object_error(&other.unwrap_or(Value::Null))),
    }
}

/// Type-checks and normalizes an already parsed object or its metadata.
pub(crate) fn walk_value(
    mut value: Value,
    type_: &'static Type,
    dialect: Dialect,
) -> (Value, Problems) {
    // Keep `fieldsV1` out of the walk, which rebuilds every value: it needs no normalization and is
    // often half of the object.
    let pointer = if type_.field("managedFields").is_some() {
        "/managedFields"
    } else {
        "/metadata/managedFields"
    };
    let set_aside: Vec<_> = fields_v1_maps(&mut value, pointer).map(std::mem::take).collect();
    let (mut value, problems) = walk_all_fields(value, type_, dialect);
    fields_v1_maps(&mut value, pointer).zip(set_aside).for_each(|(slot, set)| *slot = set);
    (value, problems)
}

fn fields_v1_maps<'v>(
    value: &'v mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'v mut Map<String, Value>> {
    items_mut(value, pointer).filter_map(|entry| entry.get_mut("fieldsV1")?.as_object_mut())
}

fn walk_all_fields(value: Value, type_: &'static Type, dialect: Dialect) -> (Value, Problems) {
    let mut context = Context::new(dialect, type_);
    let walked = Walk {
        context: &mut context,
        path: Path::ROOT,
        shape: &Shape::Any,
        root: Some(type_),
        union_type: None,
    }
    .deserialize(value);
    let mut problems = context.problems;
    match walked {
        Ok(Some(value)) => {
            if dialect == Dialect::Converter {
                problems.strict_errors.sort();
            }
            (value, problems)
        }
        Ok(None) => (Value::Null, problems),
        Err(error) => {
            problems.error.get_or_insert(error.to_string());
            (Value::Null, problems)
        }
    }
}

/// Like `walk_value` for a patched object, but skips the subtrees that equal those in `old`,
/// which was normalized when stored. Most patches change only the status or a label.
pub(crate) fn walk_changes(
    mut value: Value,
    old: &Value,
    type_: &'static Type,
    dialect: Dialect,
) -> (Value, Problems) {
    let unchanged = take_unchanged(&mut value, old);
    let unchanged_metadata =
        value.get_mut("metadata").map(|metadata| take_unchanged(metadata, &old["metadata"]));
    let (mut value, problems) = walk_value(value, type_, dialect);
    if let Some(members) = value.as_object_mut() {
        members.extend(unchanged);
    }
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.extend(unchanged_metadata.into_iter().flatten());
    }
    (value, problems)
}

/// Removes and returns the object and array fields that equal those in `old`.
fn take_unchanged(value: &mut Value, old: &Value) -> Vec<(String, Value)> {
    let mut unchanged = Vec::new();
    if let Some(members) = value.as_object_mut() {
        members.retain(|name, member| {
            let is_unchanged =
                (member.is_object() || member.is_array()) && old.get(name) == Some(member);
            if is_unchanged {
                unchanged.push((name.clone(), member.take()));
            }
            !is_unchanged
        });
    }
    unchanged
}

impl Context {
    fn new(dialect: Dialect, type_: &'static Type) -> Self {
        Self {
            dialect,
            problems: Problems::default(),
            fields: Vec::new(),
            type_name: type_.short_name(),
            is_lenient: false,
        }
    }

    fn record_strict_error(&mut self, problem: &str, path: &Path<'_>) {
        if self.is_lenient {
            return;
        }
        let text = format!("{problem} field \"{path}\"");
        if self.problems.strict_errors.len() < STRICT_ERRORS_MAX
            && !self.problems.strict_errors.contains(&text)
        {
            self.problems.strict_errors.push(text);
        }
    }

    fn record_error(&mut self, text: impl FnOnce(&Self) -> String) {
        if self.problems.error.is_none() {
            self.problems.error = Some(text(self));
        }
    }

    /// Records a type error for the value `actual`, which should have the given shape.
    fn record_mismatch(&mut self, actual: &Value, shape: &Shape) {
        self.record_error(|context| match context.dialect {
            Dialect::Json => format!(
                "json: cannot unmarshal {} into Go struct field {}.{} of type {}",
                go_json_type_with_number(actual, shape),
                context.type_name,
                context.fields.join("."),
                go_type_of_field(context.fields.last(), shape)
            ),
            Dialect::Converter => converter_mismatch(actual, shape),
        });
    }
}

struct Walk<'c> {
    context: &'c mut Context,
    path: Path<'c>,
    shape: &'c Shape,
    /// The object's type; set only at the root.
    root: Option<&'static Type>,
    /// The type for decoding JSON objects in a union field, whose shape is `Any`.
    union_type: Option<&'static Type>,
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    /// `None` if the value is omitted.
    type Value = Option<Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Walk<'_> {
    fn scalar(self, value: Value) -> Option<Value> {
        if self.root.is_some() {
            return Some(value);
        }
        let Shape::Scalar(scalar) = self.shape else {
            let is_schema_or_bool =
                |field: &&str| matches!(*field, "additionalProperties" | "additionalItems");
            if self.union_type.is_some()
                && !value.is_boolean()
                && self.context.fields.last().is_some_and(is_schema_or_bool)
            {
                self.context.record_error(|_| "boolean or JSON schema expected".to_owned());
                return None;
            }
            if *self.shape == Shape::Any {
                return Some(value);
            }
            self.context.record_mismatch(&value, self.shape);
            return None;
        };
        match convert(*scalar, value) {
            Ok(value) => Some(value),
            Err(ScalarError::Mismatch(value)) => {
                match (self.context.dialect, scalar, value.as_i64()) {
                    // The converter truncates to 32 bits, and validation runs on the truncated
                    // value.
                    (Dialect::Converter, Scalar::Int32, Some(number)) => {
                        Some((number as i32).into())
                    }
                    _ => {
                        self.context.record_mismatch(&value, self.shape);
                        None
                    }
                }
            }
            Err(ScalarError::Malformed(text)) => {
                let is_wrapped =
                    self.context.dialect == Dialect::Converter && *scalar == Scalar::Bytes;
                self.context.record_error(|_| {
                    if is_wrapped { format!("error decoding from json: {text}") } else { text }
                });
                None
            }
        }
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = Option<Value>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        let is_schemaless =
            *self.shape == Shape::Any && self.root.is_none() && self.union_type.is_none();
        Ok((is_schemaless && !self.context.fields.is_empty()).then_some(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(self.scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(self.scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(self.scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
        Ok(self.scalar(Number::from_f64(value).map_or(Value::Null, Value::Number)))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(self.scalar(value.into()))
    }

    fn visit_string<E>(self, value: String) -> Result<Self::Value, E> {
        Ok(self.scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        let item = match self.shape {
            Shape::List(item) => item.as_ref(),
            Shape::Any => &Shape::Any,
            other => {
                while sequence.next_element::<IgnoredAny>()?.is_some() {}
                self.context.record_mismatch(&Value::Array(Vec::new()), other);
                return Ok(None);
            }
        };
        let mut items = Vec::new();
        loop {
            let path = Path::Index(&self.path, items.len());
            let walk = Walk {
                context: &mut *self.context,
                path,
                shape: item,
                root: None,
                union_type: self.union_type,
            };
            match sequence.next_element_seed(walk)? {
                Some(value) => items.push(value.unwrap_or_else(|| zero_value(item))),
                None => return Ok(Some(Value::Array(items))),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let type_ = match (self.root, self.shape) {
            (Some(type_), _) => Some(type_),
            (None, Shape::Object(name)) => schema::find(name),
            (None, Shape::Any) => self.union_type,
            (None, Shape::Map(_)) => None,
            (None, other) => {
                while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                let object = Value::Object(Map::new());
                // Quantities and times have their own error messages for an object.
                let _ = Walk { shape: other, root: None, union_type: None, ..self }.scalar(object);
                return Ok(None);
            }
        };
        match type_ {
            Some(type_) => walk_struct(self.context, &self.path, type_, &mut map),
            None => {
                let item =
                    if let Shape::Map(item) = self.shape { item.as_ref() } else { &Shape::Any };
                walk_map(self.context, &self.path, item, self.union_type, &mut map)
            }
        }
    }
}

fn walk_map<'de, A: MapAccess<'de>>(
    context: &mut Context,
    outer: &Path<'_>,
    item: &Shape,
    union_type: Option<&'static Type>,
    map: &mut A,
) -> Result<Option<Value>, A::Error> {
    let mut members = Map::new();
    while let Some(name) = map.next_key::<String>()? {
        let path = Path::Field(outer, &name);
        let value =
            map.next_value_seed(Walk { context, path, shape: item, root: None, union_type })?;
        if members.contains_key(&name) {
            context.record_strict_error("duplicate", &path);
        }
        members.insert(name, value.unwrap_or_else(|| zero_value(item)));
    }
    Ok(Some(Value::Object(members)))
}

fn walk_struct<'de, A: MapAccess<'de>>(
    context: &mut Context,
    outer: &Path<'_>,
    type_: &'static Type,
    map: &mut A,
) -> Result<Option<Value>, A::Error> {
    let type_name = std::mem::replace(&mut context.type_name, type_.short_name());
    let mut members = Map::new();
    let mut dropped = false;
    let mut seen_fields = 0_u128;
    while let Some(name) = map.next_key::<String>()? {
        let path = Path::Field(outer, &name);
        let Some(index) = type_.field_index(&name) else {
            map.next_value::<IgnoredAny>()?;
            context.record_strict_error("unknown", &path);
            continue;
        };
        let field = &type_.fields[index];
        if seen_fields & (1 << index) != 0 {
            context.record_strict_error("duplicate", &path);
        }
        seen_fields |= 1 << index;
        let depth = context.fields.len();
        context.fields.extend(embedded_struct(context.type_name, field.name));
        context.fields.push(field.name);
        let union_type = field.union_schema_type();
        let is_lenient = context.is_lenient;
        context.is_lenient |= union_type.is_some();
        let value = map.next_value_seed(Walk {
            context,
            path,
            shape: &field.shape,
            root: None,
            union_type,
        });
        context.is_lenient = is_lenient;
        context.fields.truncate(depth);
        dropped |= field.is_gated_off;
        match value?.filter(|value| !field.is_gated_off && is_kept(field, value)) {
            Some(value) => {
                members.insert(name, value);
            }
            // The last occurrence of a duplicate field wins, even if it is empty.
            None => {
                members.remove(&name);
            }
        }
    }
    context.type_name = type_name;
    // Drop a struct that contained only fields with disabled feature gates.
    if dropped && members.is_empty() {
        return Ok(None);
    }
    for field in type_.always_serialized_fields() {
        if !members.contains_key(field.name) {
            members.insert(field.name.to_owned(), zero_value(&field.shape));
        }
    }
    Ok(Some(Value::Object(members)))
}

/// Whether a value is kept, because it is not equivalent to an absent field.
fn is_kept(field: &Field, value: &Value) -> bool {
    match (&field.shape, value) {
        (_, Value::Null) => false,
        // These are Go structs, which `omitempty` never omits.
        (Shape::Scalar(Scalar::IntOrString | Scalar::Quantity), _) => true,
        (Shape::Scalar(_), value) => field.is_pointer || field.always_serialized || !is_zero(value),
        // An empty list is significant here: it clears all field ownership.
        (Shape::List(_), Value::Array(_)) if field.name == "managedFields" => true,
        (Shape::List(_), Value::Array(items)) => {
            field.required || field.is_pointer || field.serializes_null || !items.is_empty()
        }
        (Shape::Map(_), Value::Object(members)) => {
            field.required || field.serializes_null || !members.is_empty()
        }
        _ => true,
    }
}

//! Transcodes JSON to protobuf fields in a single pass, without building an intermediate object.
//!
//! Unknown fields and values that do not have their field's shape are omitted.

use std::fmt;

use base64::{Engine, engine::general_purpose::STANDARD};
use kontiki_cel::Instant;
use serde::{
    Deserialize,
    de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Number, Value, value::RawValue};

use super::{
    unions::Union,
    wire::{put_bytes, put_double, put_message, put_number},
};
use crate::{
    object::Name,
    schema::{self, Field, Scalar, Shape, Type},
};

/// Writes the members of an object as fields of its type's message.
pub(super) fn put_members(
    bytes: &mut Vec<u8>,
    type_: &'static Type,
    object: &str,
) -> serde_json::Result<()> {
    serde_json::Deserializer::from_str(object).deserialize_map(MessageWriter { bytes, type_ })
}

struct MessageWriter<'b> {
    bytes: &'b mut Vec<u8>,
    type_: &'static Type,
}

impl<'de> Visitor<'de> for MessageWriter<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        // Fields that are inlined in JSON but belong to an embedded message in protobuf.
        let mut embedded: Vec<(&'static Field, &RawValue)> = Vec::new();
        while let Some(Name(name)) = members.next_key()? {
            match self.type_.field(&name).map(|field| (field, field.protobuf_numbers.as_slice())) {
                Some((field, [number])) => {
                    members.next_value_seed(FieldWriter::field(self.bytes, *number, field))?;
                }
                Some((field, [_, ..])) => embedded.push((field, members.next_value()?)),
                _ => drop(members.next_value::<IgnoredAny>()?),
            }
        }
        embedded.sort_by_key(|(field, _)| &field.protobuf_numbers);
        put_embedded_fields(self.bytes, &embedded, 0).map_err(A::Error::custom)
    }
}

fn put_embedded_fields(
    bytes: &mut Vec<u8>,
    fields: &[(&'static Field, &RawValue)],
    level: usize,
) -> serde_json::Result<()> {
    for group in fields
        .chunk_by(|left, right| left.0.protobuf_numbers[level] == right.0.protobuf_numbers[level])
    {
        let Some((field, value)) = group.first() else { continue };
        let number = field.protobuf_numbers[level];
        if field.protobuf_numbers.len() == level + 1 {
            FieldWriter::field(bytes, number, field).deserialize(*value)?;
        } else {
            put_message(bytes, number, |bytes| put_embedded_fields(bytes, group, level + 1))?;
        }
    }
    Ok(())
}

/// Writes a field's value, or one of its items, with the given field number.
struct FieldWriter<'b> {
    bytes: &'b mut Vec<u8>,
    number: u32,
    field: &'static Field,
    shape: &'static Shape,
}

impl<'b> FieldWriter<'b> {
    fn field(bytes: &'b mut Vec<u8>, number: u32, field: &'static Field) -> Self {
        Self { bytes, number, field, shape: &field.shape }
    }

    fn put_string(self, text: &str) {
        let Self { bytes, number, shape: Shape::Scalar(scalar), .. } = self else { return };
        match scalar {
            Scalar::String => put_bytes(bytes, number, text.as_bytes()),
            Scalar::Bytes => put_bytes(bytes, number, &STANDARD.decode(text).unwrap_or_default()),
            Scalar::Quantity => {
                put_message(bytes, number, |bytes| put_bytes(bytes, 1, text.as_bytes()));
            }
            Scalar::Time | Scalar::MicroTime => {
                if let Some((time, _)) = Instant::parse(text) {
                    put_message(bytes, number, |bytes| put_time(bytes, time));
                }
            }
            Scalar::IntOrString => put_message(bytes, number, |bytes| {
                put_number(bytes, 1, 1);
                put_bytes(bytes, 3, text.as_bytes());
            }),
            Scalar::Int32 | Scalar::Int64 | Scalar::Double | Scalar::Boolean => {}
        }
    }

    fn put_json_number(self, value: &Number) {
        let integer = value.as_i64().unwrap_or_default();
        match self.shape {
            Shape::Scalar(Scalar::Int32 | Scalar::Int64) => {
                put_number(self.bytes, self.number, integer);
            }
            Shape::Scalar(Scalar::IntOrString) => {
                put_message(self.bytes, self.number, |bytes| put_number(bytes, 2, integer));
            }
            Shape::Scalar(Scalar::Double) => {
                put_double(self.bytes, self.number, value.as_f64().unwrap_or_default());
            }
            Shape::Scalar(Scalar::Quantity) => self.put_string(&value.to_string()),
            _ => {}
        }
    }

    /// Writes each map entry as a key/value message.
    fn put_entries<'de, A: MapAccess<'de>>(
        self,
        shape: &'static Shape,
        mut members: A,
    ) -> Result<(), A::Error> {
        let field = self.field;
        while let Some(Name(name)) = members.next_key()? {
            put_message(self.bytes, self.number, |bytes| {
                put_bytes(bytes, 1, name.as_bytes());
                match shape {
                    // A protobuf map value cannot be repeated, so the list is wrapped in a message.
                    Shape::List(_) => put_message(bytes, 2, |bytes| {
                        members.next_value_seed(FieldWriter { bytes, number: 1, field, shape })
                    }),
                    _ => members.next_value_seed(FieldWriter { bytes, number: 2, field, shape }),
                }
            })?;
        }
        Ok(())
    }
}

fn put_time(bytes: &mut Vec<u8>, time: Instant) {
    put_number(bytes, 1, time.as_second());
    let nanoseconds = time.utc().subsec_nanosecond();
    if nanoseconds != 0 {
        put_number(bytes, 2, nanoseconds.into());
    }
}

impl<'de> DeserializeSeed<'de> for FieldWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if !matches!(self.shape, Shape::Any) {
            return deserializer.deserialize_any(self);
        }
        if let Some(alternative) = Union::from_type_name(self.field.opaque_type) {
            let value = Value::deserialize(deserializer)?;
            return put_message(self.bytes, self.number, |bytes| alternative.encode(bytes, &value))
                .map_err(D::Error::custom);
        }
        // RawExtension: field 1 holds JSON.
        let json = <&RawValue>::deserialize(deserializer)?.get();
        if json != "null" {
            put_message(self.bytes, self.number, |bytes| put_bytes(bytes, 1, json.as_bytes()));
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for FieldWriter<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<(), E> {
        if matches!(self.shape, Shape::Scalar(Scalar::Boolean)) {
            put_number(self.bytes, self.number, flag.into());
        }
        Ok(())
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.put_json_number(&value.into());
        Ok(())
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.put_json_number(&value.into());
        Ok(())
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        if let Some(value) = Number::from_f64(value) {
            self.put_json_number(&value);
        }
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.put_string(text);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Self { bytes, number, field, shape: Shape::List(shape) } = self else {
            return IgnoredAny.visit_seq(items).map(drop);
        };
        while items.next_element_seed(FieldWriter { bytes, number, field, shape })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<(), A::Error> {
        match self.shape {
            Shape::Object(name) if let Some(type_) = schema::find(name) => {
                put_message(self.bytes, self.number, |bytes| {
                    MessageWriter { bytes, type_ }.visit_map(members)
                })
            }
            Shape::Map(item) => self.put_entries(item, members),
            _ => IgnoredAny.visit_map(members).map(drop),
        }
    }
}

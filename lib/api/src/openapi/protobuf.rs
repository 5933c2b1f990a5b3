//! OpenAPI v2 as protobuf, which client-go and kubectl before 1.29 request.
//!
//! Converts the JSON document to an `openapi.v2.Document` message, using the field numbers in the
//! tables below. Members whose names begin with `x-` become vendor extensions whose value is their
//! JSON text, which is also valid YAML.
//!
//! <https://github.com/google/gnostic-models/blob/main/openapiv2/OpenAPIv2.proto>

use serde_json::{Map, Value};

/// Media type that clients send in `Accept`.
pub const MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
/// `Content-Type` of the response.
pub const RESPONSE_MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The protobuf encoding of a JSON member.
#[derive(Clone, Copy)]
enum Encoding {
    String,
    RepeatedString,
    Boolean,
    Integer,
    Double,
    /// An arbitrary value, encoded as JSON text.
    Any,
    RepeatedAny,
    Message(&'static Descriptor),
    RepeatedMessage(&'static Descriptor),
    /// A map, encoded as repeated name/message pairs in this field of a wrapper message.
    Map(u32, &'static Descriptor),
    /// A message inside wrappers that have no JSON equivalent. The field numbers are listed
    /// outermost first.
    Wrapped(&'static [u32], &'static Descriptor),
    /// One or more strings in a wrapper message.
    StringList,
    SchemaOrBoolean,
    /// Security requirements: the scopes for each authentication scheme.
    Requirements,
}

/// Maps a message's JSON member names to field numbers and encodings.
struct Descriptor {
    fields: &'static [(&'static str, u32, Encoding)],
    /// Field number of the vendor extensions; 0 if the message has none.
    extensions: u32,
}

static DOCUMENT: Descriptor = Descriptor {
    fields: &[
        ("swagger", 1, Encoding::String),
        ("info", 2, Encoding::Message(&INFO)),
        ("paths", 8, Encoding::Map(2, &PATH)),
        ("definitions", 9, Encoding::Map(1, &SCHEMA)),
        ("security", 12, Encoding::Requirements),
        ("securityDefinitions", 13, Encoding::Map(1, &SECURITY)),
    ],
    extensions: 16,
};
static INFO: Descriptor = Descriptor {
    fields: &[("title", 1, Encoding::String), ("version", 2, Encoding::String)],
    extensions: 7,
};
/// An `apiKey` security definition, which is field 2 of the oneof.
static SECURITY: Descriptor =
    Descriptor { fields: &[("", 2, Encoding::Message(&API_KEY))], extensions: 0 };
static API_KEY: Descriptor = Descriptor {
    fields: &[
        ("type", 1, Encoding::String),
        ("name", 2, Encoding::String),
        ("in", 3, Encoding::String),
        ("description", 4, Encoding::String),
    ],
    extensions: 5,
};
static PATH: Descriptor = Descriptor {
    fields: &[
        ("get", 2, Encoding::Message(&OPERATION)),
        ("put", 3, Encoding::Message(&OPERATION)),
        ("post", 4, Encoding::Message(&OPERATION)),
        ("delete", 5, Encoding::Message(&OPERATION)),
        ("options", 6, Encoding::Message(&OPERATION)),
        ("head", 7, Encoding::Message(&OPERATION)),
        ("patch", 8, Encoding::Message(&OPERATION)),
        ("parameters", 9, Encoding::RepeatedMessage(&PARAMETER)),
    ],
    extensions: 10,
};
static OPERATION: Descriptor = Descriptor {
    fields: &[
        ("tags", 1, Encoding::RepeatedString),
        ("description", 3, Encoding::String),
        ("operationId", 5, Encoding::String),
        ("produces", 6, Encoding::RepeatedString),
        ("consumes", 7, Encoding::RepeatedString),
        ("parameters", 8, Encoding::RepeatedMessage(&PARAMETER)),
        ("responses", 9, Encoding::Map(1, &RESPONSE)),
    ],
    extensions: 13,
};
/// The parameter's `in` member selects the variant.
static PARAMETER: Descriptor = Descriptor {
    fields: &[
        ("body", 1, Encoding::Wrapped(&[1], &BODY_PARAMETER)),
        ("query", 1, Encoding::Wrapped(&[2, 3], &QUERY_PARAMETER)),
        ("path", 1, Encoding::Wrapped(&[2, 4], &PATH_PARAMETER)),
    ],
    extensions: 0,
};
static BODY_PARAMETER: Descriptor = Descriptor {
    fields: &[
        ("description", 1, Encoding::String),
        ("name", 2, Encoding::String),
        ("in", 3, Encoding::String),
        ("required", 4, Encoding::Boolean),
        ("schema", 5, Encoding::Message(&SCHEMA)),
    ],
    extensions: 6,
};
static QUERY_PARAMETER: Descriptor = Descriptor {
    fields: &[
        ("required", 1, Encoding::Boolean),
        ("in", 2, Encoding::String),
        ("description", 3, Encoding::String),
        ("name", 4, Encoding::String),
        ("type", 6, Encoding::String),
        ("format", 7, Encoding::String),
        ("uniqueItems", 20, Encoding::Boolean),
    ],
    extensions: 23,
};
static PATH_PARAMETER: Descriptor = Descriptor {
    fields: &[
        ("required", 1, Encoding::Boolean),
        ("in", 2, Encoding::String),
        ("description", 3, Encoding::String),
        ("name", 4, Encoding::String),
        ("type", 5, Encoding::String),
        ("format", 6, Encoding::String),
        ("uniqueItems", 19, Encoding::Boolean),
    ],
    extensions: 22,
};
/// An inline response, which is field 1 of the oneof.
static RESPONSE: Descriptor =
    Descriptor { fields: &[("", 1, Encoding::Message(&RESPONSE_BODY))], extensions: 0 };
static RESPONSE_BODY: Descriptor = Descriptor {
    fields: &[
        ("description", 1, Encoding::String),
        ("schema", 2, Encoding::Wrapped(&[1], &SCHEMA)),
    ],
    extensions: 5,
};
static SCHEMA: Descriptor = Descriptor {
    fields: &[
        ("$ref", 1, Encoding::String),
        ("format", 2, Encoding::String),
        ("title", 3, Encoding::String),
        ("description", 4, Encoding::String),
        ("default", 5, Encoding::Any),
        ("multipleOf", 6, Encoding::Double),
        ("maximum", 7, Encoding::Double),
        ("exclusiveMaximum", 8, Encoding::Boolean),
        ("minimum", 9, Encoding::Double),
        ("exclusiveMinimum", 10, Encoding::Boolean),
        ("maxLength", 11, Encoding::Integer),
        ("minLength", 12, Encoding::Integer),
        ("pattern", 13, Encoding::String),
        ("maxItems", 14, Encoding::Integer),
        ("minItems", 15, Encoding::Integer),
        ("uniqueItems", 16, Encoding::Boolean),
        ("maxProperties", 17, Encoding::Integer),
        ("minProperties", 18, Encoding::Integer),
        ("required", 19, Encoding::RepeatedString),
        ("enum", 20, Encoding::RepeatedAny),
        ("additionalProperties", 21, Encoding::SchemaOrBoolean),
        ("type", 22, Encoding::StringList),
        ("items", 23, Encoding::Wrapped(&[1], &SCHEMA)),
        ("allOf", 24, Encoding::RepeatedMessage(&SCHEMA)),
        ("properties", 25, Encoding::Map(1, &SCHEMA)),
        ("example", 30, Encoding::Any),
    ],
    extensions: 31,
};

/// Encodes a JSON document as an `openapi.v2.Document`.
#[must_use]
pub fn encode(document: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    put_fields(&DOCUMENT, document, &mut out);
    out
}

fn put_fields(descriptor: &'static Descriptor, value: &Value, out: &mut Vec<u8>) {
    let empty = Map::new();
    let members = value.as_object().unwrap_or(&empty);
    for (name, number, encoding) in descriptor.fields {
        // An unnamed oneof variant encodes the value itself. A parameter's variant is selected by
        // its `in` member.
        let member = match (name, encoding) {
            (&"", _) => Some(value),
            (name, _) if std::ptr::eq(descriptor, &raw const PARAMETER) => {
                Some(value).filter(|value| value["in"] == **name)
            }
            (name, _) => members.get(*name),
        };
        if let Some(member) = member {
            put_field(*number, *encoding, member, out);
        }
    }
    if descriptor.extensions > 0 {
        for (name, value) in members.iter().filter(|(name, _)| name.starts_with("x-")) {
            let mut pair = Vec::new();
            put_bytes(1, name.as_bytes(), &mut pair);
            put_any(2, value, &mut pair);
            put_bytes(descriptor.extensions, &pair, out);
        }
    }
}

fn put_field(number: u32, encoding: Encoding, value: &Value, out: &mut Vec<u8>) {
    let items = || value.as_array().into_iter().flatten();
    match encoding {
        Encoding::String => put_bytes(number, value.as_str().unwrap_or_default().as_bytes(), out),
        Encoding::RepeatedString => items()
            .filter_map(Value::as_str)
            .for_each(|text| put_bytes(number, text.as_bytes(), out)),
        Encoding::Boolean => put_integer(number, u64::from(value.as_bool().unwrap_or(false)), out),
        Encoding::Integer => put_integer(number, value.as_i64().unwrap_or(0).cast_unsigned(), out),
        Encoding::Double => {
            put_varint(u64::from(number) << 3 | 1, out);
            out.extend_from_slice(&value.as_f64().unwrap_or(0.0).to_le_bytes());
        }
        Encoding::Any => put_any(number, value, out),
        Encoding::RepeatedAny => items().for_each(|item| put_any(number, item, out)),
        Encoding::Message(descriptor) => put_message(number, descriptor, value, out),
        Encoding::RepeatedMessage(descriptor) => {
            items().for_each(|item| put_message(number, descriptor, item, out));
        }
        Encoding::Map(inner, descriptor) => {
            let mut pairs = Vec::new();
            for (name, value) in value.as_object().into_iter().flatten() {
                let mut pair = Vec::new();
                put_bytes(1, name.as_bytes(), &mut pair);
                put_message(2, descriptor, value, &mut pair);
                put_bytes(inner, &pair, &mut pairs);
            }
            put_bytes(number, &pairs, out);
        }
        Encoding::Wrapped(path, descriptor) => {
            let mut inner = Vec::new();
            put_fields(descriptor, value, &mut inner);
            for step in path.iter().rev() {
                let mut outer = Vec::new();
                put_bytes(*step, &inner, &mut outer);
                inner = outer;
            }
            put_bytes(number, &inner, out);
        }
        Encoding::StringList => {
            let mut list = Vec::new();
            let strings = items().filter_map(Value::as_str);
            value
                .as_str()
                .into_iter()
                .chain(strings)
                .for_each(|string| put_bytes(1, string.as_bytes(), &mut list));
            put_bytes(number, &list, out);
        }
        Encoding::SchemaOrBoolean => {
            let mut inner = Vec::new();
            match value.as_bool() {
                Some(value) => put_integer(2, u64::from(value), &mut inner),
                None => put_message(1, &SCHEMA, value, &mut inner),
            }
            put_bytes(number, &inner, out);
        }
        Encoding::Requirements => items().for_each(|requirement| {
            let mut pairs = Vec::new();
            for (name, scopes) in requirement.as_object().into_iter().flatten() {
                let mut pair = Vec::new();
                put_bytes(1, name.as_bytes(), &mut pair);
                put_field(2, Encoding::StringList, scopes, &mut pair);
                put_bytes(1, &pair, &mut pairs);
            }
            put_bytes(number, &pairs, out);
        }),
    }
}

fn put_message(number: u32, descriptor: &'static Descriptor, value: &Value, out: &mut Vec<u8>) {
    let mut inner = Vec::new();
    put_fields(descriptor, value, &mut inner);
    put_bytes(number, &inner, out);
}

/// Writes an arbitrary value as JSON text in an `Any` message.
fn put_any(number: u32, value: &Value, out: &mut Vec<u8>) {
    let mut inner = Vec::new();
    put_bytes(2, format!("{value}\n").as_bytes(), &mut inner);
    put_bytes(number, &inner, out);
}

fn put_bytes(number: u32, contents: &[u8], out: &mut Vec<u8>) {
    put_varint(u64::from(number) << 3 | 2, out);
    put_varint(contents.len() as u64, out);
    out.extend_from_slice(contents);
}

fn put_integer(number: u32, value: u64, out: &mut Vec<u8>) {
    put_varint(u64::from(number) << 3, out);
    put_varint(value, out);
}

fn put_varint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    /// Returns the numbers and contents of a message's length-delimited fields.
    fn fields(mut message: &[u8]) -> Vec<(u64, Vec<u8>)> {
        let mut found = Vec::new();
        let varint = |message: &mut &[u8]| {
            let mut value = 0;
            for shift in (0..64).step_by(7) {
                let byte = message[0];
                *message = &message[1..];
                value |= u64::from(byte & 0x7f) << shift;
                if byte & 0x80 == 0 {
                    return value;
                }
            }
            panic!("a number has an end");
        };
        while !message.is_empty() {
            let tag = varint(&mut message);
            match tag & 7 {
                0 => drop(varint(&mut message)),
                1 => message = &message[8..],
                2 => {
                    let length = usize::try_from(varint(&mut message)).unwrap();
                    found.push((tag >> 3, message[..length].to_vec()));
                    message = &message[length..];
                }
                other => panic!("no such wire type: {other}"),
            }
        }
        found
    }

    fn only(message: &[u8], number: u64) -> Vec<u8> {
        fields(message).into_iter().find(|(found, _)| *found == number).unwrap().1
    }

    #[test]
    fn definitions_paths_and_extensions_use_gnostic_field_numbers() {
        let property = json!({
            "type": "array",
            "items": {"$ref": "#/definitions/B"},
            "x-kubernetes-list-type": "map",
        });
        let document = json!({
            "swagger": "2.0",
            "paths": {
                "/a": {
                    "get": {
                        "operationId": "readA",
                        "parameters": [{"name": "q", "in": "query", "type": "string"}],
                        "responses": {"200": {"description": "OK", "schema": {"type": "object"}}},
                    },
                },
            },
            "definitions": {
                "A": {"required": ["list"], "properties": {"list": property}, "maximum": 2.5},
            },
        });
        let encoded = encode(&document);
        assert_eq!(only(&encoded, 1), b"2.0");
        let pair = only(&only(&encoded, 9), 1);
        assert_eq!(only(&pair, 1), b"A");
        let schema = only(&pair, 2);
        assert_eq!(only(&schema, 19), b"list");
        let list = only(&only(&only(&schema, 25), 1), 2);
        assert_eq!(only(&only(&list, 22), 1), b"array");
        assert_eq!(only(&only(&only(&list, 23), 1), 1), b"#/definitions/B");
        let extension = only(&list, 31);
        assert_eq!(only(&extension, 1), b"x-kubernetes-list-type");
        assert_eq!(only(&only(&extension, 2), 2), b"\"map\"\n");
        let operation = only(&only(&only(&only(&encoded, 8), 2), 2), 2);
        assert_eq!(only(&operation, 5), b"readA");
        // Unwrap ParametersItem, Parameter and NonBodyParameter to reach the query parameter.
        let parameter = only(&only(&only(&operation, 8), 1), 2);
        assert_eq!(only(&only(&parameter, 3), 4), b"q");
        let response = only(&only(&only(&operation, 9), 1), 2);
        assert_eq!(only(&only(&response, 1), 1), b"OK");
    }
}

//! Encodes objects in the representation and media type that the client requested.
//!
//! The most common case, an object's own JSON, is served from the cache's bytes. Its protobuf
//! encoding and its table row are built on first use and cached with it. Metadata-only responses
//! are sliced from those bytes. Anything else is decoded and encoded for each response.

use bytes::Bytes;
use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    object::{Chunk, Encoded, list_chunks, meta},
    protobuf::encode::{self as protobuf, Enveloped},
    registry::Resource,
    status::Status,
    table::{self, IncludeObject, PARTIAL_OBJECT_METADATA, PARTIAL_OBJECT_METADATA_LIST},
};
use serde_json::{Map, Value, json};

use super::yaml;
use crate::{
    cache::CachedObject,
    negotiate::{Accepted, Encoding, Representation},
    request::RequestInfo,
    response::{self, Body},
    storage::Page,
};

/// Parses `includeObject`, which selects how much of each object a table row embeds.
pub fn include_object(info: &RequestInfo) -> Result<IncludeObject, Status> {
    let text = info.parameter("includeObject");
    IncludeObject::parse(text).ok_or_else(|| {
        let message = format!(
            "includeObject: Invalid value: {text:?}: must be 'Metadata', 'Object', 'None', or empty"
        );
        Status::bad_request(message)
    })
}

/// Encodes a response with one uncached object, such as the result of a write.
pub fn object(
    code: StatusCode,
    resource: &Resource,
    encoded: &Encoded,
    accepted: &Accepted,
    include: IncludeObject,
) -> Result<Response<Body>, Status> {
    let is_stored = encoded.resource_version() != 0;
    if accepted.is_plain() && resource.conversion.is_none() && is_stored {
        return Ok(response::json_bytes(code, encoded.line()));
    }
    if is_stored
        && let Some(body) = Source::Uncached(encoded).encode_without_decoding(resource, accepted)
    {
        return Ok(buffered_response(code, accepted, body));
    }
    let mut value = encoded.value();
    if !is_stored {
        // An object from a dry-run create has no resourceVersion.
        meta::remove(&mut value, "resourceVersion");
    }
    value_response(code, &to_representation(resource, value, accepted, include), accepted)
}

/// Encodes a response with one cached object, reusing its cached protobuf.
pub fn cached_object(
    code: StatusCode,
    resource: &Resource,
    object: &CachedObject,
    accepted: &Accepted,
    include: IncludeObject,
) -> Result<Response<Body>, Status> {
    if accepted.encoding == Encoding::Protobuf
        && let Some(body) = Source::Cached(object).encode_without_decoding(resource, accepted)
    {
        return Ok(buffered_response(code, accepted, body));
    }
    self::object(code, resource, &object.encoded, accepted, include)
}

fn buffered_response(code: StatusCode, accepted: &Accepted, body: Bytes) -> Response<Body> {
    let body =
        if accepted.encoding == Encoding::Json { [&body[..], b"\n"].concat().into() } else { body };
    response::with_body(code, accepted.encoding.media_type(), response::full(body))
}

/// An object to encode.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// A cache entry, which memoizes its encodings.
    Cached(&'a CachedObject),
    /// An object used only by this response.
    Uncached(&'a Encoded),
}

impl<'a> Source<'a> {
    pub(super) fn encoded(self) -> &'a Encoded {
        match self {
            Self::Cached(object) => &object.encoded,
            Self::Uncached(encoded) => encoded,
        }
    }

    /// The requested representation, if it can be produced without decoding the object.
    pub(super) fn encode_without_decoding(
        self,
        resource: &Resource,
        accepted: &Accepted,
    ) -> Option<Bytes> {
        if accepted.pretty
            || accepted.representation == Representation::Object && resource.conversion.is_some()
        {
            return None;
        }
        match (&accepted.representation, accepted.encoding, self) {
            (Representation::Object, Encoding::Json, _) => Some(self.encoded().bytes()),
            (Representation::Object, Encoding::Protobuf, Self::Cached(object)) => {
                object.protobuf(resource).map(Enveloped::bytes)
            }
            (Representation::Object, Encoding::Protobuf, Self::Uncached(encoded)) => {
                Some(resource.protobuf(encoded)?.bytes())
            }
            (Representation::Partial(version), Encoding::Json, _) => {
                Some(table::partial_json(self.encoded(), &meta_version(version)))
            }
            (Representation::Partial(version), Encoding::Protobuf, _) => {
                let message = match self {
                    Self::Cached(object) => object.partial_message(),
                    Self::Uncached(encoded) => protobuf::partial_message(&encoded.metadata()),
                };
                Some(
                    Enveloped::new(&meta_version(version), PARTIAL_OBJECT_METADATA, &message?)
                        .bytes(),
                )
            }
            (Representation::Table(_), ..) | (_, Encoding::Yaml, _) => None,
        }
    }
}

fn to_representation(
    resource: &Resource,
    value: Value,
    accepted: &Accepted,
    include: IncludeObject,
) -> Value {
    match &accepted.representation {
        Representation::Object => resource.to_served(value),
        Representation::Partial(version) => {
            table::partial_object_metadata(&value, &meta_version(version))
        }
        Representation::Table(version) => {
            let metadata = list_metadata(&value["metadata"]["resourceVersion"], "", None);
            table::table(
                resource,
                &meta_version(version),
                metadata,
                std::iter::once(&value),
                Timestamp::now(),
                include,
            )
        }
    }
}

/// Encodes any value in the negotiated media type.
pub fn value_response(
    code: StatusCode,
    value: &Value,
    accepted: &Accepted,
) -> Result<Response<Body>, Status> {
    let internal_error = |error: &dyn std::fmt::Display| Status::internal_error(error.to_string());
    let body = match accepted.encoding {
        Encoding::Json if accepted.pretty => {
            Bytes::from(serde_json::to_vec_pretty(value).map_err(|error| internal_error(&error))?)
        }
        Encoding::Json => Bytes::from(format!("{value}\n")),
        Encoding::Yaml => Bytes::from(yaml::encode(value)),
        Encoding::Protobuf => match protobuf::encode_any(value) {
            Some(body) => body,
            // A kind without a protobuf schema falls back to JSON, with the matching
            // `Content-Type`.
            None => return Ok(response::json(code, value)),
        },
    };
    Ok(response::with_body(code, accepted.encoding.media_type(), response::full(body)))
}

/// Encodes an error in the negotiated media type.
#[must_use]
pub fn status(status: &Status, accepted: &Accepted) -> Response<Body> {
    let plain = response::status(status);
    if accepted.is_plain() {
        return plain;
    }
    let value = serde_json::to_value(status).unwrap_or_default();
    match value_response(plain.status(), &value, accepted) {
        Ok(mut response) => {
            for (name, value) in
                plain.headers().iter().filter(|(name, _)| *name != http::header::CONTENT_TYPE)
            {
                response.headers_mut().insert(name, value.clone());
            }
            response
        }
        Err(_) => plain,
    }
}

/// Encodes a list page as chunks that reference the cache's bytes where possible.
pub fn list(
    resource: &Resource,
    page: &Page,
    accepted: &Accepted,
    include: IncludeObject,
) -> Result<Response<Body>, Status> {
    let metadata =
        list_metadata(&json!(page.revision.to_string()), &page.continue_token, page.remaining);
    if accepted.encoding == Encoding::Protobuf
        && let Some(chunks) = protobuf_chunks(resource, page, &accepted.representation, &metadata)
    {
        return Ok(response::from_chunks(
            StatusCode::OK,
            accepted.encoding.media_type(),
            chunks.into_iter().map(Chunk::from).collect(),
        ));
    }
    let objects = page.objects.iter().map(|object| &object.encoded);
    let chunks = match &accepted.representation {
        Representation::Object if resource.conversion.is_some() => {
            let items: Vec<Value> =
                objects.map(|object| to_list_item(resource.to_served(object.value()))).collect();
            let mut list = json!({
                "kind": resource.list_kind(),
                "apiVersion": resource.key.api_version(),
                "metadata": metadata,
            });
            list["items"] = items.into();
            return value_response(StatusCode::OK, &list, accepted);
        }
        Representation::Object => json_chunks(resource, page),
        Representation::Partial(version) => {
            table::partial_chunks(&meta_version(version), metadata, objects)
        }
        Representation::Table(version) => {
            let now = Timestamp::now();
            let rows =
                page.objects.iter().map(|object| (&object.encoded, object.row(resource, now)));
            table::table_chunks(resource, &meta_version(version), metadata, rows, include)
        }
    };
    if accepted.pretty || accepted.encoding == Encoding::Yaml {
        let list = serde_json::from_slice(&Chunk::join(&chunks))
            .map_err(|error| Status::internal_error(error.to_string()))?;
        return value_response(StatusCode::OK, &list, accepted);
    }
    // Also the fallback when protobuf was requested but is unavailable.
    Ok(response::from_chunks(StatusCode::OK, Encoding::Json.media_type(), chunks))
}

fn json_chunks(resource: &Resource, page: &Page) -> Vec<Chunk> {
    let token = page.continue_token.as_str();
    let version = resource.key.api_version();
    let kind = resource.list_kind();
    let chunks = list_chunks(
        &version,
        &kind,
        resource.strategy.custom().is_some(),
        page.revision,
        (!token.is_empty()).then_some(token),
        page.remaining.and_then(|count| i64::try_from(count).ok()),
        page.objects.iter().map(|object| &object.encoded),
    );
    chunks.collect()
}

/// Encodes a list page as protobuf chunks; `None` if the cached objects have no protobuf encoding
/// in this form.
fn protobuf_chunks(
    resource: &Resource,
    page: &Page,
    form: &Representation,
    metadata: &Map<String, Value>,
) -> Option<Vec<Bytes>> {
    let objects = page.objects.iter();
    let (version, kind, messages): (_, _, Option<Vec<Bytes>>) = match form {
        Representation::Object if resource.conversion.is_none() => {
            let messages = objects.map(|object| object.protobuf(resource).map(Enveloped::message));
            (resource.key.api_version(), resource.list_kind(), messages.collect())
        }
        Representation::Partial(version) => (
            meta_version(version),
            PARTIAL_OBJECT_METADATA_LIST.to_owned(),
            objects.map(|object| object.partial_message()).collect(),
        ),
        Representation::Object | Representation::Table(_) => return None,
    };
    Some(protobuf::list(&version, &kind, metadata, messages?))
}

/// Strips `kind` and `apiVersion`, which list items omit.
fn to_list_item(mut object: Value) -> Value {
    if let Some(members) = object.as_object_mut() {
        members.retain(|name, _| name != "kind" && name != "apiVersion");
    }
    object
}

/// Qualifies a version with its group, as in `meta.k8s.io/v1`.
pub fn meta_version(version: &str) -> String {
    format!("meta.k8s.io/{version}")
}

fn list_metadata(
    resource_version: &Value,
    token: &str,
    remaining: Option<usize>,
) -> Map<String, Value> {
    let mut metadata = Map::new();
    metadata.insert("resourceVersion".into(), resource_version.clone());
    if !token.is_empty() {
        metadata.insert("continue".into(), token.into());
    }
    if let Some(count) = remaining {
        metadata.insert("remainingItemCount".into(), count.into());
    }
    metadata
}

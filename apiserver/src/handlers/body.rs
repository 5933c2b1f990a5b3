//! Reads request bodies and decodes them from JSON, YAML or protobuf.

use std::{borrow::Cow, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use http::header;
use http_body_util::BodyExt;
use kontiki_api::{
    decode::{self, Decoded, ExpectedType, FieldValidation},
    protobuf,
    registry::{Resource, Subresource},
    status::Status,
};
use serde_json::Value;

use super::{apply, options, yaml};
use crate::{
    limits::{BODY_BYTES_MAX, BODY_TIMEOUT},
    service::Call,
};

const YAML: &str = "application/yaml";
/// Bytes of an oversized body that are read and discarded before its stream is reset.
const DISCARD_BYTES_MAX: usize = 256 << 20;
/// How long the response to an oversized body waits for the upload to end.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads a request body. A body that arrives in a single chunk, as most do, is not copied.
///
/// # Errors
/// 413 if the body is too large, 504 on timeout, 400 if the stream fails.
pub async fn receive<B>(mut body: B) -> Result<Bytes, Status>
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: std::fmt::Display,
{
    let reading = async {
        let Some(first) = next_chunk(&mut body).await? else { return Ok(Bytes::new()) };
        let Some(mut chunk) = next_chunk(&mut body).await? else {
            return check_size(first.len()).map(|()| first);
        };
        // Reserving the declared length is safe: the OS commits memory only as it is written.
        let declared_length =
            usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX).min(BODY_BYTES_MAX);
        let mut buffer = Vec::with_capacity(first.len() + chunk.len() + declared_length);
        buffer.extend_from_slice(&first);
        drop(first);
        loop {
            check_size(buffer.len() + chunk.len())?;
            buffer.extend_from_slice(&chunk);
            match next_chunk(&mut body).await? {
                Some(next) => chunk = next,
                None => return Ok(Bytes::from(buffer)),
            }
        }
    };
    let timeout_error = |_| Status::timeout("timed out reading the request body", 0);
    let received = tokio::time::timeout(BODY_TIMEOUT, reading).await.map_err(timeout_error)?;
    if received.as_ref().is_err_and(|status| status.code == 413) {
        drain(body).await;
    }
    received
}

/// Discards the rest of a rejected body in a task, and waits briefly for the upload to end.
pub(crate) fn drain<B>(body: B) -> impl Future<Output = ()> + Send
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
{
    tokio::time::timeout(DISCARD_TIMEOUT, tokio::spawn(discard(body))).map(drop)
}

/// Reads and discards the rest of a body. Dropping the body unread would reset the HTTP/2 stream or
/// the HTTP/1.1 connection, and a client that is still sending would report the reset instead of
/// the response.
async fn discard(mut body: impl http_body::Body<Data = Bytes> + Unpin) {
    let reading = async {
        let mut discarded = 0;
        while discarded < DISCARD_BYTES_MAX {
            let Some(Ok(frame)) = body.frame().await else { break };
            discarded += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    let _ = tokio::time::timeout(BODY_TIMEOUT, reading).await;
}

async fn next_chunk<B>(body: &mut B) -> Result<Option<Bytes>, Status>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::bad_request(error.to_string()))?;
        if let Ok(chunk) = frame.into_data()
            && !chunk.is_empty()
        {
            return Ok(Some(chunk));
        }
    }
    Ok(None)
}

pub(crate) fn check_size(bytes: usize) -> Result<(), Status> {
    if bytes > BODY_BYTES_MAX {
        Err(Status::request_entity_too_large(BODY_BYTES_MAX))
    } else {
        Ok(())
    }
}

/// The body's media type, in lowercase and without parameters.
#[must_use]
pub fn media_type(call: &Call) -> Cow<'_, str> {
    let media = call
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let media = media.split(';').next().unwrap_or_default().trim();
    if media.bytes().any(|byte| byte.is_ascii_uppercase()) {
        media.to_ascii_lowercase().into()
    } else {
        media.into()
    }
}

/// The body as JSON: YAML and protobuf are converted. `kind` is the expected kind, for error
/// messages.
///
/// # Errors
/// 400 for a malformed body, 415 for an unsupported media type.
pub fn json(call: &Call, kind: &str) -> Result<Bytes, Status> {
    match &*media_type(call) {
        "" | "application/json" => Ok(call.body.clone()),
        YAML => Ok(Bytes::from(from_yaml(call, kind)?.value.to_string())),
        protobuf::MEDIA_TYPE => Ok(Bytes::from(from_protobuf(call, kind)?.to_string())),
        _ => Err(Status::unsupported_media_type(&["application/json", YAML, protobuf::MEDIA_TYPE])),
    }
}

/// The object or patch exactly as sent; `None` if it cannot be parsed.
#[must_use]
pub fn parse_raw(call: &Call) -> Option<Value> {
    if call.info.verb != "patch" {
        return value(call, "object").ok();
    }
    match &*media_type(call) {
        apply::MEDIA_TYPE => yaml::decode(&call.body).ok().map(|document| document.value),
        _ => serde_json::from_slice(&call.body).ok(),
    }
}

/// Parses the body without applying a schema.
pub fn value(call: &Call, kind: &str) -> Result<Value, Status> {
    let body = json(call, kind)?;
    serde_json::from_slice(&body).map_err(|error| {
        decode::unparsable_body_error(kind, &body, &decode::go_syntax_error(&error, &body))
    })
}

/// Decodes a created object that is not persisted, such as a review.
///
/// # Errors
/// As [`decode`], and 422 for invalid options.
pub fn decode_transient(call: &Call, resource: &Resource) -> Result<Value, Status> {
    let options = options::parse(call, "CreateOptions", false)?;
    decode(call, resource, options.validation)
}

/// Decodes a subresource's request object that is not persisted, such as a Binding.
pub fn decode_subresource(
    call: &Call,
    resource: &Resource,
    subresource: &Subresource,
) -> Result<Value, Status> {
    let options = options::parse(call, "CreateOptions", false)?;
    let expected = ExpectedType::for_subresource(resource, subresource);
    let expected = expected
        .ok_or_else(|| Status::internal_error(format!("{} has no schema", subresource.kind)))?;
    let Decoded { object, warnings } =
        decode::decode(&json(call, expected.kind)?, expected, options.validation)?;
    call.warnings.extend(warnings);
    call.audit_entry.iter().for_each(|entry| entry.record_object_ref(&object));
    Ok(object)
}

/// Decodes the object to write. Decoding warnings reach the client even if the write fails.
pub fn decode(
    call: &Call,
    resource: &Resource,
    validation: FieldValidation,
) -> Result<Value, Status> {
    let Decoded { object, warnings } = read(call, resource, validation)?;
    call.warnings.extend(warnings);
    call.audit_entry.iter().for_each(|entry| entry.record_object_ref(&object));
    Ok(object)
}

fn read(call: &Call, resource: &Resource, validation: FieldValidation) -> Result<Decoded, Status> {
    match (&*media_type(call), ExpectedType::for_resource(resource)) {
        (YAML, _) => read_yaml(call, resource, validation),
        (protobuf::MEDIA_TYPE, Some(expected)) => match from_protobuf(call, expected.kind)? {
            Value::Object(object) => decode::decode_object(object, expected, validation),
            other => Err(Status::bad_request(decode::not_an_object(&other))),
        },
        _ => resource.decode(&json(call, resource.key.kind)?, validation),
    }
}

fn from_protobuf(call: &Call, kind: &str) -> Result<Value, Status> {
    protobuf::decode(&call.body)
        .map_err(|error| decode::unrecognized_body_error(kind, &call.body, &error.to_string()))
}

fn from_yaml(call: &Call, kind: &str) -> Result<yaml::Document, Status> {
    yaml::decode(&call.body)
        .map_err(|error| decode::unrecognized_body_error(kind, &call.body, &error.to_string()))
}

fn read_yaml(
    call: &Call,
    resource: &Resource,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    // Conversion to JSON drops duplicate keys, so they are reported here.
    let document = from_yaml(call, resource.key.kind)?;
    let body = document.value.to_string();
    match validation {
        FieldValidation::Strict if !document.duplicate_keys.is_empty() => {
            let unknown = resource.decode(body.as_bytes(), FieldValidation::Warn)?.warnings;
            let errors = [vec![yaml::unmarshal_error(&document.duplicate_keys)], unknown].concat();
            Err(resource.strict_decoding_error(&errors))
        }
        FieldValidation::Warn => {
            let Decoded { object, warnings } = resource.decode(body.as_bytes(), validation)?;
            Ok(Decoded { object, warnings: [document.duplicate_keys, warnings].concat() })
        }
        FieldValidation::Strict | FieldValidation::Ignore => {
            resource.decode(body.as_bytes(), validation)
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn body_size_limit_is_independent_of_chunking() {
        for (chunks, length, code) in [
            (0, 0, None),
            (1, 5, None),
            (3, 5, None),
            (1, BODY_BYTES_MAX, None),
            (1, BODY_BYTES_MAX + 1, Some(413)),
            (3, BODY_BYTES_MAX / 3, None),
            (4, BODY_BYTES_MAX / 3, Some(413)),
        ] {
            let chunk = Bytes::from(vec![b'x'; length]);
            let frames = (0..chunks)
                .map(move |_| Ok::<_, std::convert::Infallible>(Frame::data(chunk.clone())));
            let read = receive(StreamBody::new(futures::stream::iter(frames))).await;
            assert_eq!(
                read.as_ref().err().map(|status| status.code),
                code,
                "{chunks} chunks of {length} bytes"
            );
            assert!(
                read.is_err() || read.is_ok_and(|read| read.len() == chunks * length),
                "{chunks} chunks of {length} bytes"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_body_does_not_extend_the_deadline() {
        let slow_chunks = futures::stream::unfold((), |()| async {
            tokio::time::sleep(BODY_TIMEOUT / 7).await;
            Some((Ok::<_, std::convert::Infallible>(Frame::data(Bytes::from_static(b" "))), ()))
        });
        let read =
            tokio::time::timeout(BODY_TIMEOUT * 2, receive(StreamBody::new(Box::pin(slow_chunks))))
                .await;
        assert_eq!(read.unwrap().unwrap_err().code, 504);
    }
}

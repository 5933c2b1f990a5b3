//! `Watch` and `WatchTable`.
//!
//! The watch handler writes `WatchEvent` messages directly from the cache's bytes
//! ([`EventWriter`]). Tables, and the events of aggregated API servers, arrive as lines of JSON and
//! are translated.

use std::{
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, TryStreamExt, future};
use http::{Method, StatusCode, header};
use http_body_util::BodyExt;
use kontiki_api::{protobuf, status::Status};
use kontiki_proto::api::{self as pb, Encoding};
use prost::encoding::{encode_varint, encoded_len_varint};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{
    caller::{self, Caller},
    object,
    operation::Operation,
    read::ListMeta,
    reply::{self, Reply},
    status, table,
};
use crate::{response::Body, service::ApiServer};

/// Maximum length of a JSON event line. Bounds memory use if an aggregated API server never sends a
/// newline.
const LINE_BYTES_MAX: usize = 16 << 20;

/// Encodes a watch's events as framed `WatchEvent` messages. When attached to a response as an
/// extension, it indicates that the body already consists of these messages.
#[derive(Clone)]
pub(crate) struct EventWriter {
    encoding: Encoding,
    /// The error that ends the watch.
    error: Arc<OnceLock<Status>>,
}

impl EventWriter {
    pub(crate) fn new(encoding: Encoding) -> Self {
        Self { encoding, error: Arc::default() }
    }

    /// Appends an event. `object` is JSON or Kubernetes protobuf.
    pub(crate) fn write(
        &self,
        bytes: &mut Vec<u8>,
        event_type: &str,
        object: &[u8],
        resource_version: i64,
    ) {
        let mut digits = itoa::Buffer::new();
        let version = digits.format(resource_version);
        if self.encoding == Encoding::Value {
            // This conversion cannot fail, because the cache holds only valid JSON.
            let object = object::from_rest(Bytes::copy_from_slice(object), self.encoding).ok();
            let event = pb::WatchEvent {
                r#type: event_type.to_owned(),
                object,
                resource_version: version.to_owned(),
            };
            return reply::put_frame(bytes, &event);
        }
        // Encode the fields directly, because the generated message type would need three
        // allocations per event and watcher.
        let field_len = |length: usize| 1 + encoded_len_varint(length as u64) + length;
        reply::put_header(
            bytes,
            field_len(event_type.len())
                + field_len(field_len(object.len()))
                + field_len(version.len()),
        );
        put_field(bytes, 1, event_type.len(), event_type.as_bytes());
        put_field(bytes, 2, field_len(object.len()), &[]);
        put_field(bytes, if protobuf::is_protobuf(object) { 2 } else { 1 }, object.len(), object);
        put_field(bytes, 3, version.len(), version.as_bytes());
    }

    /// Records the error that ends the call once the events already written have been sent.
    pub(crate) fn fail(&self, status: &Status) {
        self.error.get_or_init(|| status.clone());
    }
}

/// Appends the key and length of a length-delimited field, and the beginning of its contents.
fn put_field(bytes: &mut Vec<u8>, field_number: u8, length: usize, contents: &[u8]) {
    bytes.push((field_number << 3) | 2);
    encode_varint(length as u64, bytes);
    bytes.extend_from_slice(contents);
}

pub(super) async fn watch_objects(
    caller: &Caller,
    request: pb::WatchRequest,
) -> Result<Reply, Status> {
    let encoding = object::encoding(request.encoding, Encoding::Json)?;
    let is_aggregated = |resource: &pb::Resource| {
        caller.server().aggregator.table().find(&resource.group, &resource.version).is_some()
    };
    let requested = if request.resource.as_ref().is_some_and(is_aggregated) {
        Encoding::Json
    } else {
        encoding
    };
    let (mut head, body) =
        caller.send(watch_request(&request)?.encoding(requested)).await?.into_parts();
    if let Some(writer) = head.extensions.remove::<EventWriter>() {
        return Ok(Reply::Stream(
            encoded_events(Arc::clone(caller.server()), body, writer).boxed(),
        ));
    }
    let messages =
        json_events(Arc::clone(caller.server()), body).and_then(move |(event_type, json)| {
            future::ready(
                object_event(event_type, json, encoding).map(|event| reply::frame(&event)),
            )
        });
    Ok(Reply::until_shutdown(caller.server(), messages))
}

pub(super) async fn watch_table(
    caller: &Caller,
    request: pb::WatchRequest,
) -> Result<Reply, Status> {
    let encoding = object::encoding(request.encoding, Encoding::Json)?;
    let body = caller
        .send(watch_request(&request)?.header(header::ACCEPT, table::ACCEPT))
        .await?
        .into_body();
    // REST sends the columns with its first event, which may be a bookmark. Save them for the first
    // non-bookmark event.
    let mut columns = Vec::new();
    let messages =
        json_events(Arc::clone(caller.server()), body).and_then(move |(event_type, json)| {
            future::ready(table::convert(&json, encoding).map(|mut table| {
                if !table.columns.is_empty() {
                    columns = std::mem::take(&mut table.columns);
                }
                if event_type == "BOOKMARK" {
                    table.rows.clear();
                } else {
                    table.columns = std::mem::take(&mut columns);
                }
                reply::frame(&pb::TableEvent { r#type: event_type, table: Some(table) })
            }))
        });
    Ok(Reply::until_shutdown(caller.server(), messages))
}

fn watch_request(request: &pb::WatchRequest) -> Result<Operation, Status> {
    let initial = request.send_initial_events;
    Ok(Operation::collection(Method::GET, request.resource.as_ref())?
        .flag("watch", true)
        .parameter("labelSelector", &request.label_selector)
        .parameter("fieldSelector", &request.field_selector)
        .parameter("resourceVersion", &request.resource_version)
        .flag("allowWatchBookmarks", request.allow_bookmarks || initial)
        .flag("sendInitialEvents", initial)
        .parameter("resourceVersionMatch", if initial { "NotOlderThan" } else { "" }))
}

/// The error for a watch that has ended because this server cannot serve it. `None` if it has ended
/// normally.
fn interruption_error(server: &ApiServer) -> Option<Status> {
    if server.shutdown.is_cancelled() {
        return Some(status::shutting_down());
    }
    let is_leader_lost = *server.storage.leader_lost.borrow();
    is_leader_lost.then(|| Status::service_unavailable("the store has no leader"))
}

fn encoded_events(
    server: Arc<ApiServer>,
    body: Body,
    writer: EventWriter,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    let mut chunks = body.into_data_stream();
    futures::stream::poll_fn(move |context: &mut Context<'_>| {
        Poll::Ready(match ready!(chunks.poll_next_unpin(context)) {
            Some(Ok(messages)) => Some(Ok(messages)),
            Some(Err(error)) => Some(Err(Status::service_unavailable(error.to_string()))),
            None => writer.error.get().cloned().or_else(|| interruption_error(&server)).map(Err),
        })
    })
}

/// The types and objects of a REST watch's events. An ERROR event ends the stream with its Status.
fn json_events(
    server: Arc<ApiServer>,
    body: Body,
) -> impl Stream<Item = Result<(String, Bytes), Status>> + Send {
    futures::stream::try_unfold(
        (server, body, BytesMut::new()),
        |(server, mut body, mut buffer)| async move {
            match next_line(&mut body, &mut buffer).await? {
                Some(line) => Ok(Some((parse_event(&line)?, (server, body, buffer)))),
                None => interruption_error(&server).map_or(Ok(None), Err),
            }
        },
    )
}

async fn next_line(body: &mut Body, buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    let mut searched = 0;
    loop {
        if let Some(end) = buffer[searched..].iter().position(|byte| *byte == b'\n') {
            return Ok(Some(buffer.split_to(searched + end + 1).freeze()));
        }
        searched = buffer.len();
        if searched > LINE_BYTES_MAX {
            return Err(Status::failure(
                413,
                "RequestEntityTooLarge",
                "a watch event is too large",
            ));
        }
        let Some(chunk) = caller::next_chunk(body).await? else { return Ok(None) };
        buffer.extend_from_slice(&chunk);
    }
}

fn parse_event(line: &Bytes) -> Result<(String, Bytes), Status> {
    #[derive(Deserialize)]
    struct Event<'a> {
        r#type: String,
        #[serde(borrow)]
        object: &'a RawValue,
    }
    let event: Event<'_> = serde_json::from_slice(line).map_err(status::malformed)?;
    let object = line.slice_ref(event.object.get().as_bytes());
    if event.r#type == "ERROR" {
        return Err(status::from_rest(StatusCode::INTERNAL_SERVER_ERROR, &object));
    }
    Ok((event.r#type, object))
}

fn object_event(
    event_type: String,
    json: Bytes,
    encoding: Encoding,
) -> Result<pb::WatchEvent, Status> {
    #[derive(Deserialize)]
    struct Versioned {
        metadata: Option<ListMeta>,
    }
    let versioned: Versioned = serde_json::from_slice(&json).map_err(status::malformed)?;
    let resource_version = versioned.metadata.unwrap_or_default().resource_version;
    Ok(pb::WatchEvent {
        r#type: event_type,
        object: Some(object::from_rest(json, encoding)?),
        resource_version,
    })
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    fn chunked(bytes: &[u8], size: usize) -> Body {
        let frames: Vec<_> = bytes
            .chunks(size)
            .map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk))))
            .collect();
        StreamBody::new(futures::stream::iter(frames)).boxed_unsync()
    }

    #[test]
    fn event_writer_output_matches_generated_protobuf_encoding() {
        for bytes in [b"{}".to_vec(), vec![b' '; 126], vec![b' '; 20_000], b"k8s\0object".to_vec()]
        {
            let mut written = Vec::new();
            EventWriter::new(Encoding::Protobuf).write(&mut written, "ADDED", &bytes, 42);
            let object = object::from_rest(bytes.into(), Encoding::Protobuf).ok();
            assert_eq!(
                written,
                reply::frame(&pb::WatchEvent {
                    r#type: "ADDED".into(),
                    object,
                    resource_version: "42".into()
                })
            );
        }
    }

    #[tokio::test]
    async fn json_events_are_parsed_across_chunk_boundaries() {
        let added = r#"{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"7"}}}"#;
        let error = r#"{"type":"ERROR","object":{"kind":"Status","code":410,"message":"too old"}}"#;
        let mut body = chunked(format!("{added}\n{error}\n").as_bytes(), 7);
        let mut buffer = BytesMut::new();
        let (event_type, json) =
            parse_event(&next_line(&mut body, &mut buffer).await.unwrap().unwrap()).unwrap();
        let event = object_event(event_type, json, Encoding::Json).unwrap();
        assert_eq!((event.r#type.as_str(), event.resource_version.as_str()), ("ADDED", "7"));
        assert_eq!(
            parse_event(&next_line(&mut body, &mut buffer).await.unwrap().unwrap())
                .unwrap_err()
                .code,
            410
        );
    }

    #[tokio::test]
    async fn oversized_event_line_fails_with_413() {
        let mut body = chunked(&vec![b' '; LINE_BYTES_MAX + 1], 1 << 20);
        assert_eq!(next_line(&mut body, &mut BytesMut::new()).await.unwrap_err().code, 413);
    }
}

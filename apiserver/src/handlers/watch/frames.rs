//! Encodes watch events in the requested representation and media type. Events that occur together
//! are sent in one chunk.

use bytes::Bytes;
use http::HeaderValue;
use jiff::Timestamp;
use kontiki_api::{
    object::Handoff,
    protobuf::encode as protobuf,
    registry::Resource,
    status::Status,
    table::{self, IncludeObject},
};
use serde_json::{Value, json};

use crate::{
    cache::{CachedObject, Event},
    grpc::EventWriter,
    handlers::encode::{self, Source},
    limits::WATCH_CHUNK_BYTES,
    negotiate::{Accepted, Encoding, Representation},
};

/// Estimated framing overhead per event, in bytes.
const FRAME_OVERHEAD_BYTES: usize = 40;

/// Media type of a stream of events.
pub(super) fn media_type(accepted: &Accepted) -> HeaderValue {
    match accepted.encoding {
        Encoding::Protobuf => {
            HeaderValue::from_static("application/vnd.kubernetes.protobuf;stream=watch")
        }
        Encoding::Json | Encoding::Yaml => HeaderValue::from_static("application/json"),
    }
}

/// Encodes and buffers one watcher's events.
pub(super) struct FrameEncoder {
    resource: &'static Resource,
    accepted: Accepted,
    include: IncludeObject,
    columns_sent: bool,
    /// Encoded frames that have not been sent yet.
    buffer: Vec<u8>,
    /// Number of upcoming frames, as a capacity hint.
    expected_frames: usize,
    /// Set if the frames are gRPC messages.
    grpc: Option<EventWriter>,
    handoff: Option<Handoff>,
    /// The resource version of the event that is being written.
    resource_version: i64,
}

impl FrameEncoder {
    pub(super) fn new(
        resource: &'static Resource,
        accepted: Accepted,
        include: IncludeObject,
        grpc: Option<EventWriter>,
        handoff: Option<Handoff>,
    ) -> Self {
        // Disable pretty-printing, because each JSON event must be one line.
        Self {
            resource,
            accepted: Accepted { pretty: false, ..accepted },
            include,
            columns_sent: false,
            buffer: Vec::new(),
            expected_frames: 0,
            grpc,
            handoff,
            resource_version: 0,
        }
    }

    /// Sets an upper bound on the number of upcoming frames, so that the buffer is allocated once.
    pub(super) fn reserve_frames(&mut self, frames: usize) {
        self.expected_frames = frames;
    }

    /// Whether the buffer is large enough to send as a chunk.
    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() >= WATCH_CHUNK_BYTES
    }

    /// Drains the buffer; `None` if it is empty.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        (!self.buffer.is_empty()).then(|| std::mem::take(&mut self.buffer).into())
    }

    /// Writes an `ADDED` or `MODIFIED` event.
    pub(super) fn write_object(&mut self, event_type: &str, object: &CachedObject) {
        if let Some(handoff) = &self.handoff {
            handoff.push(object.namespace(), object.name(), &object.encoded);
            return self.write(event_type, Handoff::PLACEHOLDER, Encoding::Json);
        }
        self.write_source(event_type, Source::Cached(object));
    }

    /// Like [`Self::write_object`], for an event that many watchers receive.
    pub(super) fn write_shared_object(
        &mut self,
        event_type: &str,
        event: &Event,
        object: &CachedObject,
    ) {
        if self.accepted.is_plain()
            && self.resource.conversion.is_none()
            && let Some(json) = event.json_of(object)
        {
            self.resource_version = object.revision;
            return self.write(event_type, json, Encoding::Json);
        }
        self.write_object(event_type, object);
    }

    /// The frame of an event, shared with its other watchers, if it is alone in its chunk and plain
    /// JSON.
    pub(super) fn shared_chunk(
        &self,
        event_type: &'static str,
        event: &Event,
        object: &CachedObject,
    ) -> Option<Bytes> {
        let is_plain =
            self.accepted.is_plain() && self.resource.conversion.is_none() && self.grpc.is_none();
        if !is_plain || self.expected_frames != 1 || !self.buffer.is_empty() {
            return None;
        }
        let json = event.json_of(object)?;
        let (shared_type, line) =
            event.line.get_or_init(|| (event_type, json_line(event_type, json).concat().into()));
        (*shared_type == event_type).then(|| line.clone())
    }

    /// Writes a `DELETED` event: the object's last state, with the resourceVersion of the deletion.
    pub(super) fn write_deletion(&mut self, event: &Event, object: &CachedObject) {
        self.write_source(
            "DELETED",
            Source::Uncached(&object.encoded.with_resource_version(event.revision)),
        );
    }

    /// Writes a `BOOKMARK`: all events up to `revision` have been sent. `initial_end` marks the end
    /// of the initial events.
    pub(super) fn write_bookmark(&mut self, revision: i64, initial_end: bool) {
        self.resource_version = revision;
        let mut metadata = json!({ "resourceVersion": revision.to_string() });
        if initial_end {
            metadata["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        let key = &self.resource.key;
        self.write_value(
            "BOOKMARK",
            json!({ "kind": key.kind, "apiVersion": key.api_version(), "metadata": metadata }),
        );
    }

    /// Writes the error that ends the watch.
    pub(super) fn write_error(&mut self, status: &Status) {
        match &self.grpc {
            Some(writer) => writer.fail(status),
            None => self.encode("ERROR", &serde_json::to_value(status).unwrap_or_default()),
        }
    }

    fn write_source(&mut self, event_type: &str, object: Source<'_>) {
        self.resource_version = object.encoded().resource_version();
        match object.encode_without_decoding(self.resource, &self.accepted) {
            Some(bytes) => self.write(event_type, &bytes, self.accepted.encoding),
            None => self.write_value(event_type, object.encoded().value()),
        }
    }

    fn write_value(&mut self, event_type: &str, value: Value) {
        let representation = match &self.accepted.representation {
            Representation::Object if event_type == "BOOKMARK" => value,
            Representation::Object => self.resource.to_served(value),
            Representation::Partial(version) => {
                table::partial_object_metadata(&value, &encode::meta_version(version))
            }
            Representation::Table(version) => {
                let version = encode::meta_version(version);
                let row =
                    table::row(self.resource, &value, Timestamp::now(), self.include, &version);
                let columns = if self.columns_sent {
                    Value::Null
                } else {
                    table::column_definitions(self.resource)
                };
                self.columns_sent = true;
                let metadata = json!({ "resourceVersion": value["metadata"]["resourceVersion"] });
                json!({
                    "kind": "Table",
                    "apiVersion": version,
                    "metadata": metadata,
                    "columnDefinitions": columns,
                    "rows": [row],
                })
            }
        };
        self.encode(event_type, &representation);
    }

    fn encode(&mut self, event_type: &str, value: &Value) {
        match (self.accepted.encoding == Encoding::Protobuf)
            .then(|| protobuf::encode_any(value))
            .flatten()
        {
            Some(object) => self.write(event_type, &object, Encoding::Protobuf),
            None => self.write(event_type, value.to_string().as_bytes(), Encoding::Json),
        }
    }

    fn write(&mut self, event_type: &str, object: &[u8], encoding: Encoding) {
        if self.buffer.is_empty() {
            let frame = object.len() + FRAME_OVERHEAD_BYTES;
            self.buffer.reserve(
                frame + (self.expected_frames.saturating_sub(1) * frame).min(WATCH_CHUNK_BYTES),
            );
        }
        self.expected_frames = self.expected_frames.saturating_sub(1);
        if let Some(writer) = &self.grpc {
            return writer.write(&mut self.buffer, event_type, object, self.resource_version);
        }
        if encoding == Encoding::Protobuf {
            return protobuf::put_watch_frame(&mut self.buffer, event_type, object);
        }
        for part in json_line(event_type, object) {
            self.buffer.extend_from_slice(part);
        }
    }
}

fn json_line<'a>(event_type: &'a str, object: &'a [u8]) -> [&'a [u8]; 5] {
    [br#"{"type":""#, event_type.as_bytes(), br#"","object":"#, object, b"}\n"]
}

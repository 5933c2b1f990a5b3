//! Events in the form and encoding that a watcher asked for.

use bytes::Bytes;
use http::HeaderValue;
use jiff::Timestamp;
use kontiki_api::{
    protobuf::encode as protobuf,
    registry::Resource,
    status::Status,
    table::{self, IncludeObject},
};
use serde_json::{Value, json};

use crate::{
    cache::{CachedObject, Event},
    handlers::encode::{self, Source},
    negotiate::{Accepted, Encoding, Form},
};

/// Media type of a stream of events.
pub(super) fn media_type(accepted: &Accepted) -> HeaderValue {
    match accepted.encoding {
        Encoding::Protobuf => HeaderValue::from_static("application/vnd.kubernetes.protobuf;stream=watch"),
        Encoding::Json | Encoding::Yaml => HeaderValue::from_static("application/json"),
    }
}

/// Makes one watcher's frames.
pub(super) struct Frames {
    resource: &'static Resource,
    accepted: Accepted,
    include: IncludeObject,
    columns_sent: bool,
}

impl Frames {
    pub(super) fn new(resource: &'static Resource, accepted: Accepted, include: IncludeObject) -> Self {
        // An event is one line.
        Self { resource, accepted: Accepted { pretty: false, ..accepted }, include, columns_sent: false }
    }

    /// An object that is there, came or changed.
    pub(super) fn state(&mut self, event_type: &str, object: &CachedObject) -> Bytes {
        self.object(event_type, Source::Cached(object))
    }

    /// An object that went, as it was last, with the version of its going.
    pub(super) fn deletion(&mut self, event: &Event, object: &CachedObject) -> Bytes {
        self.object("DELETED", Source::Own(&object.encoded.with_resource_version(event.revision)))
    }

    /// Progress: everything up to a revision was sent. `initial_end` marks the end of the state.
    pub(super) fn bookmark(&mut self, revision: i64, initial_end: bool) -> Bytes {
        let mut metadata = json!({ "resourceVersion": revision.to_string() });
        if initial_end {
            metadata["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        let key = &self.resource.key;
        self.value("BOOKMARK", json!({ "kind": key.kind, "apiVersion": key.api_version(), "metadata": metadata }))
    }

    /// Why the watch ends.
    pub(super) fn error(&self, status: &Status) -> Bytes {
        self.encode("ERROR", &serde_json::to_value(status).unwrap_or_default())
    }

    fn object(&mut self, event_type: &str, object: Source<'_>) -> Bytes {
        match object.without_decoding(self.resource, &self.accepted) {
            Some(bytes) if self.accepted.encoding == Encoding::Protobuf => protobuf::watch_frame(event_type, &bytes),
            Some(bytes) => line(event_type, &bytes),
            None => self.value(event_type, object.encoded().value()),
        }
    }

    fn value(&mut self, event_type: &str, value: Value) -> Bytes {
        let shown = match &self.accepted.form {
            Form::Object if event_type == "BOOKMARK" => value,
            Form::Object => self.resource.to_served(value),
            Form::Partial(version) => table::partial_object_metadata(&value, &encode::meta_version(version)),
            Form::Table(version) => {
                let version = encode::meta_version(version);
                let row = table::row(self.resource, &value, Timestamp::now(), self.include, &version);
                let columns = if self.columns_sent { Value::Null } else { table::column_definitions(self.resource) };
                self.columns_sent = true;
                let metadata = json!({ "resourceVersion": value["metadata"]["resourceVersion"] });
                json!({ "kind": "Table", "apiVersion": version, "metadata": metadata, "columnDefinitions": columns, "rows": [row] })
            }
        };
        self.encode(event_type, &shown)
    }

    fn encode(&self, event_type: &str, value: &Value) -> Bytes {
        if self.accepted.encoding == Encoding::Protobuf
            && let Some(object) = protobuf::encode_any(value)
        {
            return protobuf::watch_frame(event_type, &object);
        }
        line(event_type, value.to_string().as_bytes())
    }
}

/// An event as a line of JSON.
fn line(event_type: &str, object: &[u8]) -> Bytes {
    let parts: [&[u8]; 5] = [b"{\"type\":\"", event_type.as_bytes(), b"\",\"object\":", object, b"}\n"];
    Bytes::from(parts.concat())
}

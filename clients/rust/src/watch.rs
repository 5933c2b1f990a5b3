//! Watch streams: splits the response body into frames of one JSON event each as it arrives.

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use kontiki_api::status::Status;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::{error::Error, params::push_parameter, transport::ResponseBody};

/// Maximum event size: a 3 MiB object plus its envelope.
const EVENT_BYTES_MAX: usize = 4 << 20;

/// Query parameters of a watch request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchParams {
    /// Label selector; empty selects all.
    pub label_selector: String,
    /// Field selector; empty selects all.
    pub field_selector: String,
    /// The watch delivers the changes after this resource version.
    pub resource_version: String,
    /// Seconds after which the server ends the watch.
    pub timeout_seconds: u32,
}

impl WatchParams {
    /// The query string, without a question mark.
    #[must_use]
    pub fn query(&self) -> String {
        let mut query = "watch=true&allowWatchBookmarks=true".to_owned();
        let timeout = if self.timeout_seconds == 0 {
            String::new()
        } else {
            self.timeout_seconds.to_string()
        };
        for (name, value) in [
            ("labelSelector", &self.label_selector),
            ("fieldSelector", &self.field_selector),
            ("resourceVersion", &self.resource_version),
            ("timeoutSeconds", &timeout),
        ] {
            push_parameter(&mut query, name, value);
        }
        query
    }
}

/// A watch event, with the object's JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The object was created, or has started to match the selectors.
    Added(Bytes),
    /// The object was updated.
    Modified(Bytes),
    /// The object was deleted, or has stopped matching the selectors. Carries its last state.
    Deleted(Bytes),
    /// All events up to this object's resource version have been delivered.
    Bookmark(Bytes),
}

#[derive(Deserialize)]
struct Frame<'a> {
    #[serde(rename = "type")]
    type_: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// Fast path that splits an event in the API server's exact formatting into type and object. The
/// object is validated later, when it is decoded. Returns `None` for any other formatting.
fn split_event(line: &[u8]) -> Option<(&str, &[u8])> {
    let rest = line.strip_prefix(br#"{"type":""#)?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    let object =
        rest[end..].strip_prefix(br#"","object":"#)?.trim_ascii_end().strip_suffix(b"}")?;
    Some((std::str::from_utf8(&rest[..end]).ok()?, object))
}

/// Events of one watch, in order.
pub struct WatchStream {
    path: String,
    body: ResponseBody,
    buffer: BytesMut,
    scanned_bytes: usize,
}

impl WatchStream {
    pub(crate) fn new(path: String, body: ResponseBody) -> Self {
        Self { path, body, buffer: BytesMut::new(), scanned_bytes: 0 }
    }

    /// The next event; `None` once the server has ended the watch. An `ERROR` event is an error.
    /// Cancellation-safe: received bytes stay buffered.
    pub async fn next(&mut self) -> Result<Option<WatchEvent>, Error> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.buffer[self.scanned_bytes..]) {
                let line = self.buffer.split_to(self.scanned_bytes + end + 1).freeze();
                self.scanned_bytes = 0;
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                return self.parse(&line).map(Some);
            }
            self.scanned_bytes = self.buffer.len();
            if self.scanned_bytes > EVENT_BYTES_MAX {
                return Err(self.decode_error("an event is larger than 4 MiB"));
            }
            match self.body.frame().await {
                None => return Ok(None),
                Some(Err(error)) => {
                    let method = "GET".to_owned();
                    let path = self.path.clone();
                    return Err(Error::Transport { method, path, message: error.to_string() });
                }
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.buffer.extend_from_slice(data);
                    }
                }
            }
        }
    }

    fn parse(&self, line: &Bytes) -> Result<WatchEvent, Error> {
        let (type_, object) = match split_event(line) {
            Some(parts) => parts,
            None => {
                let frame: Frame<'_> = serde_json::from_slice(line)
                    .map_err(|error| self.decode_error(&error.to_string()))?;
                (frame.type_, frame.object.get().as_bytes())
            }
        };
        let object = line.slice_ref(object);
        match type_ {
            "ADDED" => Ok(WatchEvent::Added(object)),
            "MODIFIED" => Ok(WatchEvent::Modified(object)),
            "DELETED" => Ok(WatchEvent::Deleted(object)),
            "BOOKMARK" => Ok(WatchEvent::Bookmark(object)),
            "ERROR" => {
                let status: Status = serde_json::from_slice(&object)
                    .map_err(|error| self.decode_error(&error.to_string()))?;
                Err(Error::Status(Box::new(status)))
            }
            other => Err(self.decode_error(&format!("unknown event type {other:?}"))),
        }
    }

    fn decode_error(&self, message: &str) -> Error {
        Error::Decode { path: self.path.clone(), message: message.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    fn stream(parts: &'static [&'static str]) -> WatchStream {
        let frames = futures::stream::iter(
            parts.iter().map(|part| Ok(Frame::data(Bytes::from_static(part.as_bytes())))),
        );
        WatchStream::new("/x".into(), StreamBody::new(frames).boxed_unsync())
    }

    #[tokio::test]
    async fn events_are_parsed_across_chunk_boundaries() {
        let mut watch = stream(&[
            "{\"type\":\"ADD",
            "ED\",\"object\":{\"a\":1}}\n{ \"type\": \"BOOKMARK\", \"object\": {}}",
            "\n",
        ]);
        assert_eq!(
            watch.next().await.unwrap(),
            Some(WatchEvent::Added(Bytes::from_static(b"{\"a\":1}")))
        );
        assert_eq!(
            watch.next().await.unwrap(),
            Some(WatchEvent::Bookmark(Bytes::from_static(b"{}")))
        );
        assert_eq!(watch.next().await.unwrap(), None);
    }

    #[tokio::test]
    async fn watch_error_event_is_returned_as_status_error() {
        let mut watch = stream(&["{\"type\":\"ERROR\",\"object\":{\"kind\":\"Status\",\
                                  \"code\":410,\"reason\":\"Expired\"}}\n"]);
        assert!(watch.next().await.unwrap_err().is_gone());
    }

    #[tokio::test]
    async fn broken_connection_is_a_transport_error_not_a_decode_error() {
        let frames = futures::stream::iter([Err::<Frame<Bytes>, crate::transport::BodyError>(
            "reset".into(),
        )]);
        let mut watch = WatchStream::new("/x".into(), StreamBody::new(frames).boxed_unsync());
        assert!(matches!(watch.next().await, Err(Error::Transport { .. })));
    }
}

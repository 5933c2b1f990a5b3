//! The audit steps in the request path: opening the entry, recording the body, and closing the
//! entry.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use jiff::Timestamp;
use kontiki_api::{protobuf, status::Status};
use serde_json::Value;

use super::{Entry, Level, Record, event::BODY_BYTES_MAX};
use crate::{
    auth::UserInfo,
    authorization::Attributes,
    handlers::body,
    request::RequestInfo,
    response::{self, Body},
    service::{ApiServer, Call},
};

/// The request ID header. The response and the audit log carry the same ID, which the client may
/// supply.
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// Maximum length of a client-supplied ID, in bytes.
const ID_BYTES_MAX: usize = 64;

/// Makes sure that a request has an identifier, and returns it.
pub(crate) fn ensure_audit_id(headers: &mut HeaderMap) -> HeaderValue {
    if let Some(supplied) =
        headers.get(AUDIT_ID).filter(|supplied| (1..=ID_BYTES_MAX).contains(&supplied.len()))
    {
        return supplied.clone();
    }
    let mut buffer = uuid::Uuid::encode_buffer();
    let text = uuid::Uuid::new_v4().hyphenated().encode_lower(&mut buffer);
    let mut id = HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static("unknown"));
    // IDs are unique, so keep them out of the HPACK table, where they would evict reusable headers.
    id.set_sensitive(true);
    headers.insert(AUDIT_ID, id.clone());
    id
}

/// Sets the `Audit-Id` response header, unless it is already present.
pub(crate) fn set_audit_id(response: &mut Response<Body>, id: HeaderValue) {
    response.headers_mut().entry(AUDIT_ID).or_insert(id);
}

impl ApiServer {
    /// Opens a request's audit entry, unless auditing is off or its level is `None`.
    pub(crate) fn open_audit_entry(&self, call: &Call) -> Option<Arc<Entry>> {
        let log = self.options.audit.as_ref()?;
        let info = with_selected_name(&call.info);
        let decision = log.policy().decide(&call.user, &info);
        if decision.level == Level::None {
            return None;
        }
        let record =
            Record::new(decision, &call.user, &info, &call.headers, call.peer, Timestamp::now());
        Some(Entry::open(record, log.clone()))
    }

    /// Records a request that failed authentication.
    pub(crate) fn record_unauthenticated(
        &self,
        info: &RequestInfo,
        headers: &HeaderMap,
        peer: Option<std::net::IpAddr>,
        status: &Status,
    ) {
        let Some(log) = &self.options.audit else { return };
        let no_user = UserInfo::default();
        let info = with_selected_name(info);
        let decision = log.policy().decide(&no_user, &info);
        if decision.level == Level::None {
            return;
        }
        let entry = Entry::open(
            Record::new(decision, &no_user, &info, headers, peer, Timestamp::now()),
            log.clone(),
        );
        entry.record_status(&Status {
            message: failure_message(headers).to_owned(),
            ..Status::default()
        });
        entry.record_response(
            StatusCode::from_u16(status.code).unwrap_or(StatusCode::UNAUTHORIZED),
            None,
        );
    }
}

/// Sets the object name as authorization does: a `metadata.name` field selector counts as reading
/// that object.
fn with_selected_name(info: &RequestInfo) -> Cow<'_, RequestInfo> {
    if info.parameter("fieldSelector").is_empty() {
        return Cow::Borrowed(info);
    }
    Cow::Owned(RequestInfo { name: Attributes::from_request(info).name, ..info.clone() })
}

/// Records the request body if the audit level is `Request` or higher.
pub(crate) fn record_body(call: &Call) {
    if let Some(entry) = call.audit_entry.as_ref().filter(|entry| entry.level() >= Level::Request)
        && let Some(body_value) = body::parse_raw(call)
    {
        entry.record_request_body(body_value, call.body.len());
    }
}

/// The failure message for the authentication scheme that the client attempted.
fn failure_message(headers: &HeaderMap) -> &'static str {
    let authorization = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    match authorization.split_once(' ').map(|(scheme, _)| scheme.to_ascii_lowercase()).as_deref() {
        Some("bearer") => "Authentication failed, attempted: bearer",
        Some("basic") => "Authentication failed, attempted: basic",
        _ => "Authentication failed, no credentials provided",
    }
}

/// Records the response in the audit entry. A streaming response keeps the entry open.
pub(crate) async fn record_response(
    entry: Arc<Entry>,
    call: &Call,
    response: Response<Body>,
) -> Response<Body> {
    let (head, body) = response.into_parts();
    if call.info.is_long_running() || head.status == StatusCode::SWITCHING_PROTOCOLS {
        entry.record_response(head.status, None);
        entry.response_started();
        let body = body.map_frame(move |frame| {
            let _open = &entry;
            frame
        });
        return Response::from_parts(head, body.boxed_unsync());
    }
    if entry.level() < Level::RequestResponse {
        entry.record_response(head.status, None);
        return Response::from_parts(head, body);
    }
    let (buffered, body) = buffer_body(body).await;
    let recorded = match buffered {
        BufferedBody::Complete(bytes) => decode_body(&head.headers, &bytes),
        BufferedBody::TooLong => {
            entry.mark_truncated();
            None
        }
        BufferedBody::Failed => None,
    };
    entry.record_response(head.status, recorded);
    Response::from_parts(head, body)
}

/// The result of buffering a response body for the audit log.
#[derive(Debug, PartialEq, Eq)]
enum BufferedBody {
    Complete(Bytes),
    TooLong,
    Failed,
}

/// Buffers a body up to the audit size limit. Also returns an equivalent body for the client,
/// including any stream error.
async fn buffer_body(mut body: Body) -> (BufferedBody, Body) {
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return (BufferedBody::TooLong, body);
    }
    let mut buffered = Vec::new();
    while buffered.len() <= BODY_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => buffered.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Some(Err(error)) => {
                let frames = stream::iter([Ok(Frame::data(Bytes::from(buffered))), Err(error)]);
                return (BufferedBody::Failed, StreamBody::new(frames).boxed_unsync());
            }
            None => {
                let bytes = Bytes::from(buffered);
                return (BufferedBody::Complete(bytes.clone()), response::full(bytes));
            }
        }
    }
    let frames =
        stream::iter([Ok(Frame::data(Bytes::from(buffered)))]).chain(BodyStream::new(body));
    (BufferedBody::TooLong, StreamBody::new(frames).boxed_unsync())
}

/// Decodes a Protobuf, YAML or JSON response body.
fn decode_body(headers: &HeaderMap, body: &Bytes) -> Option<Value> {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if content_type.starts_with(protobuf::MEDIA_TYPE) {
        protobuf::decode(body).ok()
    } else if content_type.contains("yaml") {
        kontiki_yaml::decode(body).ok().map(|document| document.value)
    } else {
        serde_json::from_slice(body).ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;

    use super::*;
    use crate::response::BodyError;

    #[tokio::test]
    async fn response_body_error_is_propagated_to_client() {
        let frames =
            stream::iter([Ok(Frame::data(Bytes::from_static(b"{"))), Err(BodyError::from("gone"))]);
        let (buffered, mut body) = buffer_body(StreamBody::new(frames).boxed_unsync()).await;
        assert_eq!(buffered, BufferedBody::Failed);
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "{");
        assert_eq!(body.frame().await.unwrap().unwrap_err().to_string(), "gone");
    }

    #[tokio::test]
    async fn oversized_response_is_streamed_intact_without_full_buffering() {
        let chunks =
            || stream::iter([b'a', b'b', b'c'].map(|byte| Bytes::from(vec![byte; BODY_BYTES_MAX])));
        let (buffered, _) = buffer_body(response::stream(chunks().chain(stream::pending())))
            .now_or_never()
            .unwrap();
        assert_eq!(buffered, BufferedBody::TooLong);
        let (_, body) = buffer_body(response::stream(chunks())).await;
        let body_value: Vec<Bytes> = chunks().collect().await;
        assert_eq!(BodyExt::collect(body).await.unwrap().to_bytes(), body_value.concat());
    }
}

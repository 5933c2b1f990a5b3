//! The audit steps in the request path: opening the entry, recording the body, and closing the entry.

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

/// Says which request this is. Its answer and the audit log carry the same letters, whoever made them up: the client may.
const ID: HeaderName = HeaderName::from_static("audit-id");
/// Letters that a client may choose at most.
const ID_LETTERS_MAX: usize = 64;

/// Makes sure that a request has an identifier, and returns it.
pub(crate) fn identify(headers: &mut HeaderMap) -> HeaderValue {
    if let Some(sent) = headers.get(ID).filter(|sent| (1..=ID_LETTERS_MAX).contains(&sent.len())) {
        return sent.clone();
    }
    let mut letters = uuid::Uuid::encode_buffer();
    let text = uuid::Uuid::new_v4().hyphenated().encode_lower(&mut letters);
    let mut id = HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static("unknown"));
    // No two are the same: a connection that remembered them would forget what it meets again.
    id.set_sensitive(true);
    headers.insert(ID, id.clone());
    id
}

/// Tells the client the request's identifier.
pub(crate) fn tell(response: &mut Response<Body>, id: HeaderValue) {
    response.headers_mut().entry(ID).or_insert(id);
}

impl ApiServer {
    /// Opens a request's entry in the audit log, if it gets one.
    pub(crate) fn begin_entry(&self, call: &Call) -> Option<Arc<Entry>> {
        let log = self.options.audit.as_ref()?;
        let info = named(&call.info);
        let decision = log.policy().decide(&call.user, &info);
        if decision.level == Level::None {
            return None;
        }
        let record = Record::new(decision, &call.user, &info, &call.headers, call.peer, Timestamp::now());
        Some(Entry::open(record, log.clone()))
    }

    /// Records a request whose user is nobody that is known here.
    pub(crate) fn record_stranger(&self, info: &RequestInfo, headers: &HeaderMap, peer: Option<std::net::IpAddr>) {
        let Some(log) = &self.options.audit else { return };
        let (nobody, info) = (UserInfo::default(), named(info));
        let decision = log.policy().decide(&nobody, &info);
        if decision.level == Level::None {
            return;
        }
        let entry = Entry::open(Record::new(decision, &nobody, &info, headers, peer, Timestamp::now()), log.clone());
        entry.told(&Status { message: attempted(headers).to_owned(), ..Status::default() });
        entry.answered(StatusCode::UNAUTHORIZED, None);
    }
}

/// A request with the name by which it is allowed: who selects one object by its name reads that object.
fn named(info: &RequestInfo) -> Cow<'_, RequestInfo> {
    if info.parameter("fieldSelector").is_empty() {
        return Cow::Borrowed(info);
    }
    Cow::Owned(RequestInfo { name: Attributes::of_request(info).name, ..info.clone() })
}

/// Says to a request's entry what was sent, where it wants to know.
pub(crate) fn record_body(call: &Call) {
    if let Some(entry) = call.entry.as_ref().filter(|entry| entry.level() >= Level::Request)
        && let Some(sent) = body::as_sent(call)
    {
        entry.sent(sent, call.body.len());
    }
}

/// What somebody showed in vain.
fn attempted(headers: &HeaderMap) -> &'static str {
    let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match shown.split_once(' ').map(|(scheme, _)| scheme.to_ascii_lowercase()).as_deref() {
        Some("bearer") => "Authentication failed, attempted: bearer",
        Some("basic") => "Authentication failed, attempted: basic",
        _ => "Authentication failed, no credentials provided",
    }
}

/// Says to a request's entry how it is answered. An answer that goes on keeps the entry open.
pub(crate) async fn end_entry(entry: Arc<Entry>, call: &Call, answer: Response<Body>) -> Response<Body> {
    let (head, body) = answer.into_parts();
    if call.info.is_long_running() || head.status == StatusCode::SWITCHING_PROTOCOLS {
        entry.answered(head.status, None);
        entry.goes_on();
        let body = body.map_frame(move |frame| {
            let _open = &entry;
            frame
        });
        return Response::from_parts(head, body.boxed_unsync());
    }
    if entry.level() < Level::RequestResponse {
        entry.answered(head.status, None);
        return Response::from_parts(head, body);
    }
    let (seen, body) = look_ahead(body).await;
    let recorded = match seen {
        Seen::Whole(bytes) => read(&head.headers, &bytes),
        Seen::TooLong => {
            entry.truncated();
            None
        }
        Seen::BrokenOff => None,
    };
    entry.answered(head.status, recorded);
    Response::from_parts(head, body)
}

/// What the log sees of an answer's body.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Whole(Bytes),
    TooLong,
    BrokenOff,
}

/// Reads no more of a body than could be recorded; and the body as it would have come, to its end or to where it breaks off.
async fn look_ahead(mut body: Body) -> (Seen, Body) {
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return (Seen::TooLong, body);
    }
    let mut begun = Vec::new();
    while begun.len() <= BODY_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => begun.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Some(Err(error)) => {
                let frames = stream::iter([Ok(Frame::data(Bytes::from(begun))), Err(error)]);
                return (Seen::BrokenOff, StreamBody::new(frames).boxed_unsync());
            }
            None => {
                let whole = Bytes::from(begun);
                return (Seen::Whole(whole.clone()), response::full(whole));
            }
        }
    }
    let frames = stream::iter([Ok(Frame::data(Bytes::from(begun)))]).chain(BodyStream::new(body));
    (Seen::TooLong, StreamBody::new(frames).boxed_unsync())
}

/// The body of an answer, whatever it is written in.
fn read(headers: &HeaderMap, body: &Bytes) -> Option<Value> {
    let written_in = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if written_in.starts_with(protobuf::MEDIA_TYPE) {
        protobuf::decode(body).ok()
    } else if written_in.contains("yaml") {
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
    async fn an_answer_that_breaks_off_does_so_for_the_client_too() {
        let frames = stream::iter([Ok(Frame::data(Bytes::from_static(b"{"))), Err(BodyError::from("gone"))]);
        let (seen, mut body) = look_ahead(StreamBody::new(frames).boxed_unsync()).await;
        assert_eq!(seen, Seen::BrokenOff);
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "{");
        assert_eq!(body.frame().await.unwrap().unwrap_err().to_string(), "gone");
    }

    #[tokio::test]
    async fn a_long_answer_is_passed_on_whole_and_before_it_has_ended() {
        let pieces = || stream::iter([b'a', b'b', b'c'].map(|byte| Bytes::from(vec![byte; BODY_BYTES_MAX])));
        let (seen, _) = look_ahead(response::stream(pieces().chain(stream::pending()))).now_or_never().unwrap();
        assert_eq!(seen, Seen::TooLong);
        let (_, body) = look_ahead(response::stream(pieces())).await;
        let sent: Vec<Bytes> = pieces().collect().await;
        assert_eq!(BodyExt::collect(body).await.unwrap().to_bytes(), sent.concat());
    }
}

//! A document with an ETag, and the answer with it: 304 to a client that has it.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use kontiki_api::{discovery, status::Status};

use crate::{
    pretty,
    response::{self, Body, Packed},
    service::Call,
};

/// One that is kept.
pub struct Document {
    hash: String,
    packed: Packed,
}

impl Document {
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self { hash: discovery::hash(bytes), packed: Packed::new(bytes) }
    }

    /// What tells it from others: its ETag without the quotes.
    #[must_use]
    pub fn hash(&self) -> &str {
        &self.hash
    }

    /// The answer with it.
    ///
    /// # Errors
    /// 500: it could not be unpacked.
    pub async fn answer(self: Arc<Self>, call: &Call, media: &str) -> Result<Response<Body>, Status> {
        let mut answer = head(call, media, &self.hash);
        if answer.status() == StatusCode::NOT_MODIFIED {
            return Ok(answer);
        }
        if self.packed.suits(&call.headers) && !pretty::is_wanted(&call.info, &call.headers) {
            return Ok(self.packed.as_body_of(answer));
        }
        let bytes = self.packed.unpacked().await.map_err(|error| Status::internal_error(error.to_string()))?;
        *answer.body_mut() = response::full(bytes);
        Ok(answer)
    }
}

/// The answer with a document that is not kept.
pub fn tagged(call: &Call, media: &str, body: impl Into<Bytes>) -> Response<Body> {
    let body: Bytes = body.into();
    let mut answer = head(call, media, &discovery::hash(&body));
    if answer.status() != StatusCode::NOT_MODIFIED {
        *answer.body_mut() = response::full(body);
    }
    answer
}

/// An answer that lacks its body, unless the client has that.
fn head(call: &Call, media: &str, hash: &str) -> Response<Body> {
    let tag = format!("\"{hash}\"");
    let is_known = call.headers.get(header::IF_NONE_MATCH).is_some_and(|known| *known == tag.as_str());
    let code = if is_known { StatusCode::NOT_MODIFIED } else { StatusCode::OK };
    let media = HeaderValue::from_str(media).unwrap_or(HeaderValue::from_static("application/json"));
    let mut answer = response::with_body(code, media, response::full(Bytes::new()));
    if let Ok(tag) = HeaderValue::try_from(tag) {
        answer.headers_mut().insert(header::ETAG, tag);
    }
    answer.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    answer
}

//! A cached document with an ETag, and its response: 304 if the client already has it.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use kontiki_api::discovery;

use crate::{
    pretty,
    response::{self, Body, Precompressed},
    service::Call,
};

/// A precompressed discovery or OpenAPI document.
pub struct Document {
    hash: String,
    packed: Precompressed,
    /// The uncompressed bytes, kept only for small, frequently requested documents.
    plain: Option<Bytes>,
}

impl Document {
    pub(super) fn new(bytes: Vec<u8>, is_kept_plain: bool) -> Self {
        let hash = discovery::hash(&bytes);
        let packed = Precompressed::new(&bytes);
        Self { hash, packed, plain: is_kept_plain.then(|| bytes.into_boxed_slice().into()) }
    }

    /// The ETag without quotes.
    #[must_use]
    pub fn hash(&self) -> &str {
        &self.hash
    }

    /// Builds the response, honouring `If-None-Match` and `Accept-Encoding`.
    #[must_use]
    pub fn to_response(&self, call: &Call, media: &str) -> Response<Body> {
        let head_response = head(call, media, &self.hash);
        if head_response.status() == StatusCode::NOT_MODIFIED {
            head_response
        } else if self.packed.should_send_compressed(&call.headers)
            && !pretty::is_requested(&call.info, &call.headers)
        {
            self.packed.set_compressed_body(head_response)
        } else {
            head_response.map(|_| {
                self.plain.clone().map_or_else(|| self.packed.decompressed_body(), response::full)
            })
        }
    }
}

/// Builds a response with an ETag for an uncached document.
pub fn tagged(call: &Call, media: &str, body: impl Into<Bytes>) -> Response<Body> {
    let body: Bytes = body.into();
    let mut head_response = head(call, media, &discovery::hash(&body));
    if head_response.status() != StatusCode::NOT_MODIFIED {
        *head_response.body_mut() = response::full(body);
    }
    head_response
}

/// Builds a response with an empty body: 304 if `If-None-Match` matches, otherwise 200.
fn head(call: &Call, media: &str, hash: &str) -> Response<Body> {
    let tag = format!("\"{hash}\"");
    let is_known =
        call.headers.get(header::IF_NONE_MATCH).is_some_and(|known| *known == tag.as_str());
    let code = if is_known { StatusCode::NOT_MODIFIED } else { StatusCode::OK };
    let media =
        HeaderValue::from_str(media).unwrap_or(HeaderValue::from_static("application/json"));
    let mut head_response = response::with_body(code, media, response::full(Bytes::new()));
    if let Ok(tag) = HeaderValue::try_from(tag) {
        head_response.headers_mut().insert(header::ETAG, tag);
    }
    head_response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    head_response
}

//! Precompressed response bodies. A large body is sent compressed if the client accepts gzip;
//! otherwise it is decompressed on the fly.

use std::{
    io::{Read, Write},
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes, buf::Reader};
use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};
use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use hyper::body::{Frame, SizeHint};

use super::{Body, BodyError, gzip};

/// Bytes decompressed at a time, which bounds the memory held for a stalled client.
const PIECE_BYTES: usize = 64 * 1024;

/// A gzip-compressed body.
pub struct Precompressed {
    bytes: Bytes,
    /// Uncompressed length in bytes.
    length: usize,
}

impl Precompressed {
    /// Compresses at a higher level than streaming compression, because the body is sent many
    /// times.
    #[must_use]
    pub fn new(plain: &[u8]) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(4));
        // Writing to a `Vec` cannot fail.
        let bytes = encoder.write_all(plain).and_then(|()| encoder.finish()).unwrap_or_default();
        Self { bytes: bytes.into_boxed_slice().into(), length: plain.len() }
    }

    /// Whether the body should be sent compressed for this request.
    #[must_use]
    pub fn suits(&self, request: &HeaderMap) -> bool {
        gzip::should_compress(request, self.length as u64)
    }

    /// Sets the compressed bytes as the body of `answer`.
    #[must_use]
    pub fn as_body_of(&self, answer: Response<Body>) -> Response<Body> {
        let mut answer = answer.map(|_| super::full(self.bytes.clone()));
        gzip::announce(answer.headers_mut());
        answer
    }

    /// Returns a body that decompresses as it streams.
    #[must_use]
    pub fn unpacked(&self) -> Body {
        Unpacked { decoder: GzDecoder::new(self.bytes.clone().reader()), left: self.length }
            .boxed_unsync()
    }
}

struct Unpacked {
    decoder: GzDecoder<Reader<Bytes>>,
    /// Remaining uncompressed bytes.
    left: usize,
}

impl http_body::Body for Unpacked {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let mut chunk = vec![0; self.left.min(PIECE_BYTES)];
        self.left -= chunk.len();
        Poll::Ready(Some(
            self.decoder
                .read_exact(&mut chunk)
                .map(|()| Frame::data(chunk.into()))
                .map_err(BodyError::from),
        ))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}

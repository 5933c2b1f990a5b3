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
const CHUNK_BYTES: usize = 64 * 1024;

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
    pub fn should_send_compressed(&self, request: &HeaderMap) -> bool {
        gzip::should_compress(request, self.length as u64)
    }

    /// Sets the compressed bytes as the body of `response`.
    #[must_use]
    pub fn set_compressed_body(&self, response: Response<Body>) -> Response<Body> {
        let mut response = response.map(|_| super::full(self.bytes.clone()));
        gzip::set_headers(response.headers_mut());
        response
    }

    /// Returns a body that decompresses as it streams.
    #[must_use]
    pub fn decompressed_body(&self) -> Body {
        DecompressingBody {
            decoder: GzDecoder::new(self.bytes.clone().reader()),
            remaining_bytes: self.length,
        }
        .boxed_unsync()
    }
}

struct DecompressingBody {
    decoder: GzDecoder<Reader<Bytes>>,
    /// Remaining uncompressed bytes.
    remaining_bytes: usize,
}

impl http_body::Body for DecompressingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let mut chunk = vec![0; self.remaining_bytes.min(CHUNK_BYTES)];
        self.remaining_bytes -= chunk.len();
        Poll::Ready(Some(
            self.decoder
                .read_exact(&mut chunk)
                .map(|()| Frame::data(chunk.into()))
                .map_err(BodyError::from),
        ))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining_bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes as u64)
    }
}

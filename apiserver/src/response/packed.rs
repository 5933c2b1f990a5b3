//! Bodies that are kept compressed: large ones leave as they are for whoever takes that, and the others are unpacked.

use std::io::{self, Read, Write};

use bytes::Bytes;
use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};
use http::{HeaderMap, Response};

use super::{Body, gzip};

/// A body in gzip.
#[derive(Clone)]
pub struct Packed {
    bytes: Bytes,
    /// Bytes that it has unpacked.
    length: usize,
}

impl Packed {
    /// Compresses a body, and takes its time for that: it is sent many times.
    #[must_use]
    pub fn new(plain: &[u8]) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(4));
        // Writing into memory does not fail.
        let bytes = encoder.write_all(plain).and_then(|()| encoder.finish()).unwrap_or_default();
        Self { bytes: bytes.into_boxed_slice().into(), length: plain.len() }
    }

    /// Whether the client of a request gets it compressed.
    #[must_use]
    pub fn suits(&self, request: &HeaderMap) -> bool {
        gzip::pays(request, self.length as u64)
    }

    /// An answer with it, as it is.
    #[must_use]
    pub fn as_body_of(&self, answer: Response<Body>) -> Response<Body> {
        let mut answer = answer.map(|_| super::full(self.bytes.clone()));
        gzip::announce(answer.headers_mut());
        answer
    }

    /// What it was; a large one is unpacked where it holds up no request.
    ///
    /// # Errors
    /// The process is ending.
    pub async fn unpacked(&self) -> io::Result<Bytes> {
        let Self { bytes, length } = self.clone();
        let unpack = move || {
            let mut plain = Vec::with_capacity(length);
            GzDecoder::new(&*bytes).read_to_end(&mut plain).map(|_| plain.into())
        };
        if length as u64 > gzip::BYTES_MIN { tokio::task::spawn_blocking(unpack).await? } else { unpack() }
    }
}

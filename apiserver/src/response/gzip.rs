//! Streaming gzip compression of responses. A list that is sent to several clients at the same time
//! is compressed once.
//!
//! Only the first chunk of such a list differs between clients: it holds the resourceVersion, which
//! any change in the cluster advances. That chunk is therefore compressed per response. The
//! remaining chunks are shared by all responses with the same objects, as long as at least one is
//! still being sent. The gzip checksum is computed by combining the checksums of the two parts (RFC
//! 1952, RFC 1951).

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, Hasher},
    io::Write,
    sync::{Arc, LazyLock, Weak},
};

use bytes::Bytes;
use flate2::{
    Compression, Crc,
    write::{DeflateEncoder, GzEncoder},
};
use http::{HeaderValue, Response, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame};
use kontiki_api::object::Chunk;
use parking_lot::{Mutex, RwLock};

use super::{Body, BodyError};
use crate::negotiate;

/// Smaller responses are not compressed. Same threshold as kube-apiserver.
pub(super) const BYTES_MIN: u64 = 128 * 1024;
/// Minimum size of a compressed chunk, except for the last.
const CHUNK_BYTES_MIN: usize = 16 * 1024;
/// The gzip header: deflate, no file name or timestamp, fastest compression, unknown OS.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 255];

/// The uncompressed chunks of a response. The first chunk is unique to the response; the rest may
/// be shared with other responses.
#[derive(Clone)]
pub struct UncompressedChunks(pub(super) Arc<Vec<Chunk>>);

/// Compresses the response if the client accepts gzip and the body is large enough.
#[must_use]
pub fn compress(request: &http::HeaderMap, response: Response<Body>) -> Response<Body> {
    let length = response.body().size_hint().exact().unwrap_or(0);
    if !should_compress(request, length)
        || response.headers().contains_key(header::CONTENT_ENCODING)
    {
        return response;
    }
    let (mut head, body) = response.into_parts();
    set_headers(&mut head.headers);
    head.headers.remove(header::CONTENT_LENGTH);
    let body = match head.extensions.remove() {
        Some(UncompressedChunks(chunks)) => compress_shared(chunks),
        None => compress_stream(body),
    };
    Response::from_parts(head, body)
}

/// Whether a body of `length` bytes should be compressed for this request.
pub(super) fn should_compress(request: &http::HeaderMap, length: u64) -> bool {
    length > BYTES_MIN && negotiate::accepts_gzip(request)
}

/// Sets the headers of a gzip-encoded response.
pub(super) fn set_headers(headers: &mut http::HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
}

/// Compresses a body that is not shared with other responses.
fn compress_stream(body: Body) -> Body {
    let encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    let compressed =
        futures::stream::try_unfold((body, encoder), async |(mut body, mut encoder)| {
            loop {
                let Some(gzip) = encoder.as_mut() else { return Ok(None) };
                let chunk = match body.frame().await.transpose()? {
                    Some(frame) => {
                        gzip.write_all(&frame.into_data().unwrap_or_default())?;
                        std::mem::take(gzip.get_mut())
                    }
                    None => match encoder.take() {
                        Some(gzip) => gzip.finish()?,
                        None => return Ok(None),
                    },
                };
                if !chunk.is_empty() {
                    return Ok::<_, BodyError>(Some((
                        Frame::data(Bytes::from(chunk)),
                        (body, encoder),
                    )));
                }
            }
        });
    StreamBody::new(compressed).boxed_unsync()
}

/// Compresses the first chunk separately, and shares the rest with concurrent responses.
fn compress_shared(chunks: Arc<Vec<Chunk>>) -> Body {
    let first = Chunk::join(chunks.get(..1).unwrap_or_default());
    let tail = SharedTail::join(chunks);
    let compressed = futures::stream::try_unfold(Some(0), move |index| {
        let first = first.clone();
        let tail = tail.clone();
        async move {
            let Some(index) = index else { return Ok(None) };
            let (chunk, checksum) = tail.chunk(index).await?;
            if index > 0 && checksum.is_none() {
                return Ok::<_, BodyError>(Some((Frame::data(chunk), Some(index + 1))));
            }
            let mut output = if index == 0 { header_and_first_chunk(&first)? } else { Vec::new() };
            output.extend_from_slice(&chunk);
            let next = if let Some(checksum) = checksum {
                output.extend_from_slice(&trailer(&first, &checksum));
                None
            } else {
                Some(index + 1)
            };
            Ok(Some((Frame::data(output.into()), next)))
        }
    });
    StreamBody::new(compressed).boxed_unsync()
}

/// Returns the gzip header and the compressed first chunk, flushed so that independently compressed
/// data can follow.
fn header_and_first_chunk(first: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(GZIP_HEADER.to_vec(), Compression::fast());
    encoder.write_all(first)?;
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()))
}

/// Returns the gzip trailer: the CRC-32 and the uncompressed length modulo 2^32.
fn trailer(first: &[u8], tail: &Crc) -> [u8; 8] {
    let mut crc = Crc::new();
    crc.update(first);
    crc.combine(tail);
    (u64::from(crc.sum()) | u64::from(crc.amount()) << 32).to_le_bytes()
}

/// Shared compression state for every chunk except the first. Each chunk is compressed lazily by
/// the first response that needs it.
struct SharedTail {
    chunks: Arc<Vec<Chunk>>,
    output: RwLock<CompressedChunks>,
    compressor: tokio::sync::Mutex<Compressor>,
}

#[derive(Default)]
struct CompressedChunks {
    chunks: Vec<Bytes>,
    /// Checksum of all shared chunks, set once compression is complete.
    checksum: Option<Arc<Crc>>,
}

struct Compressor {
    encoder: DeflateEncoder<Vec<u8>>,
    checksum: Crc,
    next: usize,
}

/// Compressions in progress, keyed by a hash of their chunks.
#[derive(Default)]
struct InProgress {
    hasher: ahash::RandomState,
    tails: Mutex<HashMap<u64, Weak<SharedTail>>>,
}

static IN_PROGRESS: LazyLock<InProgress> = LazyLock::new(InProgress::default);

impl SharedTail {
    /// Joins the compression in progress for the same chunks, or starts a new one.
    fn join(chunks: Arc<Vec<Chunk>>) -> Arc<Self> {
        let mut hasher = IN_PROGRESS.hasher.build_hasher();
        chunks.iter().skip(1).for_each(|chunk| chunk.identity().hash(&mut hasher));
        let hash = hasher.finish();
        let mut tails = IN_PROGRESS.tails.lock();
        if let Some(tail) =
            tails.get(&hash).and_then(Weak::upgrade).filter(|tail| tail.has_same_chunks(&chunks))
        {
            return tail;
        }
        tails.retain(|_, tail| tail.strong_count() > 0);
        let tail = Arc::new(Self {
            output: RwLock::default(),
            compressor: tokio::sync::Mutex::new(Compressor {
                encoder: DeflateEncoder::new(Vec::new(), Compression::fast()),
                checksum: Crc::new(),
                next: 1,
            }),
            chunks,
        });
        tails.insert(hash, Arc::downgrade(&tail));
        tail
    }

    /// Whether `chunks` matches these chunks, ignoring the first. Comparing addresses is safe
    /// because both sets of buffers are still allocated.
    fn has_same_chunks(&self, chunks: &[Chunk]) -> bool {
        let same = |(left, right): (&Chunk, &Chunk)| left.identity() == right.identity();
        self.chunks.len() == chunks.len() && self.chunks.iter().zip(chunks).skip(1).all(same)
    }

    /// Returns compressed chunk `index`. The last one comes with the overall checksum.
    async fn chunk(&self, index: usize) -> std::io::Result<(Bytes, Option<Arc<Crc>>)> {
        if let Some(output) = self.output.read().chunk(index) {
            return Ok(output);
        }
        let mut compressor = self.compressor.lock().await;
        let output = self.output.read().chunk(index);
        if let Some(output) = output {
            return Ok(output);
        }
        let (chunk, checksum) = compressor.compress_next(&self.chunks)?;
        let mut output = self.output.write();
        output.chunks.push(chunk.clone());
        output.checksum.clone_from(&checksum);
        Ok((chunk, checksum))
    }
}

impl CompressedChunks {
    fn chunk(&self, index: usize) -> Option<(Bytes, Option<Arc<Crc>>)> {
        let chunk = self.chunks.get(index)?.clone();
        Some((chunk, self.checksum.clone().filter(|_| index + 1 == self.chunks.len())))
    }
}

impl Compressor {
    /// Produces the next compressed chunk. The last one comes with the overall checksum.
    fn compress_next(&mut self, chunks: &[Chunk]) -> std::io::Result<(Bytes, Option<Arc<Crc>>)> {
        while self.encoder.get_ref().len() < CHUNK_BYTES_MIN {
            let Some(chunk) = chunks.get(self.next..=self.next).map(Chunk::join) else {
                self.encoder.try_finish()?;
                return Ok((
                    std::mem::take(self.encoder.get_mut()).into(),
                    Some(Arc::new(std::mem::take(&mut self.checksum))),
                ));
            };
            self.next += 1;
            self.checksum.update(&chunk);
            self.encoder.write_all(&chunk)?;
        }
        Ok((std::mem::take(self.encoder.get_mut()).into(), None))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read;

    use super::*;

    /// The chunks of a list at `version`. Object buffers are shared, as they are with the cache.
    fn list(version: usize, objects: &[Bytes]) -> Arc<Vec<Chunk>> {
        let between = |object: &Bytes| [Bytes::from_static(b",{"), object.clone()];
        let mut chunks: Vec<Bytes> = vec![format!("{{\"version\":{version},\"items\":[").into()];
        chunks.extend(objects.iter().flat_map(between));
        chunks.push(b"]}".to_vec().into());
        Arc::new(chunks.into_iter().map(Chunk::from).collect())
    }

    async fn decompress(body: Body) -> Vec<u8> {
        let compressed = body.collect().await.unwrap().to_bytes();
        let mut decoder = flate2::bufread::GzDecoder::new(&compressed[..]);
        let mut output = Vec::new();
        decoder.read_to_end(&mut output).unwrap();
        assert!(decoder.into_inner().is_empty(), "the body is a single gzip member");
        output
    }

    fn objects(count: usize) -> Vec<Bytes> {
        let random =
            |_| (0..700).map(|_| rand::random_range(b'a'..=b'z')).collect::<Vec<u8>>().into();
        (0..count).map(random).collect()
    }

    #[tokio::test]
    async fn lists_of_same_objects_share_compression_and_decompress_correctly() {
        for count in [0, 1, 300] {
            let mut objects = objects(count);
            let lists = [list(7, &objects), list(12345, &objects)];
            let tails = lists.clone().map(SharedTail::join);
            assert!(Arc::ptr_eq(&tails[0], &tails[1]));
            for list in &lists {
                // Two concurrent readers reuse each other's compressed chunks.
                let (left, right) = tokio::join!(
                    decompress(compress_shared(list.clone())),
                    decompress(compress_shared(list.clone()))
                );
                assert_eq!(left, Chunk::join(list));
                assert_eq!(right, left);
            }
            if let Some(object) = objects.last_mut() {
                *object = Bytes::copy_from_slice(object);
                assert!(
                    !Arc::ptr_eq(&tails[0], &SharedTail::join(list(7, &objects))),
                    "a list with a different object buffer must not share compression"
                );
            }
        }
    }

    #[tokio::test]
    async fn client_disconnect_does_not_affect_shared_compression() {
        let list = list(7, &objects(300));
        let mut disconnected = compress_shared(list.clone());
        assert!(disconnected.frame().await.unwrap().is_ok());
        let connected = compress_shared(list.clone());
        drop(disconnected);
        assert_eq!(decompress(connected).await, Chunk::join(&list));
    }
}

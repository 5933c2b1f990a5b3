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
const PIECE_BYTES: usize = 16 * 1024;
/// The gzip header: deflate, no file name or timestamp, fastest compression, unknown OS.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 255];

/// The uncompressed chunks of a response. The first chunk is unique to the response; the rest may
/// be shared with other responses.
#[derive(Clone)]
pub struct Plain(pub(super) Arc<Vec<Chunk>>);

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
    announce(&mut head.headers);
    head.headers.remove(header::CONTENT_LENGTH);
    let body = match head.extensions.remove() {
        Some(Plain(chunks)) => joined(chunks),
        None => alone(body),
    };
    Response::from_parts(head, body)
}

/// Whether a body of `length` bytes should be compressed for this request.
pub(super) fn should_compress(request: &http::HeaderMap, length: u64) -> bool {
    length > BYTES_MIN && negotiate::accepts_gzip(request)
}

/// Sets the headers of a gzip-encoded response.
pub(super) fn announce(headers: &mut http::HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
}

/// Compresses a body that is not shared with other responses.
fn alone(body: Body) -> Body {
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
fn joined(chunks: Arc<Vec<Chunk>>) -> Body {
    let first = Chunk::join(chunks.get(..1).unwrap_or_default());
    let rest = Rest::join(chunks);
    let compressed = futures::stream::try_unfold(Some(0), move |number| {
        let first = first.clone();
        let rest = rest.clone();
        async move {
            let Some(number) = number else { return Ok(None) };
            let (chunk, sum) = rest.piece(number).await?;
            if number > 0 && sum.is_none() {
                return Ok::<_, BodyError>(Some((Frame::data(chunk), Some(number + 1))));
            }
            let mut own = if number == 0 { begin(&first)? } else { Vec::new() };
            own.extend_from_slice(&chunk);
            let next = if let Some(sum) = sum {
                own.extend_from_slice(&end(&first, &sum));
                None
            } else {
                Some(number + 1)
            };
            Ok(Some((Frame::data(own.into()), next)))
        }
    });
    StreamBody::new(compressed).boxed_unsync()
}

/// Returns the gzip header and the compressed first chunk, flushed so that independently compressed
/// data can follow.
fn begin(first: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(GZIP_HEADER.to_vec(), Compression::fast());
    encoder.write_all(first)?;
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()))
}

/// Returns the gzip trailer: the CRC-32 and the uncompressed length modulo 2^32.
fn end(first: &[u8], rest: &Crc) -> [u8; 8] {
    let mut all = Crc::new();
    all.update(first);
    all.combine(rest);
    (u64::from(all.sum()) | u64::from(all.amount()) << 32).to_le_bytes()
}

/// Shared compression state for every chunk except the first. Each chunk is compressed lazily by
/// the first response that needs it.
struct Rest {
    chunks: Arc<Vec<Chunk>>,
    made: RwLock<Made>,
    maker: tokio::sync::Mutex<Compressor>,
}

#[derive(Default)]
struct Made {
    chunks: Vec<Bytes>,
    /// Checksum of all shared chunks, set once compression is complete.
    sum: Option<Arc<Crc>>,
}

struct Compressor {
    encoder: DeflateEncoder<Vec<u8>>,
    sum: Crc,
    next: usize,
}

/// Compressions in progress, keyed by a hash of their chunks.
#[derive(Default)]
struct InProgress {
    hasher: ahash::RandomState,
    all: Mutex<HashMap<u64, Weak<Rest>>>,
}

static IN_PROGRESS: LazyLock<InProgress> = LazyLock::new(InProgress::default);

impl Rest {
    /// Joins the compression in progress for the same chunks, or starts a new one.
    fn join(chunks: Arc<Vec<Chunk>>) -> Arc<Self> {
        let mut hasher = IN_PROGRESS.hasher.build_hasher();
        chunks.iter().skip(1).for_each(|chunk| chunk.identity().hash(&mut hasher));
        let hash = hasher.finish();
        let mut all = IN_PROGRESS.all.lock();
        if let Some(rest) =
            all.get(&hash).and_then(Weak::upgrade).filter(|rest| rest.is_of(&chunks))
        {
            return rest;
        }
        all.retain(|_, rest| rest.strong_count() > 0);
        let rest = Arc::new(Self {
            made: RwLock::default(),
            maker: tokio::sync::Mutex::new(Compressor {
                encoder: DeflateEncoder::new(Vec::new(), Compression::fast()),
                sum: Crc::new(),
                next: 1,
            }),
            chunks,
        });
        all.insert(hash, Arc::downgrade(&rest));
        rest
    }

    /// Whether `chunks` matches these chunks, ignoring the first. Comparing addresses is safe
    /// because both sets of buffers are still allocated.
    fn is_of(&self, chunks: &[Chunk]) -> bool {
        let same = |(one, other): (&Chunk, &Chunk)| one.identity() == other.identity();
        self.chunks.len() == chunks.len() && self.chunks.iter().zip(chunks).skip(1).all(same)
    }

    /// Returns compressed chunk `number`. The last one comes with the overall checksum.
    async fn piece(&self, number: usize) -> std::io::Result<(Bytes, Option<Arc<Crc>>)> {
        if let Some(made) = self.made.read().piece(number) {
            return Ok(made);
        }
        let mut maker = self.maker.lock().await;
        let made = self.made.read().piece(number);
        if let Some(made) = made {
            return Ok(made);
        }
        let (chunk, sum) = maker.make(&self.chunks)?;
        let mut made = self.made.write();
        made.chunks.push(chunk.clone());
        made.sum.clone_from(&sum);
        Ok((chunk, sum))
    }
}

impl Made {
    fn piece(&self, number: usize) -> Option<(Bytes, Option<Arc<Crc>>)> {
        let chunk = self.chunks.get(number)?.clone();
        Some((chunk, self.sum.clone().filter(|_| number + 1 == self.chunks.len())))
    }
}

impl Compressor {
    /// Produces the next compressed chunk. The last one comes with the overall checksum.
    fn make(&mut self, chunks: &[Chunk]) -> std::io::Result<(Bytes, Option<Arc<Crc>>)> {
        while self.encoder.get_ref().len() < PIECE_BYTES {
            let Some(chunk) = chunks.get(self.next..=self.next).map(Chunk::join) else {
                self.encoder.try_finish()?;
                return Ok((
                    std::mem::take(self.encoder.get_mut()).into(),
                    Some(Arc::new(std::mem::take(&mut self.sum))),
                ));
            };
            self.next += 1;
            self.sum.update(&chunk);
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

    async fn unpacked(body: Body) -> Vec<u8> {
        let packed = body.collect().await.unwrap().to_bytes();
        let mut file = flate2::bufread::GzDecoder::new(&packed[..]);
        let mut unpacked = Vec::new();
        file.read_to_end(&mut unpacked).unwrap();
        assert!(file.into_inner().is_empty(), "the body is a single gzip member");
        unpacked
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
            let rests = lists.clone().map(Rest::join);
            assert!(Arc::ptr_eq(&rests[0], &rests[1]));
            for list in &lists {
                // Two concurrent readers reuse each other's compressed chunks.
                let (one, other) =
                    tokio::join!(unpacked(joined(list.clone())), unpacked(joined(list.clone())));
                assert_eq!(one, Chunk::join(list));
                assert_eq!(other, one);
            }
            if let Some(object) = objects.last_mut() {
                *object = Bytes::copy_from_slice(object);
                assert!(
                    !Arc::ptr_eq(&rests[0], &Rest::join(list(7, &objects))),
                    "a list with a different object buffer must not share compression"
                );
            }
        }
    }

    #[tokio::test]
    async fn client_disconnect_does_not_affect_shared_compression() {
        let list = list(7, &objects(300));
        let mut gone = joined(list.clone());
        assert!(gone.frame().await.unwrap().is_ok());
        let stays = joined(list.clone());
        drop(gone);
        assert_eq!(unpacked(stays).await, Chunk::join(&list));
    }
}

//! Streaming gzip compression of responses. A list that is sent to several clients at the same time is compressed once.
//!
//! Only the head of such a list differs between clients: it holds the resourceVersion, which any change in the cluster advances.
//! The head is therefore compressed separately, and the rest is shared by all clients that get the same objects, as long as one
//! of their responses is still being sent. The checksum of the whole is combined from those of the parts (RFC 1952, RFC 1951).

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
use parking_lot::{Mutex, RwLock};

use super::{Body, BodyError};
use crate::negotiate;

/// Shorter answers are not compressed; kube-apiserver's threshold.
pub(super) const BYTES_MIN: u64 = 128 * 1024;
/// What is made at once, at least, unless it is the end.
const PIECE_BYTES: usize = 16 * 1024;
/// What a file begins with: deflate, no name or time, the fastest way, from no system in particular.
const BEGINNING: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 255];
/// Pieces up to so many bytes are compared; longer ones are the same if they lie in the same place.
const SHORT_BYTES: usize = 32;

/// The pieces of an answer, before it is compressed. The first is its own; what follows others may get too.
#[derive(Clone)]
pub struct Plain(pub(super) Arc<Vec<Bytes>>);

/// The answer compressed, where the client takes that and it is large enough to pay.
#[must_use]
pub fn compress(request: &http::HeaderMap, response: Response<Body>) -> Response<Body> {
    let length = response.body().size_hint().exact().unwrap_or(0);
    if !pays(request, length) || response.headers().contains_key(header::CONTENT_ENCODING) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    announce(&mut head.headers);
    head.headers.remove(header::CONTENT_LENGTH);
    let body = match head.extensions.remove() {
        Some(Plain(pieces)) => joined(pieces),
        None => alone(body),
    };
    Response::from_parts(head, body)
}

/// Whether the client of a request gets a body of so many bytes compressed.
pub(super) fn pays(request: &http::HeaderMap, length: u64) -> bool {
    length > BYTES_MIN && negotiate::accepts_gzip(request)
}

/// Says in the headers of an answer that its body is compressed.
pub(super) fn announce(headers: &mut http::HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
}

/// A body that nobody else gets.
fn alone(body: Body) -> Body {
    let encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    let compressed = futures::stream::try_unfold((body, encoder), async |(mut body, mut encoder)| {
        loop {
            let Some(gzip) = encoder.as_mut() else { return Ok(None) };
            let piece = match body.frame().await.transpose()? {
                Some(frame) => {
                    gzip.write_all(&frame.into_data().unwrap_or_default())?;
                    std::mem::take(gzip.get_mut())
                }
                None => match encoder.take() {
                    Some(gzip) => gzip.finish()?,
                    None => return Ok(None),
                },
            };
            if !piece.is_empty() {
                return Ok::<_, BodyError>(Some((Frame::data(Bytes::from(piece)), (body, encoder))));
            }
        }
    });
    StreamBody::new(compressed).boxed_unsync()
}

/// A body whose first piece is its own.
fn joined(pieces: Arc<Vec<Bytes>>) -> Body {
    let first = pieces.first().cloned().unwrap_or_default();
    let rest = Rest::join(pieces);
    let compressed = futures::stream::try_unfold(Some(0), move |number| {
        let (first, rest) = (first.clone(), rest.clone());
        async move {
            let Some(number) = number else { return Ok(None) };
            let (piece, sum) = rest.piece(number).await?;
            if number > 0 && sum.is_none() {
                return Ok::<_, BodyError>(Some((Frame::data(piece), Some(number + 1))));
            }
            let mut own = if number == 0 { begin(&first)? } else { Vec::new() };
            own.extend_from_slice(&piece);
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

/// The beginning of a file, up to the end of its first piece: what follows is compressed without knowing it.
fn begin(first: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(BEGINNING.to_vec(), Compression::fast());
    encoder.write_all(first)?;
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()))
}

/// The end of a file: checksum and length of what is in it, the length as far as 32 bits say it.
fn end(first: &[u8], rest: &Crc) -> [u8; 8] {
    let mut all = Crc::new();
    all.update(first);
    all.combine(rest);
    (u64::from(all.sum()) | u64::from(all.amount()) << 32).to_le_bytes()
}

/// What follows the first piece, compressed by whoever needs the next part of it first.
struct Rest {
    pieces: Arc<Vec<Bytes>>,
    made: RwLock<Made>,
    maker: tokio::sync::Mutex<Maker>,
}

#[derive(Default)]
struct Made {
    pieces: Vec<Bytes>,
    /// Of everything, once it is made.
    sum: Option<Arc<Crc>>,
}

struct Maker {
    encoder: DeflateEncoder<Vec<u8>>,
    sum: Crc,
    next: usize,
}

/// Those that are under way, by a hash of their pieces.
#[derive(Default)]
struct InProgress {
    hasher: ahash::RandomState,
    all: Mutex<HashMap<u64, Weak<Rest>>>,
}

static UNDER_WAY: LazyLock<InProgress> = LazyLock::new(InProgress::default);

impl Rest {
    /// The one that is under way with the same pieces, or a new one.
    fn join(pieces: Arc<Vec<Bytes>>) -> Arc<Self> {
        let mut hasher = UNDER_WAY.hasher.build_hasher();
        pieces.iter().skip(1).for_each(|piece| identity(piece).hash(&mut hasher));
        let hash = hasher.finish();
        let mut all = UNDER_WAY.all.lock();
        if let Some(rest) = all.get(&hash).and_then(Weak::upgrade).filter(|rest| rest.is_of(&pieces)) {
            return rest;
        }
        all.retain(|_, rest| rest.strong_count() > 0);
        let rest = Arc::new(Self {
            made: RwLock::default(),
            maker: tokio::sync::Mutex::new(Maker {
                encoder: DeflateEncoder::new(Vec::new(), Compression::fast()),
                sum: Crc::new(),
                next: 1,
            }),
            pieces,
        });
        all.insert(hash, Arc::downgrade(&rest));
        rest
    }

    /// Whether these pieces follow the first: they are alive on both sides, so that no other can lie in their place.
    fn is_of(&self, pieces: &[Bytes]) -> bool {
        let same = |(one, other): (&Bytes, &Bytes)| identity(one) == identity(other);
        self.pieces.len() == pieces.len() && self.pieces.iter().zip(pieces).skip(1).all(same)
    }

    /// A part of it, and with the last one the checksum of all.
    async fn piece(&self, number: usize) -> std::io::Result<(Bytes, Option<Arc<Crc>>)> {
        if let Some(made) = self.made.read().piece(number) {
            return Ok(made);
        }
        let mut maker = self.maker.lock().await;
        let made = self.made.read().piece(number);
        if let Some(made) = made {
            return Ok(made);
        }
        let (piece, sum) = maker.make(&self.pieces)?;
        let mut made = self.made.write();
        made.pieces.push(piece.clone());
        made.sum.clone_from(&sum);
        Ok((piece, sum))
    }
}

/// What tells a piece from all others that are alive: what is in it, or where it lies.
fn identity(piece: &Bytes) -> (usize, usize, &[u8]) {
    if piece.len() <= SHORT_BYTES { (piece.len(), 0, piece) } else { (piece.len(), piece.as_ptr().addr(), &[]) }
}

impl Made {
    fn piece(&self, number: usize) -> Option<(Bytes, Option<Arc<Crc>>)> {
        let piece = self.pieces.get(number)?.clone();
        Some((piece, self.sum.clone().filter(|_| number + 1 == self.pieces.len())))
    }
}

impl Maker {
    /// The next part, and with the last one the checksum of all.
    fn make(&mut self, pieces: &[Bytes]) -> std::io::Result<(Bytes, Option<Arc<Crc>>)> {
        while self.encoder.get_ref().len() < PIECE_BYTES {
            let Some(piece) = pieces.get(self.next) else {
                self.encoder.try_finish()?;
                return Ok((std::mem::take(self.encoder.get_mut()).into(), Some(Arc::new(std::mem::take(&mut self.sum)))));
            };
            self.next += 1;
            self.sum.update(piece);
            self.encoder.write_all(piece)?;
        }
        Ok((std::mem::take(self.encoder.get_mut()).into(), None))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read;

    use super::*;

    /// A list at a version; the objects are those of the cache.
    fn list(version: usize, objects: &[Bytes]) -> Arc<Vec<Bytes>> {
        let between = |object: &Bytes| [Bytes::from_static(b",{"), object.clone()];
        let mut pieces = vec![format!("{{\"version\":{version},\"items\":[").into()];
        pieces.extend(objects.iter().flat_map(between));
        pieces.push(b"]}".to_vec().into());
        Arc::new(pieces)
    }

    async fn unpacked(body: Body) -> Vec<u8> {
        let packed = body.collect().await.unwrap().to_bytes();
        let (mut file, mut unpacked) = (flate2::bufread::GzDecoder::new(&packed[..]), Vec::new());
        file.read_to_end(&mut unpacked).unwrap();
        assert!(file.into_inner().is_empty(), "there is one file");
        unpacked
    }

    fn objects(count: usize) -> Vec<Bytes> {
        let random = |_| (0..700).map(|_| rand::random_range(b'a'..=b'z')).collect::<Vec<u8>>().into();
        (0..count).map(random).collect()
    }

    #[tokio::test]
    async fn lists_of_the_same_objects_are_compressed_once_and_each_is_whole() {
        for count in [0, 1, 300] {
            let mut objects = objects(count);
            let lists = [list(7, &objects), list(12345, &objects)];
            let rests = lists.clone().map(Rest::join);
            assert!(Arc::ptr_eq(&rests[0], &rests[1]));
            for list in &lists {
                // By two at once: each goes on where the other has been.
                let (one, other) = tokio::join!(unpacked(joined(list.clone())), unpacked(joined(list.clone())));
                assert_eq!(one, list.concat());
                assert_eq!(other, one);
            }
            if let Some(object) = objects.last_mut() {
                *object = Bytes::copy_from_slice(object);
                assert!(!Arc::ptr_eq(&rests[0], &Rest::join(list(7, &objects))), "another object");
            }
        }
    }

    #[tokio::test]
    async fn a_client_that_goes_away_keeps_nobody_from_the_rest() {
        let list = list(7, &objects(300));
        let mut gone = joined(list.clone());
        assert!(gone.frame().await.unwrap().is_ok());
        let stays = joined(list.clone());
        drop(gone);
        assert_eq!(unpacked(stays).await, list.concat());
    }
}

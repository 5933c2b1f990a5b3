//! A buffer pool for large responses. The kernel zeroes new memory, which took a quarter of the time of such a response.
//!
//! The pool hands out buffers and wraps their contents as [`Bytes`]; a buffer returns to the pool when its last reference is
//! dropped. [`tidy`] frees buffers that have been idle for a while.

use bytes::Bytes;
use parking_lot::Mutex;

/// Bytes of a piece.
pub const PIECE_BYTES: usize = 64 * 1024;
/// What is no longer than this lies in room of its own.
const SHORT_BYTES: usize = 1024;
/// Pieces that wait to be used again.
const KEPT_MAX: usize = 64;

#[derive(Default)]
struct Kept {
    pieces: Vec<Vec<u8>>,
    /// How many of them nobody has needed since the last look.
    idle: usize,
}

static KEPT: Mutex<Kept> = Mutex::new(Kept { pieces: Vec::new(), idle: 0 });

/// An empty piece.
#[must_use]
pub fn take() -> Vec<u8> {
    let mut kept = KEPT.lock();
    let piece = kept.pieces.pop();
    kept.idle = kept.idle.min(kept.pieces.len());
    drop(kept);
    piece.unwrap_or_else(|| Vec::with_capacity(PIECE_BYTES))
}

/// Makes room for so many bytes more behind what is written. What stays short gets no whole piece; what grows gets one at once,
/// and is copied no more.
pub fn reserve(written: &mut Vec<u8>, more: usize) {
    let needed = written.len() + more;
    if needed <= written.capacity() {
        return;
    }
    if needed <= SHORT_BYTES || needed > PIECE_BYTES {
        written.reserve(more);
        return;
    }
    let mut piece = take();
    piece.extend_from_slice(written);
    *written = piece;
}

/// What was written. Room of another size than a piece's does not come back. A piece that is nearly empty comes back at once: a
/// client that reads slowly would keep it.
#[must_use]
pub fn written(bytes: Vec<u8>) -> Bytes {
    if bytes.capacity() != PIECE_BYTES {
        return bytes.into();
    }
    let piece = Lent(bytes);
    if piece.0.len() <= PIECE_BYTES / 4 { Bytes::copy_from_slice(&piece.0) } else { Bytes::from_owner(piece) }
}

/// Gives back what nobody has needed since the last call.
pub fn tidy() {
    let mut kept = KEPT.lock();
    let needed = kept.pieces.len() - kept.idle;
    let idle = kept.pieces.split_off(needed);
    kept.idle = needed;
    drop(kept);
    drop(idle);
}

struct Lent(Vec<u8>);

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut piece = std::mem::take(&mut self.0);
        piece.clear();
        let mut kept = KEPT.lock();
        if kept.pieces.len() < KEPT_MAX {
            kept.pieces.push(piece);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes so many bytes to a piece; whether its room waits for the next one.
    fn comes_back(length: usize) -> bool {
        let mut piece = take();
        piece.resize(length, b'a');
        let place = piece.as_ptr();
        let bytes = written(piece);
        assert_eq!(bytes, vec![b'a'; length]);
        let rest = bytes.slice(2..);
        drop(bytes);
        assert_eq!(rest, vec![b'a'; length - 2], "it is still needed");
        assert_eq!(rest.as_ptr().addr() == place.addr() + 2, length > PIECE_BYTES / 4, "what is short needs no piece");
        drop(rest);
        KEPT.lock().pieces.iter().any(|kept| kept.is_empty() && kept.as_ptr() == place)
    }

    #[test]
    fn what_grows_gets_a_piece_and_what_is_short_or_long_its_own_room() {
        let mut written = Vec::new();
        for (more, expected) in
            [(10, 0..SHORT_BYTES), (SHORT_BYTES, PIECE_BYTES..PIECE_BYTES + 1), (PIECE_BYTES, PIECE_BYTES + 1..usize::MAX)]
        {
            reserve(&mut written, more);
            assert!(expected.contains(&written.capacity()), "{} bytes for {more} more", written.capacity());
            written.resize(written.len() + more, b'x');
        }
        assert!(written.iter().all(|byte| *byte == b'x'));
    }

    #[test]
    fn room_is_used_again_and_given_back_when_idle() {
        // Other tests take from the same room, now and then what has just come back.
        assert!((0..100).any(|_| comes_back(100)));
        assert!((0..100).any(|_| comes_back(PIECE_BYTES / 2)));
        tidy();
        tidy();
        assert!(KEPT.lock().pieces.is_empty());
    }
}

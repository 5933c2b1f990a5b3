//! A buffer pool for large responses. Without pooling, the kernel spends a quarter of a large
//! response's time zeroing new memory.
//!
//! The pool hands out buffers and wraps their contents as [`Bytes`]; a buffer returns to the pool
//! when its last reference is dropped. [`tidy`] frees buffers that have been idle for a while.

use bytes::Bytes;
use parking_lot::Mutex;

/// Capacity of a pooled buffer.
pub const BUFFER_BYTES: usize = 64 * 1024;
/// Data up to this size uses an ordinary allocation instead of a pooled buffer.
const SHORT_BYTES: usize = 1024;
/// Maximum number of free buffers in the pool.
const KEPT_MAX: usize = 64;

#[derive(Default)]
struct Kept {
    chunks: Vec<Vec<u8>>,
    /// Number of buffers that have been unused since the last `tidy`.
    idle: usize,
}

static KEPT: Mutex<Kept> = Mutex::new(Kept { chunks: Vec::new(), idle: 0 });

/// Takes an empty buffer from the pool, or allocates one.
#[must_use]
pub fn take() -> Vec<u8> {
    let mut kept = KEPT.lock();
    let chunk = kept.chunks.pop();
    kept.idle = kept.idle.min(kept.chunks.len());
    drop(kept);
    chunk.unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES))
}

/// Reserves capacity for `more` bytes. Small data stays in an ordinary allocation; once it grows,
/// it moves to a pooled buffer to avoid repeated copying.
pub fn reserve(written: &mut Vec<u8>, more: usize) {
    let needed = written.len() + more;
    if needed <= written.capacity() {
        return;
    }
    if needed <= SHORT_BYTES || needed > BUFFER_BYTES {
        written.reserve(more);
        return;
    }
    let mut chunk = take();
    chunk.extend_from_slice(written);
    *written = chunk;
}

/// Converts a buffer to `Bytes`. Only buffers of the pooled capacity return to the pool. A mostly
/// empty buffer is copied and released immediately, so that a slow client does not hold on to it.
#[must_use]
pub fn written(bytes: Vec<u8>) -> Bytes {
    if bytes.capacity() != BUFFER_BYTES {
        return bytes.into();
    }
    let chunk = Lent(bytes);
    if chunk.0.len() <= BUFFER_BYTES / 4 {
        Bytes::copy_from_slice(&chunk.0)
    } else {
        Bytes::from_owner(chunk)
    }
}

/// Frees the buffers that have been unused since the last call.
pub fn tidy() {
    let mut kept = KEPT.lock();
    let needed = kept.chunks.len() - kept.idle;
    let idle = kept.chunks.split_off(needed);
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
        let mut chunk = std::mem::take(&mut self.0);
        chunk.clear();
        let mut kept = KEPT.lock();
        if kept.chunks.len() < KEPT_MAX {
            kept.chunks.push(chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `length` bytes to a pooled buffer and checks whether the buffer returns to the pool.
    fn comes_back(length: usize) -> bool {
        let mut chunk = take();
        chunk.resize(length, b'a');
        let place = chunk.as_ptr();
        let bytes = written(chunk);
        assert_eq!(bytes, vec![b'a'; length]);
        let rest = bytes.slice(2..);
        drop(bytes);
        assert_eq!(
            rest,
            vec![b'a'; length - 2],
            "the buffer stays valid while a slice references it"
        );
        assert_eq!(
            rest.as_ptr().addr() == place.addr() + 2,
            length > BUFFER_BYTES / 4,
            "only short data is copied out of the pooled buffer"
        );
        drop(rest);
        KEPT.lock().chunks.iter().any(|kept| kept.is_empty() && kept.as_ptr() == place)
    }

    #[test]
    fn only_medium_sized_data_uses_a_pooled_buffer() {
        let mut written = Vec::new();
        for (more, expected) in [
            (10, 0..SHORT_BYTES),
            (SHORT_BYTES, BUFFER_BYTES..BUFFER_BYTES + 1),
            (BUFFER_BYTES, BUFFER_BYTES + 1..usize::MAX),
        ] {
            reserve(&mut written, more);
            assert!(
                expected.contains(&written.capacity()),
                "{} bytes for {more} more",
                written.capacity()
            );
            written.resize(written.len() + more, b'x');
        }
        assert!(written.iter().all(|byte| *byte == b'x'));
    }

    #[test]
    fn buffers_are_reused_and_freed_when_idle() {
        // Retry, because concurrent tests share the pool and may take the returned buffer.
        assert!((0..100).any(|_| comes_back(100)));
        assert!((0..100).any(|_| comes_back(BUFFER_BYTES / 2)));
        tidy();
        tidy();
        assert!(KEPT.lock().chunks.is_empty());
    }
}

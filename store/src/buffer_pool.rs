//! A buffer pool for large responses. Without pooling, the kernel spends a quarter of a large
//! response's time zeroing new memory.
//!
//! The pool hands out buffers and wraps their contents as [`Bytes`]; a buffer returns to the pool
//! when its last reference is dropped. [`free_idle`] frees buffers that have been idle for a while.

use bytes::Bytes;
use parking_lot::Mutex;

/// Capacity of a pooled buffer.
pub const BUFFER_BYTES: usize = 64 * 1024;
/// Data up to this size uses an ordinary allocation instead of a pooled buffer.
const UNPOOLED_BYTES_MAX: usize = 1024;
/// Maximum number of free buffers in the pool.
const FREE_BUFFERS_MAX: usize = 64;

#[derive(Default)]
struct Pool {
    buffers: Vec<Vec<u8>>,
    /// Number of buffers that have been unused since the last `free_idle`.
    idle: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { buffers: Vec::new(), idle: 0 });

/// Takes an empty buffer from the pool, or allocates one.
#[must_use]
pub fn take() -> Vec<u8> {
    let mut pool = POOL.lock();
    let buffer = pool.buffers.pop();
    pool.idle = pool.idle.min(pool.buffers.len());
    drop(pool);
    buffer.unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES))
}

/// Reserves capacity for `additional` bytes. Small data stays in an ordinary allocation; once it
/// grows, it moves to a pooled buffer to avoid repeated copying.
pub fn reserve(bytes: &mut Vec<u8>, additional: usize) {
    let needed = bytes.len() + additional;
    if needed <= bytes.capacity() {
        return;
    }
    if needed <= UNPOOLED_BYTES_MAX || needed > BUFFER_BYTES {
        bytes.reserve(additional);
        return;
    }
    let mut buffer = take();
    buffer.extend_from_slice(bytes);
    *bytes = buffer;
}

/// Converts a buffer to `Bytes`. Only buffers of the pooled capacity return to the pool. A mostly
/// empty buffer is copied and released immediately, so that a slow client does not hold on to it.
#[must_use]
pub fn into_bytes(bytes: Vec<u8>) -> Bytes {
    if bytes.capacity() != BUFFER_BYTES {
        return bytes.into();
    }
    let buffer = PooledBuffer(bytes);
    if buffer.0.len() <= BUFFER_BYTES / 4 {
        Bytes::copy_from_slice(&buffer.0)
    } else {
        Bytes::from_owner(buffer)
    }
}

/// Frees the buffers that have been unused since the last call.
pub fn free_idle() {
    let mut pool = POOL.lock();
    let needed = pool.buffers.len() - pool.idle;
    let idle = pool.buffers.split_off(needed);
    pool.idle = needed;
    drop(pool);
    drop(idle);
}

struct PooledBuffer(Vec<u8>);

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut buffer = std::mem::take(&mut self.0);
        buffer.clear();
        let mut pool = POOL.lock();
        if pool.buffers.len() < FREE_BUFFERS_MAX {
            pool.buffers.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `length` bytes to a pooled buffer and checks whether the buffer returns to the pool.
    fn returns_to_pool(length: usize) -> bool {
        let mut buffer = take();
        buffer.resize(length, b'a');
        let address = buffer.as_ptr();
        let bytes = into_bytes(buffer);
        assert_eq!(bytes, vec![b'a'; length]);
        let rest = bytes.slice(2..);
        drop(bytes);
        assert_eq!(
            rest,
            vec![b'a'; length - 2],
            "the buffer stays valid while a slice references it"
        );
        assert_eq!(
            rest.as_ptr().addr() == address.addr() + 2,
            length > BUFFER_BYTES / 4,
            "only short data is copied out of the pooled buffer"
        );
        drop(rest);
        POOL.lock().buffers.iter().any(|pool| pool.is_empty() && pool.as_ptr() == address)
    }

    #[test]
    fn only_medium_sized_data_uses_a_pooled_buffer() {
        let mut written = Vec::new();
        for (additional, expected) in [
            (10, 0..UNPOOLED_BYTES_MAX),
            (UNPOOLED_BYTES_MAX, BUFFER_BYTES..BUFFER_BYTES + 1),
            (BUFFER_BYTES, BUFFER_BYTES + 1..usize::MAX),
        ] {
            reserve(&mut written, additional);
            assert!(
                expected.contains(&written.capacity()),
                "{} bytes for {additional} more",
                written.capacity()
            );
            written.resize(written.len() + additional, b'x');
        }
        assert!(written.iter().all(|byte| *byte == b'x'));
    }

    #[test]
    fn buffers_are_reused_and_freed_when_idle() {
        // Retry, because concurrent tests share the pool and may take the returned buffer.
        assert!((0..100).any(|_| returns_to_pool(100)));
        assert!((0..100).any(|_| returns_to_pool(BUFFER_BYTES / 2)));
        free_idle();
        free_idle();
        assert!(POOL.lock().buffers.is_empty());
    }
}

//! Write coalescing: a connection that sends everything written during one poll of its task in a
//! single write, like `TCP_CORK`.
//!
//! HTTP/2 flushes after each frame. Each write traverses the kernel's whole network path and costs
//! a TLS record of its own. Invariant: while the connection is uncorked, all written data has been
//! sent or is waiting for the socket to become writable.

use std::cell::Cell;
use std::io::{Error as IoError, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::CoalescingIo as Gathering;

/// Buffered data is written while the connection is still corked once it reaches this many bytes.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;
/// Maximum buffer capacity that a connection keeps while it is uncorked.
const RETAINED_BYTES_MAX: usize = 4 * 1024;
/// Capacity of the large buffer: the write threshold plus one more frame. Longer writes are
/// accepted only in part.
const LARGE_BUFFER_BYTES: usize = FLUSH_THRESHOLD_BYTES + 20 * 1024;

thread_local! {
    /// A large buffer shared by this thread's connections. Allocating one per chunk of a long
    /// response would cost more than the chunk itself, because the kernel zeroes new memory.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connection that buffers writes while it is corked. Clones share the connection.
pub struct CoalescingIo<S>(Arc<Mutex<Inner<S>>>);

impl<S> Clone for CoalescingIo<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct Inner<S> {
    connection: S,
    bytes: Vec<u8>,
    sent: usize,
    /// Whether the inner connection has been flushed. TLS accepts more data than the socket can
    /// take.
    is_flushed: bool,
    is_corked: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> CoalescingIo<S> {
    /// Wraps a connection. Writes pass through until it is corked.
    pub fn new(connection: S) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            connection,
            bytes: Vec::new(),
            sent: 0,
            is_flushed: true,
            is_corked: false,
        })))
    }

    /// Starts buffering writes until [`Self::uncork`].
    pub fn cork(&self) {
        self.0.lock().is_corked = true;
    }

    /// Writes as much buffered data as the socket accepts. If some remains, the task is woken when
    /// the socket is writable.
    ///
    /// # Errors
    /// The connection is closed or broken.
    pub fn uncork(&self, context: &mut Context<'_>) -> Result<(), IoError> {
        let mut inner = self.0.lock();
        inner.is_corked = false;
        match inner.poll_send(context) {
            Poll::Ready(sent) => sent,
            Poll::Pending => Ok(()),
        }
    }

    /// Polls `writer`, a future that writes to this connection, with the connection corked.
    pub fn poll_corked<F: Future>(
        &self,
        writer: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        self.cork();
        let output = writer.poll(context);
        // The read side detects a closed connection.
        let _ = self.uncork(context);
        output
    }
}

impl<S: AsyncWrite + Unpin> Inner<S> {
    /// Buffers as many bytes as fit and returns their number.
    fn buffer_slices(&mut self, slices: &[IoSlice<'_>]) -> usize {
        let requested_bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let length = self.bytes.len()
            + requested_bytes.min(LARGE_BUFFER_BYTES.saturating_sub(self.bytes.len()));
        if length > self.bytes.capacity().max(RETAINED_BYTES_MAX) {
            let mut large_buffer = SPARE_BUFFER.take();
            large_buffer.reserve(LARGE_BUFFER_BYTES);
            large_buffer.extend_from_slice(&self.bytes);
            self.bytes = large_buffer;
        }
        let before = self.bytes.len();
        for slice in slices {
            let accepted = slice.len().min(length - self.bytes.len());
            self.bytes.extend_from_slice(&slice[..accepted]);
        }
        self.bytes.len() - before
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<Result<(), IoError>> {
        while self.sent < self.bytes.len() {
            self.is_flushed = false;
            match ready!(
                Pin::new(&mut self.connection).poll_write(context, &self.bytes[self.sent..])
            )? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        if !self.is_flushed {
            self.sent = 0;
            self.bytes.clear();
            if self.bytes.capacity() > RETAINED_BYTES_MAX {
                let large_buffer = std::mem::take(&mut self.bytes);
                // A buffer that grew by ordinary reallocation is too small for the next long
                // response.
                if large_buffer.capacity() >= LARGE_BUFFER_BYTES {
                    SPARE_BUFFER.set(large_buffer);
                }
            }
            ready!(Pin::new(&mut self.connection).poll_flush(context))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingIo<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<(), IoError>> {
        Pin::new(&mut self.0.lock().connection).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingIo<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize, IoError>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<Result<usize, IoError>> {
        let mut inner = self.0.lock();
        if !inner.is_corked || inner.bytes.len() >= FLUSH_THRESHOLD_BYTES {
            ready!(inner.poll_send(context))?;
        }
        if !inner.is_corked {
            return Pin::new(&mut inner.connection).poll_write_vectored(context, slices);
        }
        Poll::Ready(Ok(inner.buffer_slices(slices)))
    }

    /// Without vectored writes, HTTP/1.1 copies a whole response, of any size, into one buffer that
    /// the connection retains.
    fn is_write_vectored(&self) -> bool {
        true
    }

    /// A corked connection defers the flush until it is uncorked.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), IoError>> {
        let mut inner = self.0.lock();
        if inner.is_corked {
            return Poll::Ready(Ok(()));
        }
        ready!(inner.poll_send(context))?;
        Pin::new(&mut inner.connection).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), IoError>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_send(context))?;
        Pin::new(&mut inner.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Waker;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Accepts all writes, as TLS does, and delivers them on flush only if `has_capacity` is set.
    struct ThrottledIo {
        accepted: Vec<u8>,
        has_capacity: Arc<AtomicBool>,
        arrived: Arc<Mutex<Vec<u8>>>,
    }

    impl AsyncRead for ThrottledIo {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<Result<(), IoError>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for ThrottledIo {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<Result<usize, IoError>> {
            self.accepted.extend_from_slice(bytes);
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), IoError>> {
            if !self.has_capacity.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
            let accepted = std::mem::take(&mut self.accepted);
            self.arrived.lock().extend(accepted);
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Result<(), IoError>> {
            self.poll_flush(context)
        }
    }

    #[test]
    fn pending_data_is_flushed_once_socket_is_writable() {
        let has_capacity = Arc::new(AtomicBool::new(false));
        let arrived = Arc::new(Mutex::new(Vec::new()));
        let mut coalescing = CoalescingIo::new(ThrottledIo {
            accepted: Vec::new(),
            has_capacity: has_capacity.clone(),
            arrived: arrived.clone(),
        });
        let mut context = Context::from_waker(Waker::noop());
        coalescing.cork();
        assert!(Pin::new(&mut coalescing).poll_write(&mut context, b"answer").is_ready());
        assert!(coalescing.uncork(&mut context).is_ok());
        assert_eq!(*arrived.lock(), b"", "the socket is full");
        has_capacity.store(true, Ordering::SeqCst);
        assert!(coalescing.uncork(&mut context).is_ok());
        assert_eq!(*arrived.lock(), b"answer");
    }

    #[tokio::test]
    async fn writes_are_coalesced_in_a_turn_and_pass_through_outside() {
        let (ours, mut theirs) = duplex(1 << 20);
        let coalescing = CoalescingIo::new(ours);
        let mut writer = coalescing.clone();
        let mut writing = std::pin::pin!(async {
            for _ in 0..3 {
                writer.write_all(b"frame ").await.unwrap();
                writer.flush().await.unwrap();
            }
            tokio::task::yield_now().await;
        });
        let mut received = [0; 64];
        tokio::join!(poll_fn(|context| coalescing.poll_corked(writing.as_mut(), context)), async {
            let length = theirs.read(&mut received).await.unwrap();
            assert_eq!(&received[..length], b"frame frame frame ");
        });
        // An upgraded connection is written outside any turn.
        coalescing.clone().write_all(b"raw").await.unwrap();
        let length = theirs.read(&mut received).await.unwrap();
        assert_eq!(&received[..length], b"raw");
    }

    #[test]
    fn long_write_is_chunked_and_buffer_stays_bounded() {
        let has_capacity = Arc::new(AtomicBool::new(true));
        let arrived = Arc::new(Mutex::new(Vec::new()));
        let mut coalescing = CoalescingIo::new(ThrottledIo {
            accepted: Vec::new(),
            has_capacity,
            arrived: arrived.clone(),
        });
        let mut context = Context::from_waker(Waker::noop());
        let head = b"head ".as_slice();
        let long = vec![7; 1 << 20];
        coalescing.cork();
        let mut sent = 0;
        while sent < head.len() + long.len() {
            let slices = [&head[sent.min(head.len())..], &long[sent.saturating_sub(head.len())..]]
                .map(IoSlice::new);
            match Pin::new(&mut coalescing).poll_write_vectored(&mut context, &slices) {
                Poll::Ready(Ok(accepted)) => sent += accepted,
                other => panic!("{other:?}"),
            }
            assert!(coalescing.0.lock().bytes.capacity() <= 2 * LARGE_BUFFER_BYTES);
        }
        assert!(coalescing.uncork(&mut context).is_ok());
        assert_eq!(*arrived.lock(), [head, &long].concat());
        let capacity = SPARE_BUFFER.take().capacity();
        assert!((LARGE_BUFFER_BYTES..=2 * LARGE_BUFFER_BYTES).contains(&capacity), "{capacity}");
    }
}

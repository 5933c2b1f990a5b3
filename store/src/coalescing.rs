//! Write coalescing: a connection that sends everything written during one poll of its task (a
//! turn) in a single write.
//!
//! HTTP/2 flushes after each frame. Each write traverses the kernel's whole network path and costs
//! a TLS record of its own. Invariant: data written outside a turn, or during a turn that has
//! ended, has been sent or is waiting for the socket to become writable.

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

/// Buffered data is written before the turn ends once it reaches this many bytes.
const GATHERED_BYTES_MAX: usize = 64 * 1024;
/// Maximum buffer capacity that a connection keeps between turns.
const KEPT_BYTES_MAX: usize = 4 * 1024;
/// Capacity of the large buffer: the write threshold plus one more frame. Longer writes are
/// accepted only in part.
const ROOM_BYTES: usize = GATHERED_BYTES_MAX + 20 * 1024;

thread_local! {
    /// A large buffer shared by this thread's connections. Allocating one per chunk of a long
    /// response would cost more than the chunk itself, because the kernel zeroes new memory.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connection that buffers writes during a turn. Clones share the connection.
pub struct CoalescingIo<S>(Arc<Mutex<Gathered<S>>>);

impl<S> Clone for CoalescingIo<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct Gathered<S> {
    connection: S,
    bytes: Vec<u8>,
    sent: usize,
    /// Whether the inner connection has been flushed. TLS accepts more data than the socket can
    /// take.
    is_flushed: bool,
    is_in_turn: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> CoalescingIo<S> {
    /// Wraps a connection. Writes pass through until a turn begins.
    pub fn new(connection: S) -> Self {
        let (bytes, sent) = Default::default();
        Self(Arc::new(Mutex::new(Gathered {
            connection,
            bytes,
            sent,
            is_flushed: true,
            is_in_turn: false,
        })))
    }

    /// Starts buffering writes until the turn ends.
    pub fn begin_turn(&self) {
        self.0.lock().is_in_turn = true;
    }

    /// Writes as much buffered data as the socket accepts. If some remains, the task is woken when
    /// the socket is writable.
    ///
    /// # Errors
    /// The connection is closed or broken.
    pub fn end_turn(&self, context: &mut Context<'_>) -> Result<(), IoError> {
        let mut gathered = self.0.lock();
        gathered.is_in_turn = false;
        match gathered.poll_send(context) {
            Poll::Ready(sent) => sent,
            Poll::Pending => Ok(()),
        }
    }

    /// Polls `writer`, a future that writes to this connection, as one turn.
    pub fn poll_turn<F: Future>(
        &self,
        writer: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        self.begin_turn();
        let answer = writer.poll(context);
        // The read side detects a closed connection.
        let _ = self.end_turn(context);
        answer
    }
}

impl<S: AsyncWrite + Unpin> Gathered<S> {
    /// Buffers as many bytes as fit and returns their number.
    fn gather(&mut self, slices: &[IoSlice<'_>]) -> usize {
        let wanted: usize = slices.iter().map(|slice| slice.len()).sum();
        let length = self.bytes.len() + wanted.min(ROOM_BYTES.saturating_sub(self.bytes.len()));
        if length > self.bytes.capacity().max(KEPT_BYTES_MAX) {
            let mut room = SPARE_BUFFER.take();
            room.reserve(ROOM_BYTES);
            room.extend_from_slice(&self.bytes);
            self.bytes = room;
        }
        let before = self.bytes.len();
        for slice in slices {
            let taken = slice.len().min(length - self.bytes.len());
            self.bytes.extend_from_slice(&slice[..taken]);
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
            if self.bytes.capacity() > KEPT_BYTES_MAX {
                let room = std::mem::take(&mut self.bytes);
                // A buffer that grew by ordinary reallocation is too small for the next long
                // response.
                if room.capacity() >= ROOM_BYTES {
                    SPARE_BUFFER.set(room);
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
        let mut gathered = self.0.lock();
        if !gathered.is_in_turn || gathered.bytes.len() >= GATHERED_BYTES_MAX {
            ready!(gathered.poll_send(context))?;
        }
        if !gathered.is_in_turn {
            return Pin::new(&mut gathered.connection).poll_write_vectored(context, slices);
        }
        Poll::Ready(Ok(gathered.gather(slices)))
    }

    /// Without vectored writes, HTTP/1.1 copies a whole response, of any size, into one buffer that
    /// the connection retains.
    fn is_write_vectored(&self) -> bool {
        true
    }

    /// During a turn, the flush is deferred until the turn ends.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), IoError>> {
        let mut gathered = self.0.lock();
        if gathered.is_in_turn {
            return Poll::Ready(Ok(()));
        }
        ready!(gathered.poll_send(context))?;
        Pin::new(&mut gathered.connection).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), IoError>> {
        let mut gathered = self.0.lock();
        ready!(gathered.poll_send(context))?;
        Pin::new(&mut gathered.connection).poll_shutdown(context)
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

    /// Accepts all writes, as TLS does, and delivers them on flush only if `has_room` is set.
    struct Narrow {
        taken: Vec<u8>,
        has_room: Arc<AtomicBool>,
        arrived: Arc<Mutex<Vec<u8>>>,
    }

    impl AsyncRead for Narrow {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<Result<(), IoError>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Narrow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<Result<usize, IoError>> {
            self.taken.extend_from_slice(bytes);
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), IoError>> {
            if !self.has_room.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
            let taken = std::mem::take(&mut self.taken);
            self.arrived.lock().extend(taken);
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
        let has_room = Arc::new(AtomicBool::new(false));
        let arrived = Arc::new(Mutex::new(Vec::new()));
        let mut gathering = CoalescingIo::new(Narrow {
            taken: Vec::new(),
            has_room: has_room.clone(),
            arrived: arrived.clone(),
        });
        let mut context = Context::from_waker(Waker::noop());
        gathering.begin_turn();
        assert!(Pin::new(&mut gathering).poll_write(&mut context, b"answer").is_ready());
        assert!(gathering.end_turn(&mut context).is_ok());
        assert_eq!(*arrived.lock(), b"", "the socket is full");
        has_room.store(true, Ordering::SeqCst);
        assert!(gathering.end_turn(&mut context).is_ok());
        assert_eq!(*arrived.lock(), b"answer");
    }

    #[tokio::test]
    async fn writes_are_coalesced_in_a_turn_and_pass_through_outside() {
        let (ours, mut theirs) = duplex(1 << 20);
        let gathering = CoalescingIo::new(ours);
        let mut writer = gathering.clone();
        let mut writing = std::pin::pin!(async {
            for _ in 0..3 {
                writer.write_all(b"frame ").await.unwrap();
                writer.flush().await.unwrap();
            }
            tokio::task::yield_now().await;
        });
        let mut received = [0; 64];
        tokio::join!(poll_fn(|context| gathering.poll_turn(writing.as_mut(), context)), async {
            let length = theirs.read(&mut received).await.unwrap();
            assert_eq!(&received[..length], b"frame frame frame ");
        });
        // An upgraded connection is written outside any turn.
        gathering.clone().write_all(b"raw").await.unwrap();
        let length = theirs.read(&mut received).await.unwrap();
        assert_eq!(&received[..length], b"raw");
    }

    #[test]
    fn long_write_is_chunked_and_buffer_stays_bounded() {
        let has_room = Arc::new(AtomicBool::new(true));
        let arrived = Arc::new(Mutex::new(Vec::new()));
        let mut gathering =
            CoalescingIo::new(Narrow { taken: Vec::new(), has_room, arrived: arrived.clone() });
        let mut context = Context::from_waker(Waker::noop());
        let head = b"head ".as_slice();
        let long = vec![7; 1 << 20];
        gathering.begin_turn();
        let mut sent = 0;
        while sent < head.len() + long.len() {
            let slices = [&head[sent.min(head.len())..], &long[sent.saturating_sub(head.len())..]]
                .map(IoSlice::new);
            match Pin::new(&mut gathering).poll_write_vectored(&mut context, &slices) {
                Poll::Ready(Ok(taken)) => sent += taken,
                other => panic!("{other:?}"),
            }
            assert!(gathering.0.lock().bytes.capacity() <= 2 * ROOM_BYTES);
        }
        assert!(gathering.end_turn(&mut context).is_ok());
        assert_eq!(*arrived.lock(), [head, &long].concat());
        let room = SPARE_BUFFER.take().capacity();
        assert!((ROOM_BYTES..=2 * ROOM_BYTES).contains(&room), "{room}");
    }
}

//! A stream that can be ended from outside, even after an HTTP upgrade has moved it to another
//! task.

use std::{
    io::{ErrorKind, IoSlice, Result},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::JoinHandle,
};

const READER: usize = 0;
const WRITER: usize = 1;

/// Fails all reads and writes, pending ones included, once a future has completed.
pub struct Interruptible<S> {
    stream: S,
    state: Arc<State>,
    monitor: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    is_interrupted: AtomicBool,
    wakers: [AtomicWaker; 2],
}

impl<S: Unpin> Interruptible<S> {
    /// `interrupt` runs in its own task, so IO does not poll it. The task ends with the stream.
    pub fn new(stream: S, interrupt: impl Future<Output = ()> + Send + 'static) -> Self {
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        let monitor = tokio::spawn(async move {
            interrupt.await;
            shared.is_interrupted.store(true, Ordering::SeqCst);
            shared.wakers.iter().for_each(AtomicWaker::wake);
        });
        Self { stream, state, monitor }
    }

    fn poll_io<T>(
        &mut self,
        direction: usize,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<Result<T>>,
    ) -> Poll<Result<T>> {
        if !self.state.is_interrupted.load(Ordering::SeqCst) {
            let result = operation(Pin::new(&mut self.stream), context);
            if result.is_ready() {
                return result;
            }
            self.state.wakers[direction].register(context.waker());
            if !self.state.is_interrupted.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
        }
        Poll::Ready(Err(ErrorKind::ConnectionAborted.into()))
    }
}

impl<S> Drop for Interruptible<S> {
    fn drop(&mut self) {
        self.monitor.abort();
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Interruptible<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        self.get_mut().poll_io(READER, context, |stream, context| stream.poll_read(context, buffer))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Interruptible<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize>> {
        self.get_mut().poll_io(WRITER, context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        self.get_mut()
            .poll_io(WRITER, context, |stream, context| stream.poll_write_vectored(context, slices))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.get_mut().poll_io(WRITER, context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.get_mut().poll_io(WRITER, context, |stream, context| stream.poll_shutdown(context))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn interrupt_fails_a_pending_read_and_later_writes() {
        let (local, mut peer) = tokio::io::duplex(8);
        let (interrupt, interrupted) = tokio::sync::oneshot::channel::<()>();
        let mut local = Interruptible::new(local, async move { interrupted.await.unwrap() });
        peer.write_u8(7).await.unwrap();
        assert_eq!(local.read_u8().await.unwrap(), 7);
        interrupt.send(()).unwrap();
        assert_eq!(local.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionAborted);
        assert!(local.write_u8(1).await.is_err());
    }
}

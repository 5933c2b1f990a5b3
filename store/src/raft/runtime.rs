//! openraft's async runtime: tokio, except that a future can extend the timeout that openraft sets
//! for it.
//!
//! The store itself extends no timeout. These items are part of the crate's released API, as is
//! their use in [`super::types`].

use std::cell::Cell;
use std::convert::Infallible;
use std::future::{Future, Pending, pending};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::Either;
use openraft::{AsyncRuntime, OptionalSend};
use tokio::time::error::Elapsed;

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::ExtendableTimeout as Patient;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::extend_timeout as wait;

/// openraft deprecates this path in favour of a separate crate, which it uses internally.
#[allow(deprecated)]
type Tokio = openraft::impls::TokioRuntime;

thread_local! {
    /// The new timeout requested by the future that is being polled.
    static REQUESTED_TIMEOUT: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Resets the calling future's timeout to `duration` from now, overriding the original one.
pub fn extend_timeout(duration: Duration) {
    REQUESTED_TIMEOUT.set(Some(duration));
}

/// A timeout that the wrapped future can extend.
pub struct ExtendableTimeout<T> {
    future: Pin<Box<T>>,
    deadline: Pin<Box<tokio::time::Timeout<Pending<Infallible>>>>,
}

impl<T: Future> Future for ExtendableTimeout<T> {
    type Output = Result<T::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.future.as_mut().poll(context);
        if let Some(duration) = REQUESTED_TIMEOUT.take() {
            self.deadline = Box::pin(tokio::time::timeout(duration, pending()));
        }
        match polled {
            Poll::Ready(value) => Poll::Ready(Ok(value)),
            Poll::Pending => self
                .deadline
                .as_mut()
                .poll(context)
                .map(|result| result.map(|never| match never {})),
        }
    }
}

/// openraft's tokio runtime, with extendable timeouts.
#[derive(Debug)]
pub struct Runtime(Tokio);

impl AsyncRuntime for Runtime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        Either<tokio::time::Timeout<T>, ExtendableTimeout<T>>;
    type ThreadLocalRng = <Tokio as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        Tokio::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Tokio::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let deadline = Box::pin(tokio::time::timeout(duration, pending()));
        Either::Right(ExtendableTimeout { future: Box::pin(future), deadline })
    }

    /// Absolute deadlines are used frequently and cannot be extended.
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Either::Left(Tokio::timeout_at(deadline, future))
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Tokio::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(Tokio::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn future_can_extend_its_timeout() {
        let second = Duration::from_secs(1);
        for (extension, completes) in
            [(None, false), (Some(second * 2), true), (Some(second / 2), false)]
        {
            let response = async {
                extension.into_iter().for_each(extend_timeout);
                tokio::time::sleep(second).await;
            };
            assert_eq!(
                Runtime::timeout(second / 10, response).await.is_ok(),
                completes,
                "{extension:?}"
            );
        }
    }
}

//! The state machine of every REST and gRPC watch: list, watch, resume, and list again, with
//! backoff.

use std::{ops::Range, time::Duration};

use kontiki_backoff::Backoff;
use tokio::time::Instant;

use crate::retry::BACKOFF;

/// How a watch continues after an error.
pub(crate) enum Recovery {
    /// Repeat a failed list, or else watch again from the last resource version.
    Resume,
    Relist,
    Fail,
}

/// The requests of one protocol. A source tracks the resource version.
pub(crate) trait Source {
    type Item;
    type Stream;
    type Error;
    /// The range of the random factor of each backoff.
    const JITTER: Range<f64>;

    /// Returns an item if the caller is to receive the list.
    fn list(&mut self) -> impl Future<Output = Result<Option<Self::Item>, Self::Error>> + Send {
        async { Ok(None) }
    }

    fn open(&mut self) -> impl Future<Output = Result<Self::Stream, Self::Error>> + Send;
    /// Returns `None` when the server has ended the stream.
    fn next(
        &mut self,
        stream: &mut Self::Stream,
    ) -> impl Future<Output = Result<Option<Self::Item>, Self::Error>> + Send;
    fn recovery(&self, error: &Self::Error) -> Recovery;

    /// Whether a stream that has ended resets the backoff. A successful list never does, because a
    /// client without permission to watch would then relist in a tight loop.
    fn was_healthy(age: Duration, _has_failed: bool) -> bool {
        age > Duration::from_secs(10)
    }
}

pub(crate) struct Watcher<S: Source> {
    source: S,
    is_listed: bool,
    stream: Option<S::Stream>,
    /// When the latest stream was requested.
    opened_at: Instant,
    backoff: Backoff,
}

impl<S: Source> Watcher<S> {
    /// Starts with a list, unless a stream is already open.
    pub(crate) fn new(source: S, stream: Option<S::Stream>) -> Self {
        Self {
            source,
            is_listed: stream.is_some(),
            stream,
            opened_at: Instant::now(),
            backoff: BACKOFF.start(),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<S::Item, S::Error> {
        loop {
            let error = match self.step().await {
                Ok(Some(item)) => return Ok(item),
                result => result.err(),
            };
            self.stream = None;
            if self.is_listed && S::was_healthy(self.opened_at.elapsed(), error.is_some()) {
                self.backoff.reset();
            }
            match error.map(|error| (self.source.recovery(&error), error)) {
                Some((Recovery::Fail, error)) => return Err(error),
                Some((Recovery::Relist, _)) => self.is_listed = false,
                Some((Recovery::Resume, _)) | None => {}
            }
            let delay = self.backoff.next_delay().mul_f64(rand::random_range(S::JITTER));
            tokio::time::sleep(delay).await;
        }
    }

    async fn step(&mut self) -> Result<Option<S::Item>, S::Error> {
        if !self.is_listed {
            let item = Box::pin(self.source.list()).await?;
            self.is_listed = true;
            if item.is_some() {
                return Ok(item);
            }
        }
        let stream = match &mut self.stream {
            Some(stream) => stream,
            closed => {
                self.opened_at = Instant::now();
                closed.insert(Box::pin(self.source.open()).await?)
            }
        };
        self.source.next(stream).await
    }
}

//! The request retry loop and the backoff that the REST and gRPC clients share. Each client
//! classifies its own errors.

use std::time::Duration;

use kontiki_api::status::Status;
use kontiki_backoff::Exponential;
use tokio::time::Instant;

pub(crate) const BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(50), Duration::from_secs(5));

/// Repeats `attempt` until it succeeds or the next attempt would start too late. `delay` gets the
/// error and the number of retries so far, and returns `None` if the error is final.
pub(crate) async fn until_deadline<T, E, F: Future<Output = Result<T, E>>>(
    deadline: Instant,
    attempt: impl Fn() -> F,
    delay: impl Fn(&E, u32) -> Option<Duration>,
) -> Result<T, E> {
    let mut retries = 0;
    loop {
        let result = attempt().await;
        match result.as_ref().err().and_then(|error| delay(error, retries)) {
            Some(delay) if Instant::now() + delay < deadline => tokio::time::sleep(delay).await,
            _ => return result,
        }
        retries += 1;
    }
}

/// The retry delay of a 429 response, if it has one. Such a request was not processed, so even a
/// write can be retried.
pub(crate) fn retry_after(status: &Status) -> Option<Duration> {
    let seconds = status.details.as_ref()?.retry_after_seconds;
    (status.code == 429 && seconds > 0).then(|| Duration::from_secs(seconds.into()))
}

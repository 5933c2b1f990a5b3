//! A value that is reloaded from files every minute, so that renewing a token or a certificate
//! needs no restart.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::LoadError;
use crate::lasting_failures;

/// Reload interval, as in client-go.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// A value loaded from files and reloaded on access once it is stale.
pub(super) struct Reloading<T>(Arc<Source<T>>);

struct Source<T> {
    read: Box<dyn Fn() -> Result<T, LoadError> + Send + Sync>,
    current: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    value: Arc<T>,
    /// Time of the last load, successful or not.
    attempted_at: Instant,
}

impl<T> Reloading<T> {
    /// Loads the initial value.
    pub(super) fn new(
        read: impl Fn() -> Result<T, LoadError> + Send + Sync + 'static,
    ) -> Result<Self, LoadError> {
        let current = Mutex::new(Loaded { attempted_at: Instant::now(), value: Arc::new(read()?) });
        Ok(Self(Arc::new(Source { read: Box::new(read), current })))
    }

    /// Returns the value, reloading it if stale. Keeps the previous value if the reload fails.
    pub(super) fn at(&self, now: Instant) -> Arc<T> {
        let mut current = self.0.current.lock();
        if now.saturating_duration_since(current.attempted_at) >= RELOAD_INTERVAL {
            current.attempted_at = now;
            match (self.0.read)() {
                Ok(value) => current.value = Arc::new(value),
                Err(error) => {
                    lasting_failures::CREDENTIALS.fail("", &error);
                    tracing::warn!(
                        error = error.to_string(),
                        "cannot reload the credentials; keeping the previous ones"
                    );
                }
            }
        }
        Arc::clone(&current.value)
    }
}

impl<T> Clone for Reloading<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("<loaded from files>")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn value_reloads_after_a_minute_and_survives_failed_reload() {
        let calls = AtomicUsize::new(0);
        let reloading = Reloading::new(move || match calls.fetch_add(1, Ordering::Relaxed) {
            1 => Err(LoadError::Read(std::io::ErrorKind::NotFound.into())),
            time => Ok(time),
        })
        .unwrap();
        let later = |minutes| Instant::now() + RELOAD_INTERVAL * minutes;
        assert_eq!([0, 0, 1, 2, 2].map(|minutes| *reloading.at(later(minutes))), [0, 0, 0, 2, 2]);
    }
}

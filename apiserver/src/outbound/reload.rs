//! A value that is reloaded from files every minute, so that renewing a token or a certificate
//! needs no restart.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Reload interval, as in client-go.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// A value loaded from files and reloaded on access once it is stale.
pub(super) struct Reloading<T>(Arc<Source<T>>);

struct Source<T> {
    read: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    last: Mutex<(Instant, Arc<T>)>,
}

impl<T> Reloading<T> {
    /// Loads the initial value.
    pub(super) fn new(
        read: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let last = Mutex::new((Instant::now(), Arc::new(read()?)));
        Ok(Self(Arc::new(Source { read: Box::new(read), last })))
    }

    /// Returns the value, reloading it if stale. Keeps the previous value if the reload fails.
    pub(super) fn at(&self, now: Instant) -> Arc<T> {
        let mut last = self.0.last.lock();
        if now.saturating_duration_since(last.0) >= RELOAD_INTERVAL {
            last.0 = now;
            match (self.0.read)() {
                Ok(read) => last.1 = Arc::new(read),
                Err(error) => tracing::warn!(
                    error,
                    "cannot reload the credentials; keeping the previous ones"
                ),
            }
        }
        Arc::clone(&last.1)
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
        let times = AtomicUsize::new(0);
        let reread = Reloading::new(move || match times.fetch_add(1, Ordering::Relaxed) {
            1 => Err("gone".to_owned()),
            time => Ok(time),
        })
        .unwrap();
        let later = |minutes| Instant::now() + RELOAD_INTERVAL * minutes;
        assert_eq!([0, 0, 1, 2, 2].map(|minutes| *reread.at(later(minutes))), [0, 0, 0, 2, 2]);
    }
}

//! A value that is loaded from files, and loaded again when they change. Certificates, CA bundles
//! and keys rotate through it.

mod stamp_reader;

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use self::stamp_reader::StampReader;
use crate::lasting_failures::{Operation, Scope};

const RELOAD: Operation = Operation::new(
    Scope::Process,
    "reload a certificate or a key",
    "correct the file, without which the process does not start again",
)
.retried_within(Duration::from_mins(2));
/// How long [`Reloading::recent`] may miss a change.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Poll interval for tasks that must act on a change within a second.
pub const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// File metadata for change detection: device, inode, length and mtime (seconds, nanoseconds).
pub type Stamp = (u64, u64, u64, i64, i64);

/// Returns a file's current stamp, or `None` if its metadata is unreadable.
#[must_use]
pub fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.len(), file.mtime(), file.mtime_nsec()))
}

/// The last value that loaded successfully. It is kept while the files are invalid, for example
/// while a certificate has been replaced and its key has not, and while their disk hangs. Each load
/// yields a new `Arc`, so [`Arc::ptr_eq`] detects a reload.
pub struct Reloading<T> {
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> anyhow::Result<T> + Send + Sync>,
    last: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    value: Arc<T>,
    /// The files' stamps before the last load attempt.
    stamps: Vec<Option<Stamp>>,
    /// A failed load is retried, because its cause may be transient, such as a lack of file
    /// descriptors.
    has_failed: bool,
    checked_at: Instant,
    reader: StampReader,
}

impl<T> Loaded<T> {
    fn new(value: T, stamps: Vec<Option<Stamp>>) -> Self {
        Self {
            value: Arc::new(value),
            stamps,
            has_failed: false,
            checked_at: Instant::now(),
            reader: StampReader::default(),
        }
    }
}

/// The [`stamp`] of each file.
#[must_use]
pub fn stamps(paths: &[PathBuf]) -> Vec<Option<Stamp>> {
    paths.iter().map(|path| stamp(path)).collect()
}

impl<T: 'static> Reloading<T> {
    /// Calls `load`, and again whenever one of `paths` is changed, created or removed. Fails if the
    /// first call does.
    pub fn new<E: Into<anyhow::Error> + 'static>(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Take the stamps first, so that a change during the read triggers a reload.
        let stamps = stamps(&paths);
        let last = Mutex::new(Loaded::new(load()?, stamps));
        Ok(Self { paths, load: Box::new(move || load().map_err(Into::into)), last })
    }

    /// A value that comes from no file.
    pub fn fixed(value: T) -> Self {
        let last = Mutex::new(Loaded::new(value, Vec::new()));
        Self {
            paths: Vec::new(),
            load: Box::new(|| Err(anyhow::anyhow!("there is no file to load"))),
            last,
        }
    }

    /// The current value, at the cost of one `stat` for each file.
    pub fn current(&self) -> Arc<T> {
        self.checked_within(Duration::ZERO)
    }

    /// Like [`Self::now`], for the request path: checks the files at most four times a second.
    pub fn recent(&self) -> Arc<T> {
        self.checked_within(CHECK_INTERVAL)
    }

    fn checked_within(&self, max_age: Duration) -> Arc<T> {
        let mut last = self.last.lock();
        if last.checked_at.elapsed() >= max_age {
            self.refresh(&mut last);
        }
        Arc::clone(&last.value)
    }

    fn refresh(&self, last: &mut Loaded<T>) {
        last.checked_at = Instant::now();
        let Some(stamps) = last.reader.read(&self.paths) else { return };
        if stamps == last.stamps && !last.has_failed {
            return;
        }
        let loaded = (self.load)();
        if let Some(path) = self.paths.first() {
            RELOAD.record(&path.to_string_lossy(), &loaded);
        }
        match loaded {
            Ok(value) => {
                tracing::info!(files = ?self.paths, "reloaded the changed files");
                *last = Loaded::new(value, stamps);
            }
            Err(error) if stamps != last.stamps => {
                let error = format!("{error:#}");
                tracing::warn!(
                    files = ?self.paths,
                    error,
                    "cannot load the changed files; keeping their previous contents",
                );
                last.stamps = stamps;
                last.has_failed = true;
            }
            Err(_) => {}
        }
    }
}

/// Omits the value, which may be a key.
impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Reloading").field("paths", &self.paths).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn valid_change_is_loaded_and_invalid_change_keeps_the_last_value() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("number");
        let open = |file: PathBuf| {
            Reloading::new(vec![file.clone()], move || {
                anyhow::Ok(fs::read_to_string(&file)?.parse::<u32>()?)
            })
        };
        assert!(open(path.clone()).is_err());
        fs::write(&path, "1").unwrap();
        let number = open(path.clone()).unwrap();
        let first = number.current();
        fs::write(&path, "invalid").unwrap();
        assert!(Arc::ptr_eq(&first, &number.current()));
        fs::write(&path, "22").unwrap();
        assert_eq!((*first, *number.current(), *number.recent()), (1, 22, 22));
    }
}

//! Caches the parsed contents of a host file, and reloads the file when it changes.

use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::Arc};

use parking_lot::Mutex;

/// Device, inode, size and change time; `None` if the file is missing.
type Version = Option<(u64, u64, u64, i64, i64)>;

/// A parsed file. Each access costs one `stat` while the file is unchanged.
pub struct CachedFile<T> {
    path: &'static str,
    parse: fn(&str) -> T,
    cached: Mutex<(Version, Arc<T>)>,
}

impl<T> CachedFile<T> {
    pub fn new(path: &'static str, parse: fn(&str) -> T) -> Self {
        Self { path, parse, cached: Mutex::new((None, Arc::new(parse("")))) }
    }

    /// The parsed contents, reloaded first if the file has changed.
    pub fn current(&self) -> Arc<T> {
        let version = fs::metadata(self.path)
            .ok()
            .map(|file| (file.dev(), file.ino(), file.len(), file.ctime(), file.ctime_nsec()));
        let mut cached = self.cached.lock();
        if cached.0 != version {
            *cached = (version, Arc::new((self.parse)(&read(self.path.as_ref()))));
        }
        Arc::clone(&cached.1)
    }
}

/// Reads a resolver file. As in the C library, an unreadable file is treated as empty.
pub fn read(path: &Path) -> String {
    match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => {
            tracing::warn!("read {}: {error}", path.display());
            String::new()
        }
    }
}

/// Splits each line into whitespace-separated fields, dropping comments.
pub fn lines(text: &str) -> impl Iterator<Item = impl Iterator<Item = &str>> {
    text.trim_start_matches('\u{feff}')
        .lines()
        .map(|line| line.split(['#', ';']).next().unwrap_or_default().split_whitespace())
}

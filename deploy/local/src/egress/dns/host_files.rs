//! Caches the parsed contents of a host file, and reloads the file when it changes.

use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::Arc};

use parking_lot::Mutex;

/// The metadata that differs when a file was modified or replaced.
#[derive(PartialEq, Eq)]
struct FileVersion {
    device: u64,
    inode: u64,
    size_bytes: u64,
    ctime: i64,
    ctime_nsec: i64,
}

struct CacheEntry<T> {
    /// `None` if the file is missing.
    version: Option<FileVersion>,
    contents: Arc<T>,
}

/// A parsed file. Each access costs one `stat` while the file is unchanged.
pub struct CachedFile<T> {
    path: &'static str,
    parse: fn(&str) -> T,
    cached: Mutex<CacheEntry<T>>,
}

impl<T> CachedFile<T> {
    pub fn new(path: &'static str, parse: fn(&str) -> T) -> Self {
        Self {
            path,
            parse,
            cached: Mutex::new(CacheEntry { version: None, contents: Arc::new(parse("")) }),
        }
    }

    /// The parsed contents, reloaded first if the file has changed.
    pub fn current(&self) -> Arc<T> {
        let version = fs::metadata(self.path).ok().map(|metadata| FileVersion {
            device: metadata.dev(),
            inode: metadata.ino(),
            size_bytes: metadata.len(),
            ctime: metadata.ctime(),
            ctime_nsec: metadata.ctime_nsec(),
        });
        let mut cached = self.cached.lock();
        if cached.version != version {
            let contents = Arc::new((self.parse)(&read(self.path.as_ref())));
            *cached = CacheEntry { version, contents };
        }
        Arc::clone(&cached.contents)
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
pub fn split_fields(text: &str) -> impl Iterator<Item = impl Iterator<Item = &str>> {
    text.trim_start_matches('\u{feff}')
        .lines()
        .map(|line| line.split(['#', ';']).next().unwrap_or_default().split_whitespace())
}

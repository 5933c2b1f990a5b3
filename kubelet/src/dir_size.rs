//! Cached disk usage (bytes and inodes) of directories that containers write to.
//!
//! A caller waits briefly for a new scan and otherwise gets the cached value. A directory with
//! millions of files therefore has a stale size, but neither blocks the stats of other directories
//! nor monopolizes the disk.

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::{Arc, LazyLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

use crate::disk::{self, DiskUsage};

/// How long a caller waits for a fresh size before it gets the cached one.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum time for which a size is cached.
const CACHE_TTL_MIN: Duration = Duration::from_secs(5);
/// A size is cached for at least this multiple of the time that its scan took.
const CACHE_TTL_PER_SCAN_TIME: u32 = 10;
/// A cache entry is dropped after going unrequested for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of concurrent directory scans.
const AT_ONCE: usize = 4;

/// A directory's bytes and inodes, when the next scan is due, and whether a scan is in progress.
#[derive(Clone, Copy)]
struct Size {
    found: DiskUsage,
    due: Instant,
    is_counted: bool,
}

/// A directory in the cache.
struct CacheEntry {
    last_requested: Instant,
    size: Arc<watch::Sender<Size>>,
}

static SIZES: LazyLock<Mutex<HashMap<PathBuf, CacheEntry>>> = LazyLock::new(Mutex::default);
static SCAN_PERMITS: Semaphore = Semaphore::const_new(AT_ONCE);

/// The bytes and inodes used under a directory. Zero until the first scan completes.
pub async fn of(directory: PathBuf) -> DiskUsage {
    let now = Instant::now();
    let size = {
        let mut sizes = SIZES.lock();
        sizes.retain(|_, entry| now.duration_since(entry.last_requested) < IDLE_TIMEOUT);
        let unknown = || {
            Arc::new(watch::Sender::new(Size {
                found: DiskUsage::default(),
                due: now,
                is_counted: false,
            }))
        };
        let entry = sizes
            .entry(directory.clone())
            .or_insert_with(|| CacheEntry { last_requested: now, size: unknown() });
        entry.last_requested = now;
        Arc::clone(&entry.size)
    };
    let begins = size.send_if_modified(|size| {
        let begins = !size.is_counted && size.due <= now;
        size.is_counted |= begins;
        begins
    });
    if begins {
        tokio::spawn(count(directory, Arc::clone(&size)));
    }
    let mut receiver = size.subscribe();
    // On timeout, return the stale value.
    let _ = tokio::time::timeout(REFRESH_TIMEOUT, receiver.wait_for(|size| !size.is_counted)).await;
    size.borrow().found
}

async fn count(directory: PathBuf, size: Arc<watch::Sender<Size>>) {
    let _turn = SCAN_PERMITS.acquire().await;
    let began = Instant::now();
    let found =
        tokio::task::spawn_blocking(move || disk::size(&directory)).await.unwrap_or_default();
    let rest = CACHE_TTL_MIN.max(began.elapsed().saturating_mul(CACHE_TTL_PER_SCAN_TIME));
    size.send_replace(Size { found, due: Instant::now() + rest, is_counted: false });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn directory_size_is_cached_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let inodes = async || of(directory.path().to_owned()).await.inodes;
        fs::write(directory.path().join("one"), "1").unwrap();
        assert_eq!(inodes().await, 1);
        fs::write(directory.path().join("two"), "2").unwrap();
        assert_eq!(inodes().await, 1, "the cached size is returned before it expires");
        tokio::time::advance(CACHE_TTL_MIN * 2).await;
        assert_eq!(inodes().await, 2);
    }
}

//! Cached disk usage (bytes and inodes) of directories that containers write to.
//!
//! A caller gets the freshest value that is available promptly. A directory with millions of files only makes its own value
//! stale: it neither delays the stats of others nor monopolizes the disk.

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

use crate::disk;

/// Who asks waits so long for a new size, and takes the old one then.
const PATIENCE: Duration = Duration::from_millis(500);
/// A size is good for this long, and for so many times as long as it took to find out.
const REST: (Duration, u32) = (Duration::from_secs(5), 10);
/// A folder that nobody has asked about for so long is forgotten.
const FORGOTTEN: Duration = Duration::from_secs(600);
/// Folders that are measured at the same time.
const AT_ONCE: usize = 4;

/// Bytes and inodes of a folder, when they are to be counted again, and whether somebody does so now.
#[derive(Clone, Copy)]
struct Size {
    found: (u64, u64),
    due: Instant,
    is_counted: bool,
}

/// A size that may be followed, and when somebody has last asked for it.
type Known = (Instant, Arc<watch::Sender<Size>>);

static SIZES: LazyLock<Mutex<HashMap<PathBuf, Known>>> = LazyLock::new(Mutex::default);
static TURNS: Semaphore = Semaphore::const_new(AT_ONCE);

/// Bytes and number of the files and folders below a folder; nothing where they were never counted to the end.
pub async fn of(folder: PathBuf) -> (u64, u64) {
    let now = Instant::now();
    let size = {
        let mut sizes = SIZES.lock();
        sizes.retain(|_, (asked, _)| now.duration_since(*asked) < FORGOTTEN);
        let unknown = || Arc::new(watch::Sender::new(Size { found: (0, 0), due: now, is_counted: false }));
        let (asked, size) = sizes.entry(folder.clone()).or_insert_with(|| (now, unknown()));
        *asked = now;
        Arc::clone(size)
    };
    let begins = size.send_if_modified(|size| {
        let begins = !size.is_counted && size.due <= now;
        size.is_counted |= begins;
        begins
    });
    if begins {
        tokio::spawn(count(folder, Arc::clone(&size)));
    }
    let mut news = size.subscribe();
    // The old one is better than none.
    let _ = tokio::time::timeout(PATIENCE, news.wait_for(|size| !size.is_counted)).await;
    size.borrow().found
}

async fn count(folder: PathBuf, size: Arc<watch::Sender<Size>>) {
    let _turn = TURNS.acquire().await;
    let began = Instant::now();
    let found = tokio::task::spawn_blocking(move || disk::size(&folder)).await.unwrap_or_default();
    let rest = REST.0.max(began.elapsed().saturating_mul(REST.1));
    size.send_replace(Size { found, due: Instant::now() + rest, is_counted: false });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_folder_is_counted_now_and_then() {
        let folder = tempfile::tempdir().unwrap();
        let inodes = async || of(folder.path().to_owned()).await.1;
        fs::write(folder.path().join("one"), "1").unwrap();
        assert_eq!(inodes().await, 1);
        fs::write(folder.path().join("two"), "2").unwrap();
        assert_eq!(inodes().await, 1, "it was counted a moment ago");
        tokio::time::advance(REST.0 * 2).await;
        assert_eq!(inodes().await, 2);
    }
}

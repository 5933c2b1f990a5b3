//! Reads the stamps of files for callers that must outlast a hung disk, such as a TLS handshake.
//!
//! The kernel's caches serve almost every read. The others run on a thread, with a deadline.
//! Invariant: a hung disk delays one caller briefly, and blocks one thread.

use std::{
    io,
    path::{Path, PathBuf},
    sync::mpsc,
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{Stamp, stamps};

const TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct StampReader {
    /// The thread of the last read that timed out.
    stalled: Option<JoinHandle<()>>,
}

impl StampReader {
    /// Returns `None` while the disk does not respond.
    pub fn read(&mut self, paths: &[PathBuf]) -> Option<Vec<Option<Stamp>>> {
        let cached: io::Result<Vec<_>> = paths.iter().map(|path| cached_stamp(path)).collect();
        cached.ok().or_else(|| {
            let paths = paths.to_vec();
            self.on_thread(move || stamps(&paths))
        })
    }

    /// Returns `None` if the read times out or cannot start, or if an earlier one still hangs.
    fn on_thread<T: Send + 'static>(
        &mut self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.stalled.take_if(|thread| thread.is_finished());
        if self.stalled.is_some() {
            return None;
        }
        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = thread::Builder::new().spawn(move || drop(sender.send(read()))).ok()?;
        receiver.recv_timeout(TIMEOUT).inspect_err(|_| self.stalled = Some(thread)).ok()
    }
}

/// A file's stamp, or `None` if it does not exist. Fails if that takes IO, and before Linux 5.12.
#[cfg(target_os = "linux")]
fn cached_stamp(path: &Path) -> io::Result<Option<Stamp>> {
    use rustix::fs::{
        AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, makedev, openat2, statx,
    };

    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let file = match openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED) {
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        file => file?,
    };
    let fields = StatxFlags::INO | StatxFlags::SIZE | StatxFlags::MTIME;
    let stat = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, fields)?;
    let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
    let mtime = stat.stx_mtime;
    Ok(Some((device, stat.stx_ino, stat.stx_size, mtime.tv_sec, mtime.tv_nsec.into())))
}

#[cfg(not(target_os = "linux"))]
fn cached_stamp(_: &Path) -> io::Result<Option<Stamp>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_equal_those_of_a_blocking_read() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["present", "missing"].map(|name| directory.path().join(name));
        std::fs::write(&paths[0], "contents").unwrap();
        for paths in [&paths[..1], &paths[..]] {
            assert_eq!(StampReader::default().read(paths), Some(stamps(paths)));
        }
    }

    #[test]
    fn no_read_starts_while_an_earlier_one_hangs() {
        let mut reader = StampReader::default();
        let (release, released) = mpsc::channel::<()>();
        assert_eq!(reader.on_thread(move || released.recv()), None);
        assert_eq!(reader.on_thread(|| 7), None);
        drop(release);
        while reader.on_thread(|| 7) != Some(7) {
            thread::yield_now();
        }
    }
}

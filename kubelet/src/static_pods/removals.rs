//! Uses the kernel's notifications to report the names of files removed from a directory, even if
//! they have since been recreated.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::Path,
};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

/// An inotify watch for removals from a directory.
pub struct RemovalWatcher(Option<OwnedFd>);

impl RemovalWatcher {
    /// If the inotify limit is reached, no removals are reported. Polling then detects only files
    /// that are still missing.
    pub fn new() -> Self {
        Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok())
    }

    /// Names of the files deleted or moved away since the last call. The first call starts the
    /// watch.
    pub fn drain(&self, directory: &Path) -> BTreeSet<OsString> {
        let mut names = BTreeSet::new();
        let Some(inotify_fd) = &self.0 else { return names };
        // The directory may have been replaced. Adding an existing watch again is harmless.
        let flags = WatchFlags::DELETE | WatchFlags::MOVED_FROM | WatchFlags::ONLYDIR;
        if inotify::add_watch(inotify_fd, directory, flags).is_err() {
            return names;
        }
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(inotify_fd, &mut buffer);
        while let Ok(event) = events.next() {
            names.extend(
                event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()).to_owned()),
            );
        }
        names
    }
}

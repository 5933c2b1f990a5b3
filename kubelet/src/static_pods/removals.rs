//! Uses the kernel's notifications to report the names of files removed from a directory, even if they have since been recreated.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::Path,
};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

/// What happened to a folder since somebody asked last.
pub struct Removals(Option<OwnedFd>);

impl Removals {
    /// Where the kernel has no more room for notes there are none: files that are still gone at the next look are missed then.
    pub fn new() -> Self {
        Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok())
    }

    /// Names of files that were deleted or moved away since the last call; the first one begins to watch.
    pub fn take(&self, folder: &Path) -> BTreeSet<OsString> {
        let mut names = BTreeSet::new();
        let Some(notes) = &self.0 else { return names };
        // Another folder may have taken its place; one that is watched already stays so.
        let wanted = WatchFlags::DELETE | WatchFlags::MOVED_FROM | WatchFlags::ONLYDIR;
        if inotify::add_watch(notes, folder, wanted).is_err() {
            return names;
        }
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(notes, &mut buffer);
        while let Ok(event) = events.next() {
            names.extend(event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()).to_owned()));
        }
        names
    }
}

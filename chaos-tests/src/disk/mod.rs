//! Disk fault injection: an in-memory FUSE file system that can lose unsynced data, stall or run full.
//!
//! A simulated power failure drops some of each file's and directory's unsynced changes and tears the last one. `kill -9` cannot
//! prove an fsync, because the page cache survives it. Invariant: data covered by a successful fsync survives any power failure,
//! unless the disk is configured to ignore fsync. `tree` is the pure model; `mount` serves the kernel's requests.

mod file;
mod mount;
mod tree;

pub use mount::{Disk, lacking};

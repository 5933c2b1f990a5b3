//! Disk fault injection: an in-memory FUSE file system that can lose unsynced data, stall or run
//! out of space.
//!
//! A simulated power failure discards all unsynced directory changes. Each file keeps a random
//! prefix of its unsynced writes, and the next write may be torn. `kill -9` cannot reveal a missing
//! fsync, because the page cache outlives the process. Invariant: data covered by a successful
//! fsync survives any power failure, unless the disk is configured to ignore fsync. `tree` is the
//! pure model; `mount` serves the kernel's requests.

mod file;
mod mount;
mod tree;

pub use mount::{Disk, skip_reason};

//! The subset of bbolt's file format that etcd snapshots need.
//!
//! A file consists of fixed-size pages: two meta pages and one tree of branch and leaf pages per
//! bucket. The roots of those trees are stored in the leaves of one more tree. [`Writer`] builds a
//! file in one pass from sorted input, so it needs no general B+tree. [`Reader`] iterates over a
//! bucket in order and treats the file as untrusted. Both use a few pages of memory, whatever the
//! size of the file.
//! Invariant: the reader terminates on any input, with an error if the pages do not form trees.

mod page;
mod read;
mod write;

#[cfg(test)]
mod tests;

pub use self::read::{Bucket, Reader};
pub use self::write::Writer;

/// Why a file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O error, or the file is truncated.
    #[error("cannot read or write the database")]
    Io(#[from] std::io::Error),
    /// The file has no valid meta page.
    #[error("not a bbolt database file")]
    NotBbolt,
    /// A page is corrupt.
    #[error("page {page} of the database is damaged: {reason}")]
    Corrupt {
        /// The page ID.
        page: u64,
        /// Description of the corruption.
        reason: &'static str,
    },
}

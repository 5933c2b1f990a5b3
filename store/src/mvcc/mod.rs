//! Multi-version concurrency control: the semantics of a request at a revision.
//!
//! etcd's requests are validated here first, and produce responses and the events of a revision.
//! Invariant: a revision is one transaction, its events are ordered, and history at or after the
//! compacted revision is immutable.

pub mod check;
pub mod compare;
pub mod counts;
mod deleted_ranges;
pub mod range;
pub mod select;

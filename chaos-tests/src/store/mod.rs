//! Three `kontiki store` processes under faults, each with its own network namespace and a disk
//! that loses unsynced data.
//!
//! `clients` send gRPC requests and keep `records`, `faults` derives the faults from a seed, and
//! `run` injects them. The checkers of the store's simulation (`kontiki_judge`) then validate every
//! response. Invariant: no check depends on timing, and a run continues until each fault has taken
//! effect.

mod clients;
pub mod faults;
mod member;
mod network;
mod records;
pub mod run;
mod watchers;

/// Size of the store cluster.
const MEMBERS: usize = 3;

//! Three processes of `kontiki store`, each on a disk that loses what was not synced and in a network namespace of its own.
//!
//! In: the binary, and faults that follow from a seed. Out: what the checks of the store's simulation (`kontiki_judge`) find in
//! all that clients were told over gRPC. `clients` ask and keep `records`; `faults` says what goes wrong, `run` makes it so.
//! Invariant: nothing is judged by how long it took, and a run goes on until each fault has had its effect.

mod clients;
pub mod faults;
mod member;
mod network;
mod records;
pub mod run;
mod watchers;

/// How many members there are.
const MEMBERS: usize = 3;

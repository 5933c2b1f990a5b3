//! The boundary to openraft: no other module names that crate.
//!
//! Takes batches of proposals (bytes) and peer messages, delivers committed entries in order to the
//! state machine, and reports this member's view of the leader. Everything stored or sent uses our
//! own protobuf ([`wire`]), never openraft's serialization. `service` drives it only through
//! [`engine::Engine`]. The plain data types in [`types`] are still openraft's: `service`, `state`
//! and `backup` inspect votes, entries and memberships, so another Raft library would have to
//! provide the same shapes. Invariant: votes and entries have one strict order in the log, and
//! nothing takes effect before its fsync.

pub mod connection;
pub mod engine;
pub mod framed;
pub mod log;
pub mod machine;
pub mod network;
pub mod runtime;
pub mod server;
pub mod snapshot;
pub mod traffic;
pub mod types;
pub mod wire;

//! The seam to openraft: the only place that names it.
//!
//! In come batches of proposals (bytes) and peers' messages; out come committed entries, in order,
//! to the state machine, and what this member knows of the leader. Everything that is written or
//! sent is our own protobuf ([`wire`]), never openraft's serialisation.
//! `service` drives it through [`engine::Engine`] alone. The plain data of [`types`] is openraft's still: `service`, `state` and
//! `backup` look into votes, entries and memberships, and another Raft would have to give them the same shape.
//! Invariant: the log has one strict order for votes and entries, and nothing counts before its fsync.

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

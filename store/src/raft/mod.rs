//! The seam to openraft: the only place that names it.
//!
//! In come batches of proposals (bytes) and peers' messages; out come committed entries, in order,
//! to the state machine, and what this member knows of the leader. Everything that is written or
//! sent is our own protobuf ([`wire`]), never openraft's serialisation.
//! It is no wall: `service` calls the methods of [`types::Raft`] and reads its metrics, with the names of [`engine`], and
//! `state` and `backup` look into entries and memberships. Another Raft would change those places too.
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

//! Tests of whole members on loopback. `bounds` and `fail_points` are separate programs, because
//! they use process-wide state.
#![allow(clippy::unwrap_used)]

mod certificates;
#[path = "../common/mod.rs"]
mod common;
mod members;
#[path = "../common/single_member.rs"]
mod single_member;

mod ca_rotation;
mod cluster;
mod corruption;
mod divergence;
mod malformed_input;
mod metrics;
mod operations;
mod queues;
mod reachability;
mod responses;
mod restored;
mod snapshots;
mod sockets;
mod users;
mod versions;
mod watches;

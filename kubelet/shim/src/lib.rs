//! The protocol between the kubelet and the shim.
//!
//! One kubelet sends requests over a Unix socket and receives replies and container exit events.
//! The shim itself is this crate's binary; the library holds only the protocol, so the kubelet
//! never links the code that clones processes.

pub mod frame;
pub mod protocol;

//! The pod network: a veth pair and a host route for each pod, a route to each other node or a tunnel.
//!
//! In: a sandbox's network namespace, the node's pod range, the other nodes. Out: interfaces and routes.
//! No bridge: the node routes, so that nothing depends on br_netfilter. All pods have the same gateway,
//! a link-local address that each pod's host interface owns.
//! Invariant: an address belongs to at most one sandbox of the node.

pub mod addresses;
pub mod forwarding;
pub mod held;
pub mod host_ports;
pub mod load_balancers;
pub mod namespace;
pub mod pod;
pub mod resolv_conf;
pub mod routes;
pub mod traffic;
mod tunnel;

//! The Kubernetes API server: serves the store over REST, for Kubernetes clients, and over gRPC.
//!
//! Takes requests of authenticated users and returns objects, lists, watches and statuses. Every
//! change is committed to the store before the response is sent. Invariant: every write is
//! authorized, admitted and validated, regardless of its transport.

pub mod addresses;
pub mod admission;
pub mod aggregation;
pub mod audit;
pub mod auth;
pub mod authorization;
pub mod bootstrap;
pub mod cache;
pub mod call;
mod compaction;
pub mod component;
pub mod cors;
pub mod custom;
pub mod documents;
pub mod encryption;
#[cfg(test)]
mod every_kind;
pub mod eviction;
mod executor;
pub mod flowcontrol;
pub mod grpc;
pub mod handlers;
pub mod handover;
pub mod kubelet;
mod lasting_failures;
pub mod limits;
pub mod metrics;
pub mod negotiate;
pub mod openapi;
pub mod outbound;
pub mod policy;
mod policy_peers;
pub mod pretty;
pub mod proxy;
#[cfg(test)]
mod remote_store;
pub mod request;
pub mod resource_metrics;
pub mod response;
pub mod server;
pub mod service;
pub mod settings;
pub mod storage;
mod tcp;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod three_servers;
pub mod warnings;
pub mod webhook;

pub use service::{Handle, Options, start};
pub use settings::Settings;

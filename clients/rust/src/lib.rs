//! The Kubernetes API client that every component uses.
//!
//! It provides typed requests and errors, watches that resume automatically, work queues, leader
//! election and event recording. [`transport::Transport`] hides whether the API server is remote or
//! in this process.
//!
//! Invariant: a [`reflector::Reflector`] never goes back to an older state and never permanently
//! misses a change; each callback reports the difference from the previously reported state.
//!
//! Start at [`client`], then read [`reflector`] and [`queue`], which every controller uses.
//! [`grpc`] is a separate client of the gRPC API, for external programs.
//!
//! ```no_run
//! use kontiki_client::{Client, https::HttpsConfig};
//!
//! let servers = vec!["https://api.example:6443".to_owned()];
//! let authority_pem = std::fs::read_to_string("ca.crt")?;
//! let config = HttpsConfig { servers, authority_pem, token_file: Some("token".into()), identity: None };
//! let client = Client::https(config, "my-controller")?;
//! # anyhow::Ok(())
//! ```
#![warn(missing_docs)]

pub mod client;
pub mod error;
pub mod events;
pub mod grpc;
pub mod https;
pub mod leader;
pub mod list_watch;
pub mod metadata;
pub mod metrics;
pub mod params;
#[doc(hidden)]
pub mod projection;
pub mod queue;
pub mod reflector;
mod retry;
mod servers;
pub mod transport;
pub mod watch;
mod watcher;

pub use client::Client;
pub use error::Error;
/// A released name of [`list_watch`].
#[doc(hidden)]
pub use list_watch as follow;
pub use params::{DeleteOptions, List, ListMeta, ListParams, Patch, PropagationPolicy};

//! A client of Kontiki's gRPC API, `kontiki.api.v1`.
//!
//! [`Client`] has one method per RPC, which takes and returns the messages of [`proto`]. It
//! connects on first use, fails over between API servers and resumes watches. [`to_object`] and
//! [`from_object`] convert between messages and serde types.
//!
//! Invariant: a write that may have reached a server is never sent again.
//!
//! ```no_run
//! use kontiki_client::grpc::{self, Client, proto::ListRequest};
//!
//! # async fn example() -> Result<(), grpc::Error> {
//! let client = Client::from_kubeconfig(None, None)?;
//! let pods = grpc::resource("v1", "pods", client.namespace());
//! for pod in client.list_all(ListRequest { resource: Some(pods), ..Default::default() }).await?.items {
//!     println!("{}", grpc::from_object::<serde_json::Value>(&pod)?["metadata"]["name"]);
//! }
//! # Ok(())
//! # }
//! ```

mod client;
mod config;
mod connection;
mod credential_plugin;
mod error;
mod failover;
mod headers;
mod kubeconfig;
mod list_watch;
mod methods;
mod object;
mod retry;
#[cfg(test)]
mod tests;
mod watch;

pub use client::{Client, ResponseStream};
pub use config::{Config, Impersonation};
pub use credential_plugin::CredentialPlugin;
pub use error::Error;
pub use kontiki_api::status::Status;
pub use kontiki_proto::api as proto;
pub use list_watch::Change;
pub use object::{from_object, resource, to_object};

//! The aggregation layer: group versions served without storing their objects (aggregated API
//! servers, built-in metrics).
//!
//! In: the APIServices in the cache. Out: a [`Table`] in which the request path looks up group
//! versions; proxied requests with the user in their headers ([`forward`]); availability conditions
//! ([`check`], [`availability`]); discovery and OpenAPI documents that include aggregated APIs
//! ([`discovery`], [`openapi`]); and an APIService for each group version that this server stores
//! itself ([`register`]).
//! Invariant: an aggregated API server receives a user's name, never the user's credentials.
//! <https://kubernetes.io/docs/concepts/extend-kubernetes/api-extension/apiserver-aggregation/>

pub mod availability;
mod check;
pub mod discovery;
mod documents;
pub mod forward;
pub mod openapi;
pub mod register;
mod table;
#[cfg(test)]
mod tests;
mod trust;

pub use table::{Aggregator, Backend, Documents, Extension, Remote, Table};
pub use trust::{Trust, reconcile_config_map};

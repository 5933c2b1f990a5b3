//! Authorization: the Node authorizer and RBAC, both synced from the watch cache, and webhooks.
//!
//! In: a [`UserInfo`](crate::auth::UserInfo) and the [`Attributes`] of a request. Out: a
//! [`Decision`]. A decision is a pure function of the RBAC index and the node graph, each of which
//! is updated one change at a time. Invariant: anything that no rule allows is denied, and users
//! cannot grant permissions that they lack unless they hold `escalate` or `bind`.

mod access;
mod attributes;
mod authorizer;
pub mod chain;
mod conditions;
pub mod configuration;
pub mod escalation;
pub mod index;
mod metrics;
pub mod node;
mod request;
pub mod reviews;
pub mod rules;
pub mod sync;
pub mod webhook;

pub use access::Access;
pub use attributes::{Attributes, Decision, Failure};
pub use authorizer::{Authorizer, BuiltInAuthorizers};
pub use chain::{AuthorizationConfig, AuthorizerConfig};
pub use index::Index;

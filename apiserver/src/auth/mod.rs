//! Authentication: from a TLS connection and a request's headers to a [`UserInfo`].
//!
//! In: the client's verified certificate and the request's headers. Out: a user with groups,
//! or 401. Front proxy headers take precedence, then a certificate (CN is the name, O are the
//! groups), then a user or ServiceAccount token. A request without credentials is
//! `system:anonymous`; one with invalid credentials is rejected. Invariant: a token is valid only
//! while the objects it is bound to exist with the same UID, and a stream ends with its credential.
//!
//! Start at [`Authenticator`].

mod authenticator;
mod bootstrap_token;
pub mod bound;
pub mod certificate;
pub mod claims;
pub mod controllers;
pub mod front_proxy;
pub mod impersonation;
pub mod keys;
pub mod legacy;
mod metrics;
mod objects;
pub mod openid;
mod public_key;
pub mod reviews;
pub mod signer;
pub mod signing_request;
pub mod streams;
pub mod token_file;
pub mod token_request;
pub mod token_secrets;
pub mod token_tracking;
pub mod token_webhook;
pub mod user;
mod web_socket;

pub use authenticator::{Authenticated, Authenticator, Credential, TokenError};
pub use certificate::Peer;
pub use front_proxy::FrontProxy;
pub use objects::{Objects, StoredObjects};
pub use user::UserInfo;

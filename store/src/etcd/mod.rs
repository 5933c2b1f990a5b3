//! The etcd v3 gRPC services of a running member, and the HTTP endpoints on the same ports.
//!
//! Each gRPC request on the client port becomes one call of [`crate::kv::Kv`] on behalf of the user
//! that its token or certificate identifies. The port also serves reflection, the standard gRPC
//! health service and, over HTTP, health, version, metrics and the JSON gateway.
//! Invariant: messages, codes and error texts are etcd's, so that every etcd client works.

mod auth;
mod clients;
mod cluster;
mod cors;
mod election;
mod executor;
mod gateway;
mod grpc_metrics;
mod health;
mod http;
mod kv;
mod kv_fast_path;
mod lease;
mod lock;
mod maintenance;
mod progress;
mod queue;
mod reply;
mod serve;
mod status_metrics;
mod watch;
mod watch_response;

use std::sync::Arc;
use std::time::Instant;

use tonic::Request;
use tonic_health::server::HealthReporter;

use crate::auth::Caller;
use crate::error::Error;
use crate::kv::Kv;
use crate::service::Handle;

pub(crate) use self::http::text_response;
pub(crate) use self::serve::{Listener, Protocols, serve};

/// State shared by all services.
#[derive(Clone)]
struct Services {
    handle: Handle,
    /// Sets the status that the gRPC health service reports.
    health: HealthReporter,
}

/// The common name in a client's certificate.
#[derive(Clone)]
struct CommonName(Arc<str>);

/// Metadata keys that may carry the auth token: `token` for gRPC clients and `authorization` for
/// HTTP clients.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// A request's unverified credentials. A token's validity may change during a stream.
#[derive(Clone)]
struct Credentials {
    token: Option<String>,
    name: Option<CommonName>,
}

impl Credentials {
    fn from_request<T>(request: &Request<T>) -> Self {
        let token = TOKEN_KEYS
            .iter()
            .find_map(|key| request.metadata().get(*key))
            .and_then(|token| token.to_str().ok());
        Self {
            token: token.map(|token| token.trim_start_matches("Bearer ").to_owned()),
            name: request.extensions().get::<CommonName>().cloned(),
        }
    }
}

impl Services {
    /// A handle that acts on behalf of the request's caller.
    fn handle_for<'a, T>(
        &'a self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<Handle, Error>> + Send + use<'a, T> {
        let credentials = Credentials::from_request(request);
        async move { self.handle_for_credentials(&credentials).await }
    }

    async fn handle_for_credentials(&self, credentials: &Credentials) -> Result<Handle, Error> {
        Ok(self.handle.on_behalf_of(self.caller(credentials).await?))
    }

    /// Authenticates the credentials.
    async fn caller(&self, credentials: &Credentials) -> Result<Caller, Error> {
        let state = &self.handle.core.state;
        let as_user = |name: &CommonName| Caller::User { name: name.0.clone(), revision: None };
        let by_certificate = || Ok(credentials.name.as_ref().map_or(Caller::Anonymous, as_user));
        let Some(token) = &credentials.token else { return by_certificate() };
        let verify_token = || match state.auth().enabled {
            true => state.tokens().verify(token, Instant::now()),
            false => Err(Error::AuthNotEnabled),
        };
        let mut caller = verify_token();
        // Auth may have just been enabled, or the token just issued, through another member.
        let is_behind = match caller {
            Err(Error::AuthNotEnabled) => self.is_behind(token),
            Err(Error::InvalidAuthToken) => true,
            _ => false,
        };
        if is_behind && self.handle.read_index().await.is_ok() {
            caller = verify_token();
        }
        if caller == Err(Error::AuthNotEnabled) { by_certificate() } else { caller }
    }

    /// Whether auth may have been enabled by an entry that this member has not applied yet, based
    /// on the log index or auth revision in the token. The presence of a token is not sufficient:
    /// clients keep sending tokens after auth is disabled.
    fn is_behind(&self, token: &str) -> bool {
        let state = &self.handle.core.state;
        // Read the applied index first: an entry's changes become visible before the index
        // advances.
        let applied = *state.applied_index().borrow();
        let auth = state.auth();
        auth.enabled || state.tokens().is_ahead(token, applied, auth.revision)
    }
}

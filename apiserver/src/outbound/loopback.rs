//! Webhooks served through the API itself: the `kubernetes` Service resolves to this server, which
//! forwards to the aggregated API server for the path. The call is made in process, without a
//! connection, as this server's own user.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context, anyhow};
use futures::future::BoxFuture;
use http::{HeaderValue, Method, header};
use serde_json::Value;

use super::{BufferedResponse, Target};
use crate::call::Call;

/// Whether the target is the `default/kubernetes` Service on port 443.
pub(super) fn is_loopback_target(target: &Target) -> bool {
    let service =
        target.service.as_ref().map(|(namespace, name)| (namespace.as_str(), name.as_str()));
    target.port == 443 && service == Some(("default", "kubernetes"))
}

type Handler = dyn Fn(Call) -> BoxFuture<'static, anyhow::Result<BufferedResponse>> + Send + Sync;

/// Lets the storage layer send in-process requests to the API server that owns it.
#[derive(Clone, Default)]
pub struct Loopback(Arc<OnceLock<Box<Handler>>>);

impl Loopback {
    /// Sets the function that serves loopback requests.
    pub fn set_handler(
        &self,
        handler: impl Fn(Call) -> BoxFuture<'static, anyhow::Result<BufferedResponse>>
        + Send
        + Sync
        + 'static,
    ) {
        // Set only once: each storage belongs to one server.
        let _ = self.0.set(Box::new(handler));
    }

    /// Posts JSON to an API path.
    ///
    /// # Errors
    /// The path is invalid, the server is still starting, or the request times out.
    pub(super) async fn post(
        &self,
        path: &str,
        body: &Value,
        timeout: Duration,
    ) -> anyhow::Result<BufferedResponse> {
        let path = path.parse::<http::Uri>().with_context(|| format!("invalid path {path:?}"))?;
        let mut call = Call::internal(Method::POST, path, body);
        for name in [header::CONTENT_TYPE, header::ACCEPT] {
            call.headers.insert(name, HeaderValue::from_static("application/json"));
        }
        let handler = self.0.get().context("the server is still starting")?;
        let result = tokio::time::timeout(timeout, handler(call)).await;
        result.unwrap_or_else(|_| Err(anyhow!("context deadline exceeded")))
    }
}

//! In-process requests from the storage and admission layers back to the API server, which they
//! hold by weak reference. Used to call webhooks behind the `kubernetes` Service and to create
//! Namespaces for `NamespaceAutoProvision`.

use std::sync::Arc;

use anyhow::Context;
use async_trait::async_trait;
use futures::FutureExt;
use http::{Method, Uri};
use http_body_util::{BodyExt, Limited};
use kontiki_api::{registry, resources::NAMESPACES, status::Status};
use serde_json::json;

use super::{ApiServer, Call};
use crate::{
    admission::NamespaceCreator,
    audit::EarlyAnnotations,
    handlers::write,
    outbound::{BufferedResponse, RESPONSE_BYTES_MAX},
};

/// Routes the storage layer's loopback requests to `server`. They fail once the server has been
/// dropped.
pub(super) fn connect(server: &Arc<ApiServer>) {
    let weak = Arc::downgrade(server);
    server.storage.loopback.set_handler(move |call| {
        let server = weak.upgrade();
        let response = async move {
            let server = server.context("the server is shutting down")?;
            let (head, body) = server.handle(call, EarlyAnnotations::default()).await.into_parts();
            let body =
                Limited::new(body.map_err(concrete_error), RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(anyhow::Error::msg)?.to_bytes();
            Ok(BufferedResponse { code: head.status, headers: head.headers, body })
        };
        response.boxed()
    });
}

/// Converts a boxed error to a concrete type. With the boxed error the compiler cannot prove that
/// the future is `Send`.
fn concrete_error(error: Box<dyn std::error::Error + Send + Sync + '_>) -> std::io::Error {
    std::io::Error::other(error.to_string())
}

#[async_trait]
impl NamespaceCreator for ApiServer {
    async fn create_namespace(&self, name: &str) -> Result<(), Status> {
        let resource = registry::find_by_key(&NAMESPACES).ok_or_else(Status::no_such_path)?;
        let namespace = json!({ "metadata": { "name": name } });
        let call = Call::internal(Method::POST, Uri::from_static("/api/v1/namespaces"), &namespace);
        write::create(self, &call, resource).await.map(drop)
    }
}

//! Webhooks served through the API itself: the `kubernetes` Service resolves to this server, which forwards to the aggregated API
//! server for the path. The call is made in process, without a connection, as this server's own user.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Method, header};
use http_body_util::{BodyExt, Limited};
use serde_json::Value;

use super::{ANSWER_BYTES_MAX, Answer, Target};
use crate::{
    audit::Notes,
    service::{ApiServer, Call},
};

/// Whether a target is the API.
pub(super) fn is_meant(target: &Target) -> bool {
    let service = target.service.as_ref().map(|(namespace, name)| (namespace.as_str(), name.as_str()));
    target.port == 443 && service == Some(("default", "kubernetes"))
}

type Ask = dyn Fn(Call) -> BoxFuture<'static, Result<Answer, String>> + Send + Sync;

/// The way back to the server whose storage asks.
#[derive(Clone, Default)]
pub struct Loopback(Arc<OnceLock<Box<Ask>>>);

impl Loopback {
    /// Leads to a server as long as there is one.
    pub fn lead_to(&self, server: &Arc<ApiServer>) {
        let server = Arc::downgrade(server);
        let ask = move |call: Call| {
            let server = server.upgrade();
            let answered = async move {
                let server = server.ok_or("the server is shutting down")?;
                let (head, body) = server.handle(call, Notes::default()).await.into_parts();
                let body = Limited::new(body.map_err(plain), ANSWER_BYTES_MAX).collect().await;
                let body = body.map_err(|error| error.to_string())?.to_bytes();
                Ok(Answer { code: head.status, headers: head.headers, body })
            };
            answered.boxed()
        };
        // A storage has one server, and no other comes after it.
        let _ = self.0.set(Box::new(ask));
    }

    /// Posts JSON to a path of the API.
    ///
    /// # Errors
    /// There is no such path, or no answer in time.
    pub(super) async fn ask(&self, path: &str, body: &Value, deadline: Duration) -> Result<Answer, String> {
        let path = path.parse::<http::Uri>().map_err(|error| format!("invalid path {path:?}: {error}"))?;
        let mut call = Call::of_itself(Method::POST, path, body);
        for name in [header::CONTENT_TYPE, header::ACCEPT] {
            call.headers.insert(name, HeaderValue::from_static("application/json"));
        }
        let ask = self.0.get().ok_or("the server is still starting")?;
        let answered = tokio::time::timeout(deadline, ask(call)).await;
        answered.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
    }
}

/// An error of a type of its own: of one in a box the compiler cannot tell that it may go to another thread.
fn plain(error: Box<dyn std::error::Error + Send + Sync + '_>) -> std::io::Error {
    std::io::Error::other(error.to_string())
}

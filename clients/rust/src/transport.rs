//! The transport of requests to an API server: HTTPS, or a direct call in this process.

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;

use crate::error::Error;

/// An error while streaming a response body.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
/// A streaming response body; unbounded for a watch.
pub type ResponseBody = UnsyncBoxBody<Bytes, BodyError>;

/// A request extension that names the controller that sends the request. A server's in-process
/// transport uses that controller's identity; network transports ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControllerName(pub &'static str);

/// Delivers requests to an API server. The transport supplies the caller's credentials.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Sends a request whose URI is a path and query. Returns as soon as the response headers
    /// arrive.
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error>;
}

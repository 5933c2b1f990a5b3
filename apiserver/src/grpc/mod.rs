//! The API over gRPC, on the REST port: `kontiki.api.v1.Resources` and `Pods`, health and
//! reflection.
//!
//! Each call becomes an [`operation`] on the request path below HTTP, so both protocols share
//! authorization, admission, flow control, auditing and metrics. The methods are dispatched here
//! and not by tonic's generated server, which reports oversized and malformed messages without a
//! Kubernetes Status and buffers messages without a limit per user.

mod apply_many;
mod caller;
mod discovery;
#[doc(hidden)]
pub mod fuzz;
mod object;
mod operation;
mod pods;
mod port_forward;
mod read;
mod reply;
mod requests;
mod standard;
mod status;
mod table;
mod target;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::BodyExt;
use kontiki_api::status::Status;
use kontiki_proto::api as pb;
use tokio::time::Instant;
use tonic::service::Routes;

use self::{
    apply_many::Credentials,
    caller::Caller,
    reply::Reply,
    requests::{BufferUsage, Requests},
};
pub(crate) use self::{
    apply_many::attach_credentials,
    status::{response as error_response, trailers as error_trailers},
    watch::EventWriter,
};
use crate::{
    auth::{
        UserInfo,
        streams::{Ending, Lifetime},
    },
    response::{Body, BodyError},
    service::Handle,
};

/// Prefix of the paths of the API's methods.
const PACKAGE: &str = "/kontiki.api.v1.";

/// The gRPC services of an API server. Cheap to clone.
#[derive(Clone)]
pub struct Grpc {
    handle: Handle,
    buffers: Arc<BufferUsage>,
    /// Health and reflection.
    standard: Routes,
}

/// Whether a request is a gRPC call to this server. A gRPC request on a REST path is instead
/// proxied to a pod, a Service or an aggregated API server.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let media_type =
        request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    media_type.is_some_and(|media_type| media_type.starts_with("application/grpc"))
        && !["/api/", "/apis/"].iter().any(|root| request.uri().path().starts_with(root))
}

/// How the method at `path` ends with its token; `None` if it is unary, or is `ApplyMany`, which
/// authenticates each object.
pub(crate) fn stream_ending(path: &str) -> Option<Ending> {
    match path.strip_prefix(PACKAGE)? {
        "Resources/Watch" | "Resources/WatchTable" => Some(Ending::GrpcWatch),
        method => method.starts_with("Pods/").then_some(Ending::GrpcSession),
    }
}

impl Grpc {
    /// Creates the services and starts the task that reports their health.
    pub fn new(handle: Handle) -> Self {
        Self { standard: standard::routes(handle.clone()), buffers: Arc::default(), handle }
    }

    /// Serves a call of an authenticated user.
    pub fn call<B>(
        &self,
        user: impl Into<Arc<UserInfo>>,
        request: Request<B>,
    ) -> impl Future<Output = Response<Body>> + Send
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BodyError>,
    {
        self.serve(user.into(), request.map(|body| body.map_err(Into::into).boxed_unsync()))
    }

    async fn serve(&self, user: Arc<UserInfo>, request: Request<Body>) -> Response<Body> {
        if !request.uri().path().starts_with(PACKAGE) {
            return standard::call(self.standard.clone(), request).await;
        }
        let (mut head, body) = request.into_parts();
        let deadline = match reply::timeout(&head.headers) {
            Ok(timeout) => timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            Err(status) => return status::response(&status),
        };
        // The response cannot end a session's input while the client does not read it.
        let body = match head.extensions.remove::<Lifetime>() {
            Some(lifetime) => lifetime.limit(body, Ending::Abort),
            None => body,
        };
        let requests = Requests::new(body, Arc::clone(&self.buffers), Arc::clone(&user));
        let caller = Caller::new(self.handle.clone(), user, &mut head);
        let method = head.uri.path().strip_prefix(PACKAGE).unwrap_or_default();
        let call = dispatch(method, &caller, requests, head.extensions.remove());
        let result = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, call)
                .await
                .unwrap_or_else(|_| Err(status::deadline_exceeded())),
            None => call.await,
        };
        let warnings = caller.take_warnings();
        match result {
            Ok(reply) => reply.into_response(deadline, &warnings),
            Err(status) => status::response_with_warnings(&status, &warnings),
        }
    }
}

/// Runs a method. The futures of streaming methods are boxed, because they would dominate the size
/// of this future, which every call allocates.
async fn dispatch(
    method: &str,
    caller: &Caller,
    requests: Requests,
    credentials: Option<Arc<Credentials>>,
) -> Result<Reply, Status> {
    match method {
        "Resources/Get" => read::get(caller, requests.single().await?).await.map(Reply::unary),
        "Resources/List" => read::list(caller, requests.single().await?).await.map(Reply::unary),
        "Resources/Watch" => Box::pin(watch::watch_objects(caller, requests.single().await?)).await,
        "Resources/Create" => {
            write::create(caller, requests.single().await?).await.map(Reply::unary)
        }
        "Resources/Update" => {
            write::update(caller, requests.single().await?).await.map(Reply::unary)
        }
        "Resources/Patch" => write::patch(caller, requests.single().await?).await.map(Reply::unary),
        "Resources/Apply" => {
            write::Apply::new(requests.single().await?)?.run(caller).await.map(Reply::unary)
        }
        "Resources/ApplyMany" => Ok(apply_many::start(caller, requests, credentials)),
        "Resources/Delete" => {
            write::delete(caller, requests.single().await?).await.map(Reply::unary)
        }
        "Resources/DeleteCollection" => {
            write::delete_collection(caller, requests.single().await?).await.map(Reply::unary)
        }
        "Resources/GetTable" => {
            table::get(caller, requests.single().await?).await.map(Reply::unary)
        }
        "Resources/WatchTable" => {
            Box::pin(watch::watch_table(caller, requests.single().await?)).await
        }
        "Resources/Discover" => {
            requests.single::<pb::DiscoverRequest>().await?;
            Box::pin(discovery::discover(caller)).await.map(Reply::unary)
        }
        "Pods/Logs" => Box::pin(pods::logs(caller, requests.single().await?)).await,
        "Pods/Exec" => Box::pin(pods::session(caller, requests, "exec")).await,
        "Pods/Attach" => Box::pin(pods::session(caller, requests, "attach")).await,
        "Pods/PortForward" => Box::pin(port_forward::start(caller, requests)).await,
        _ => Err(status::unimplemented(format!("unknown method {PACKAGE}{method}"))),
    }
}

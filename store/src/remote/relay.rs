//! A gRPC proxy that gives the clients of a remote cluster a single address. Each call is forwarded
//! to the active member.
//!
//! Calls are forwarded unchanged, message by message.
//! Invariant: a call is retried on another member only if no part of its request body was sent.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::{Body as HttpBody, Frame};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kontiki_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::endpoints::ActiveMember;
use super::{Remote, RemoteError};
use crate::address::Address;
use crate::kv::Kv;
use crate::socket::{Bound, Listener};
use crate::tls::{self, AcceptPolicy, Connection, TlsFiles};

/// Grace period for a member's response after failing over from it.
const FAILOVER_GRACE: Duration = Duration::from_secs(1);
/// Error message for a call whose member failed. Clients retry as they would on a direct
/// connection.
const MEMBER_UNAVAILABLE: &str = "the member serving this call is unavailable";
/// Paths of the health check, which succeeds if a member responds.
const HEALTH_PATHS: [&str; 2] = ["/health", "/proxy/health"];

/// A listener that proxies calls to a cluster.
pub struct Relay {
    remote: Remote,
    listener: Listener,
    config: Option<tls::ServerTls>,
}

impl Relay {
    /// Binds the address. Connections wait in the backlog until `serve` is called.
    pub async fn bind(
        remote: Remote,
        address: &Address,
        identity: Option<&TlsFiles>,
    ) -> Result<Self, RemoteError> {
        let config = identity.map(tls::server_tls).transpose()?;
        let listener =
            Bound::bind(address).await?.listen().map_err(crate::socket::BindError::from)?;
        Ok(Self { remote, listener, config })
    }

    /// The bound address.
    pub fn address(&self) -> std::io::Result<Address> {
        self.listener.address()
    }

    /// Serves clients until `stop` is cancelled.
    pub async fn serve(self, stop: CancellationToken) {
        let Self { remote, listener, config } = self;
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(4 << 20);
        let policy = AcceptPolicy {
            kind: "client",
            are_members: false,
            from_their_address: false,
            may_be_clear: false,
        };
        let (mut incoming, accept_loop) =
            tls::accept_reloading(policy, listener, config, stop.clone());
        tokio::spawn(accept_loop);
        while let Some(Ok(connection)) = incoming.recv().await {
            tokio::spawn(serve_connection(
                builder.clone(),
                connection,
                remote.clone(),
                stop.clone(),
            ));
        }
    }
}

async fn serve_connection(
    builder: Builder<TokioExecutor>,
    connection: Connection,
    remote: Remote,
    stop: CancellationToken,
) {
    let service = hyper::service::service_fn(move |request| {
        let remote = remote.clone();
        async move { Ok::<_, Infallible>(remote.handle_request(request).await) }
    });
    tokio::select! {
        // Connection errors are ignored: clients may disconnect abruptly.
        ended = builder.serve_connection(TokioIo::new(connection), service) => drop(ended),
        () = stop.cancelled() => {}
    }
}

impl Remote {
    async fn handle_request(&self, request: Request<Incoming>) -> Response<Body> {
        let content_type = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
        if content_type.is_some_and(|content_type| content_type.starts_with(b"application/grpc")) {
            return self.forward(request).await;
        }
        if !HEALTH_PATHS.contains(&request.uri().path()) {
            return crate::etcd::text_response(
                StatusCode::NOT_FOUND,
                "text/plain; charset=utf-8",
                "404 page not found\n".to_owned(),
            );
        }
        let probe = pb::RangeRequest {
            key: "health".into(),
            count_only: true,
            ..pb::RangeRequest::default()
        };
        let (status, health, reason) = match self.range(probe).await {
            Ok(_) => (StatusCode::OK, "true", String::new()),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, "false", error.to_string()),
        };
        let text = serde_json::json!({ "health": health, "reason": reason }).to_string();
        crate::etcd::text_response(status, "application/json", text)
    }

    /// Forwards a call to the active member, and retries on the next one if nothing was sent.
    async fn forward(&self, request: Request<Incoming>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let body_slot = Arc::new(Mutex::new(Some(Body::new(body))));
        let is_watch = parts.uri.path().starts_with("/etcdserverpb.Watch/");
        let mut failures = 0;
        loop {
            let member = self.endpoints.active();
            let Some(body) = body_slot.lock().take() else {
                return Status::unavailable(MEMBER_UNAVAILABLE).into_http();
            };
            let body =
                RetryableBody { body: Some(body), was_polled: false, slot: body_slot.clone() };
            let request = Request::from_parts(parts.clone(), Body::new(body));
            let channel = if is_watch { &member.watches } else { &member.calls };
            let Some(result) =
                self.with_failover_grace(&member, call(channel.clone(), request)).await
            else {
                continue;
            };
            match result {
                Ok(response) => {
                    let failover = Box::pin(self.endpoints.wait_for_failover(&member));
                    return response
                        .map(|body| Body::new(FailoverBody { body, failover, has_ended: false }));
                }
                Err(error) => {
                    self.endpoints.fail_over(&member);
                    failures += 1;
                    if self.endpoints.all_failed(failures) {
                        return Status::unavailable(format!("no member is reachable: {error}"))
                            .into_http();
                    }
                }
            }
        }
    }

    /// Awaits a call. After a failover from the call's member, waits at most `FAILOVER_GRACE`
    /// longer and then returns `None`.
    async fn with_failover_grace<T>(
        &self,
        member: &ActiveMember,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = std::pin::pin!(future);
        tokio::select! {
            biased;
            response = &mut future => return Some(response),
            () = self.endpoints.wait_for_failover(member) => {}
        }
        tokio::time::timeout(FAILOVER_GRACE, future).await.ok()
    }
}

async fn call(
    mut channel: tonic::transport::Channel,
    request: Request<Body>,
) -> Result<Response<Body>, tonic::transport::Error> {
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
    channel.call(request).await
}

/// A request body that is returned to `slot` on drop if it was never polled, so that the call can
/// be retried.
struct RetryableBody {
    body: Option<Body>,
    was_polled: bool,
    slot: Arc<Mutex<Option<Body>>>,
}

impl HttpBody for RetryableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.was_polled = true;
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context))
    }
}

impl Drop for RetryableBody {
    fn drop(&mut self) {
        if !self.was_polled {
            *self.slot.lock() = self.body.take();
        }
    }
}

/// A response body that ends on failover. Otherwise a watch on a member that failed silently would
/// hang forever.
struct FailoverBody {
    body: Body,
    failover: Pin<Box<dyn Future<Output = ()> + Send>>,
    has_ended: bool,
}

impl HttpBody for FailoverBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            return Poll::Ready(frame);
        }
        std::task::ready!(self.failover.as_mut().poll(context));
        self.has_ended = true;
        let unavailable = HeaderValue::from(i32::from(tonic::Code::Unavailable));
        let trailers = [
            ("grpc-status", unavailable),
            ("grpc-message", HeaderValue::from_static(MEMBER_UNAVAILABLE)),
        ];
        let trailers: HeaderMap = trailers
            .into_iter()
            .map(|(name, value)| (header::HeaderName::from_static(name), value))
            .collect();
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.body.is_end_stream()
    }
}

//! Middleware for both ends of a peer connection that counts bytes per remote member.
//!
//! The client sends its member ID and cluster ID in headers, which HTTP/2 compresses to one byte
//! each after the first request.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::{HeaderValue, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::Channel;
use tower::Service;

use super::network::Network;
use crate::metrics::body::CountingBody;
use crate::metrics::peers::PeerCounters;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{CountingChannel as Line, CountingService as Counting};

/// Header with the calling member's ID.
pub(super) const MEMBER: &str = "kontiki-member";
/// Header with the calling member's cluster ID.
const CLUSTER: &str = "kontiki-cluster";

type ResponseFuture<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

/// The client-side middleware.
#[derive(Clone)]
pub struct CountingChannel {
    channel: Channel,
    member: HeaderValue,
    cluster: HeaderValue,
    counters: PeerCounters,
}

impl CountingChannel {
    /// Wraps a channel from this member to a peer.
    #[must_use]
    pub fn new(channel: Channel, network: &Network, counters: PeerCounters) -> Self {
        Self {
            channel,
            member: HeaderValue::from(network.member_id()),
            cluster: HeaderValue::from(network.cluster()),
            counters,
        }
    }
}

impl Service<Request<Body>> for CountingChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = ResponseFuture<Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().insert(MEMBER, self.member.clone());
        request.headers_mut().insert(CLUSTER, self.cluster.clone());
        let response = self.channel.call(count_request_bytes(request, &self.counters.sent));
        let received = self.counters.received.clone();
        Box::pin(async move {
            Ok(response.await?.map(|body| Body::new(CountingBody::new(body, received))))
        })
    }
}

fn count_request_bytes(
    request: Request<Body>,
    bytes: &prometheus_client::metrics::counter::Counter,
) -> Request<Body> {
    request.map(|body| Body::new(CountingBody::new(body, bytes.clone())))
}

/// The server-side middleware, which also rejects requests from other clusters.
#[derive(Clone)]
pub struct CountingService<S> {
    service: S,
    network: Network,
}

impl<S> CountingService<S> {
    /// Wraps a gRPC service.
    #[must_use]
    pub fn new(service: S, network: Network) -> Self {
        Self { service, network }
    }
}

impl<S: NamedService> NamedService for CountingService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for CountingService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let parse_header = |header: &str| {
            request.headers().get(header).and_then(|value| value.to_str().ok()?.parse::<u64>().ok())
        };
        if self.network.is_foreign(parse_header(CLUSTER).unwrap_or_default()) {
            return Box::pin(async {
                Ok(Status::failed_precondition("cluster ID mismatch").into_http())
            });
        }
        let member = parse_header(MEMBER);
        // Unknown callers, such as joining members, are not counted, so that arbitrary IDs cannot
        // exhaust memory.
        let Some(counters) = member.and_then(|member| self.network.counters(member)) else {
            return Box::pin(self.service.call(request));
        };
        let response = self.service.call(count_request_bytes(request, &counters.received));
        Box::pin(async move {
            Ok(response.await?.map(|body| Body::new(CountingBody::new(body, counters.sent))))
        })
    }
}

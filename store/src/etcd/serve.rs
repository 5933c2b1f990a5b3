//! Accepts client connections and routes each request to its gRPC service or HTTP endpoint.

use std::convert::Infallible;
use std::future::Future;
use std::io::Write as _;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use ::http::{Request, Response, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kontiki_proto::FILE_DESCRIPTOR_SET;
use kontiki_proto::etcdserverpb::{self as pb, kv_server::KvServer};
use kontiki_proto::v3electionpb::election_server::ElectionServer;
use kontiki_proto::v3lockpb::lock_server::LockServer;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use super::clients::VersionCounters;
use super::executor::{CallExecutor, ConnectionTask};
use super::grpc_metrics::GrpcMetrics;
use super::http::HttpEndpoints;
use super::kv_fast_path::FastPath;
use super::reply::Reply;
use super::watch::WatchServer;
use super::{CommonName, Services};
use crate::coalescing::CoalescingIo;
use crate::error::Error;
use crate::limits::{CLIENT_HEADERS_TIMEOUT, CLIENT_RESPONSE_BYTES_MAX};
use crate::service::{Handle, Options};
use crate::tls::{self, Connection};

/// The protocols that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocols {
    /// gRPC and HTTP.
    GrpcAndHttp,
    /// gRPC only.
    Grpc,
    /// HTTP only.
    Http,
    /// Metrics and health only.
    Metrics,
}

/// A client-facing socket.
pub(crate) struct Listener {
    pub(crate) socket: crate::socket::Listener,
    pub(crate) tls: bool,
    /// Whether plaintext connections are accepted. If `tls` is also set, the listener accepts both
    /// plaintext and TLS.
    pub(crate) plaintext: bool,
    pub(crate) protocols: Protocols,
}

/// Path prefixes of the RPCs that learners serve.
const LEARNER_PATHS: [&str; 5] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/grpc.health.",
    "/grpc.reflection.",
];
/// Metadata key that makes a call fail fast if there is no leader.
const REQUIRE_LEADER: &str = "hasleader";
/// Prefix of tonic's error message for an oversized message.
const TOO_LARGE: &str = "Error, decoded message length too large";

/// Serves clients until the member stops.
pub(crate) fn serve(handle: &Handle, listeners: Vec<Listener>, config: Option<tls::ServerTls>) {
    let stop = handle.core.stop.clone();
    // As in etcd, the status is `SERVING` with or without a leader. Clients that require a leader
    // set the `hasleader` metadata.
    let (health, health_service) = tonic_health::server::health_reporter();
    let services = Services { handle: handle.clone(), health };
    let kv = kv_server(&services);
    let routes = routes(&services, health_service);
    let request_bytes_max = max_message_bytes(&services);
    let options = &handle.core.options;
    let grpc_metrics = Arc::new(GrpcMetrics::new(options.extensive_metrics, options.slow_request));
    let http_endpoints = Arc::new(HttpEndpoints::new(services, routes.clone(), &grpc_metrics));
    for listener in listeners {
        let config = config.clone().filter(|_| listener.tls);
        let kv = kv.clone();
        let routes = routes.clone();
        let http_endpoints = http_endpoints.clone();
        let grpc_metrics = grpc_metrics.clone();
        let router = Router {
            protocols: listener.protocols,
            kv,
            request_bytes_max,
            routes,
            http_endpoints,
            grpc_metrics,
            client: OnceLock::new(),
            name: None,
        };
        handle.core.listeners.spawn(accept(router, listener, config, stop.clone()));
    }
}

/// The KV service without the router.
type KvService = KvServer<Services>;

fn kv_server(services: &Services) -> KvService {
    KvServer::new(services.clone())
        .max_decoding_message_size(max_message_bytes(services))
        .max_encoding_message_size(CLIENT_RESPONSE_BYTES_MAX)
}

/// Maximum gRPC message size: the request limit plus an allowance for overhead.
fn max_message_bytes(services: &Services) -> usize {
    services.handle.core.options.request_bytes_max + 512 * 1024
}

fn routes<H>(
    services: &Services,
    health: tonic_health::pb::health_server::HealthServer<H>,
) -> Routes
where
    H: tonic_health::pb::health_server::Health,
{
    let max_bytes = max_message_bytes(services);
    let mut routes = Routes::new(kv_server(services));
    let services = || services.clone();
    routes = routes
        .add_service(WatchServer { services: services(), bytes_max: max_bytes })
        .add_service(pb::lease_server::LeaseServer::new(services()))
        .add_service(pb::cluster_server::ClusterServer::new(services()))
        .add_service(pb::maintenance_server::MaintenanceServer::new(services()))
        .add_service(pb::auth_server::AuthServer::new(services()))
        .add_service(LockServer::new(services()))
        .add_service(ElectionServer::new(services()))
        .add_service(health);
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET);
    match reflection.build_v1() {
        Ok(reflection) => routes = routes.add_service(reflection),
        Err(error) => tracing::error!(%error, "cannot set up server reflection"),
    }
    routes.prepare()
}

async fn accept(
    router: Router,
    listener: Listener,
    config: Option<tls::ServerTls>,
    stop: CancellationToken,
) {
    // As in etcd, connections wait in the listen backlog until the member is ready, because earlier
    // responses could be stale.
    if listener.protocols != Protocols::Metrics
        && router.http_endpoints.services().handle.ready().await.is_err()
    {
        return;
    }
    let Ok(address) = listener.socket.address() else { return };
    let traffic = match listener.protocols {
        Protocols::GrpcAndHttp => "grpc+http",
        Protocols::Grpc => "grpc",
        Protocols::Http => "http",
        Protocols::Metrics => "metrics",
    };
    if config.is_some() {
        tracing::info!(traffic, %address, "serving client traffic securely");
    }
    if config.is_none() || listener.plaintext {
        tracing::info!(
            traffic,
            %address,
            "serving client traffic insecurely; this is strongly discouraged!",
        );
    }
    if !address.is_valid_authority() {
        tracing::warn!(
            %address,
            "etcd clients cannot dial this socket name; use letters, digits, dots and at most one \
             colon",
        );
    }
    let policy = tls::AcceptPolicy {
        kind: "client",
        are_members: false,
        from_their_address: false,
        may_be_clear: listener.plaintext,
    };
    let certificates_name_users =
        router.http_endpoints.services().handle.core.options.certificates_name_users;
    let (mut incoming, accept_loop) =
        tls::accept_reloading(policy, listener.socket, config, stop.clone());
    router.http_endpoints.services().handle.core.listeners.spawn(accept_loop);
    // Without explicit cancellation, pending handshakes would delay shutdown.
    while let Some(Some(Ok(connection))) = stop.run_until_cancelled(incoming.recv()).await {
        let mut router = router.clone();
        router.name = connection.common_name().filter(|_| certificates_name_users).map(CommonName);
        tokio::spawn(serve_connection(connection, router, stop.clone()));
    }
}

/// Configures HTTP/1 and HTTP/2 for a connection that spawns its calls on `executor`.
fn builder(options: &Options, executor: &CallExecutor) -> Builder<CallExecutor> {
    let mut builder = Builder::new(executor.clone());
    builder
        .http2()
        .timer(TokioTimer::new())
        // Go gRPC servers send no `Date` header.
        .auto_date_header(false)
        .max_concurrent_streams(options.concurrent_streams_max)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20);
    let (interval, timeout) = options.client_keep_alive;
    if !interval.is_zero() {
        builder.http2().keep_alive_interval(interval).keep_alive_timeout(timeout);
    }
    builder.http1().timer(TokioTimer::new()).header_read_timeout(CLIENT_HEADERS_TIMEOUT);
    builder
}

async fn serve_connection(connection: Connection, router: Router, stop: CancellationToken) {
    let executor = CallExecutor::default();
    let io = CoalescingIo::new(connection);
    let builder = builder(&router.http_endpoints.services().handle.core.options, &executor);
    let serving = builder.serve_connection(TokioIo::new(io.clone()), router);
    tokio::select! {
        biased;
        // Connection errors are ignored: clients may disconnect abruptly.
        () = ConnectionTask::new(serving, io, executor) => {}
        () = stop.cancelled() => {}
    }
}

/// Admits, counts and routes the requests of a connection.
#[derive(Clone)]
struct Router {
    protocols: Protocols,
    /// Fallback for KV requests that the fast path does not handle.
    kv: KvService,
    request_bytes_max: usize,
    routes: Routes,
    http_endpoints: Arc<HttpEndpoints>,
    grpc_metrics: Arc<GrpcMetrics>,
    /// Cached counters for the client's API version, which rarely changes within a connection.
    client: OnceLock<Arc<VersionCounters>>,
    name: Option<CommonName>,
}

impl hyper::service::Service<Request<Incoming>> for Router {
    type Response = Response<Reply>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Reply>, Infallible>> + Send>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        if let Some(name) = &self.name {
            request.extensions_mut().insert(name.clone());
        }
        let content_type =
            request.headers().get(header::CONTENT_TYPE).map(::http::HeaderValue::as_bytes);
        let is_grpc =
            content_type.is_some_and(|content_type| content_type.starts_with(b"application/grpc"));
        if !is_grpc || matches!(self.protocols, Protocols::Http | Protocols::Metrics) {
            let http_endpoints = self.http_endpoints.clone();
            let protocols = self.protocols;
            return Box::pin(async move {
                Ok(http_endpoints.serve(request, protocols).await.map(Reply::Other))
            });
        }
        if self.http_endpoints.services().handle.core.options.tells_authorities {
            log_authority(request.uri());
        }
        let call = self.grpc_metrics.start(request.uri().path());
        self.count(request.headers(), call.is_unary());
        if let Err(error) = admit(&self.http_endpoints.services().handle, &request) {
            call.into_completion().complete(0, Err(error.code()));
            return Box::pin(std::future::ready(Ok(tonic::Status::from(error)
                .into_http()
                .map(Reply::Other))));
        }
        let Some(fast_path) = FastPath::for_request(&request) else {
            let response_future = self.routes.clone().call(request.map(|body| call.request(body)));
            return Box::pin(async move {
                Ok(call.response(map_message_too_large(response_future.await?)).map(Reply::Other))
            });
        };
        let services = self.http_endpoints.services().clone();
        let mut kv = self.kv.clone();
        let bytes_max = self.request_bytes_max;
        Box::pin(async move {
            match fast_path.serve(services, request, bytes_max, call).await {
                Ok(response) => Ok(response),
                Err((request, call)) => {
                    let response = kv.call(request.map(|body| call.request(body))).await?;
                    Ok(call.response(map_message_too_large(response)).map(Reply::Other))
                }
            }
        })
    }
}

/// Logs the `:authority` header in a line that ends like Go's HTTP/2 debug output.
fn log_authority(uri: &::http::Uri) {
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    // Standard error may be closed.
    drop(writeln!(
        std::io::stderr(),
        "http2: decoded hpack field header field \":authority\" = {authority:?}"
    ));
}

/// Rewrites tonic's oversized-message error to the code and text of grpc-go, which clients expect.
fn map_message_too_large(response: Response<Body>) -> Response<Body> {
    let too_large = |status: &tonic::Status| {
        status.code() == Code::OutOfRange && status.message().starts_with(TOO_LARGE)
    };
    let Some(status) = tonic::Status::from_header_map(response.headers()).filter(too_large) else {
        return response;
    };
    let numbers: Vec<&str> = status
        .message()
        .split(|character: char| !character.is_ascii_digit())
        .filter(|part| !part.is_empty())
        .collect();
    let [actual, limit] = numbers[..] else { return response };
    tonic::Status::resource_exhausted(format!(
        "grpc: received message larger than max ({actual} vs. {limit})"
    ))
    .into_http()
}

impl Router {
    /// Counts a request under its client API version.
    fn count(&self, headers: &::http::HeaderMap, is_unary: bool) {
        let client = self.client.get_or_init(|| self.grpc_metrics.clients.for_headers(headers));
        if client.matches(headers) {
            client.count(is_unary);
        } else {
            self.grpc_metrics.clients.for_headers(headers).count(is_unary);
        }
    }
}

/// Rejects RPCs that a learner does not serve, and requests that require a leader while there is
/// none.
pub(super) fn admit<B>(handle: &Handle, request: &Request<B>) -> Result<(), Error> {
    let path = request.uri().path();
    if handle.is_learner() && !LEARNER_PATHS.iter().any(|allowed| path.starts_with(allowed)) {
        return Err(Error::NotSupportedForLearner);
    }
    let wants_leader = request.headers().get(REQUIRE_LEADER).is_some_and(|value| value == "true");
    // Use `leadership`, because Raft keeps reporting a leader from which this member is
    // partitioned.
    if wants_leader && handle.core.leadership.borrow().leader_id.is_none() {
        Err(Error::NoLeader)
    } else {
        Ok(())
    }
}

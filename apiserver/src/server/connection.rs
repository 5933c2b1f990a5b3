//! Serves one connection: TLS, then HTTP/1.1 or HTTP/2, until it is closed, upgraded, or idle for
//! too long.
//!
//! Each request is authenticated here and passed to its handler. Request bodies are left unread for
//! the handler.

use std::{
    convert::Infallible,
    future::poll_fn,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use http::{Method, Request, Response};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use jiff::Timestamp;
use kontiki_api::status::Status;
use kontiki_host::interruptible::Interruptible;
use kontiki_store::coalescing::CoalescingIo;
use rustls_pki_types::UnixTime;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
};
use tokio_util::sync::CancellationToken;

use super::identity::ClientIdentity;
use crate::{
    audit::{self, EarlyAnnotations},
    auth::{
        Authenticated, Credential, Peer, UserInfo,
        certificate::{self, Tls},
        streams::{self, Ending},
    },
    component::Component,
    cors,
    executor::{self, RequestExecutor, TrackedBody},
    grpc::{self, Grpc},
    request::RequestInfo,
    response::{self, Body},
    service::{ApiServer, Call, Handle},
    warnings,
};

/// How long a client may take to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to send a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time after which a connection is shut down gracefully, as in kube-apiserver. Clients
/// normally close idle connections sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum number of HTTP/1.1 headers; space for them is allocated per request. An authenticating
/// proxy sends one header per user group, and a user may belong to about a thousand groups.
const HEADERS_MAX: usize = 2000;
/// Total header size limit of a request, as in kube-apiserver.
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// Maximum concurrent streams per HTTP/2 connection. An agent watches all Secrets and ConfigMaps of
/// its pods over one connection.
const STREAMS_MAX: u32 = 1000;
/// HTTP/2 connection window, as in kube-apiserver. The unread bodies of queued requests must not
/// block executing requests.
const CONNECTION_WINDOW_BYTES: u32 = 25 << 20;
/// How long a connection outlives its client's identity, so that running requests, such as the
/// revocation itself, can finish.
const INVALID_IDENTITY_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Replaces the identity of a client whose certificate expired or was revoked, or whose CA was
/// removed, after the handshake.
static UNTRUSTED: Peer =
    Peer { user: None, is_front_proxy: false, is_untrusted: true, expires_at: None };

/// The handlers that serve a connection.
#[derive(Clone)]
pub(super) struct Server {
    pub handle: Handle,
    pub grpc: Grpc,
    /// The component whose port accepted the connection; `None` for the API port.
    pub component: Option<Component>,
}

/// Performs the TLS handshake on an accepted connection and serves it.
pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: Option<SocketAddr>,
    tls: watch::Receiver<Tls>,
    server: Server,
    shutdown: CancellationToken,
) {
    let config = Arc::clone(&tls.borrow().config);
    let Ok(Ok(stream)) =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, certificate::accept(config, stream)).await
    else {
        return;
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let mut identity = ClientIdentity::new(
        chain,
        UnixTime::now(),
        tls,
        server.handle.server().revocations.subscribe(),
    );
    let client = identity.verify();
    let executor = RequestExecutor::default();
    let graceful_shutdown = shutdown.child_token();
    let session = Session {
        server,
        client,
        address,
        executor,
        graceful_shutdown,
        is_identity_invalid: Arc::default(),
    };
    let client = session.client.clone();
    let graceful_shutdown = session.graceful_shutdown.clone();
    let is_identity_invalid = Arc::clone(&session.is_identity_invalid);
    let stream = Interruptible::new(stream, async move {
        identity.changed(client).await;
        is_identity_invalid.store(true, Ordering::Relaxed);
        graceful_shutdown.cancel();
        tokio::time::sleep(INVALID_IDENTITY_GRACE_PERIOD).await;
    });
    serve_http(stream, session, IDLE_TIMEOUT).await;
}

/// State shared by all requests on a connection.
struct Session {
    server: Server,
    client: Peer,
    /// Set once the certificate does not identify `client` any more.
    is_identity_invalid: Arc<AtomicBool>,
    address: Option<SocketAddr>,
    executor: RequestExecutor,
    /// Triggers graceful shutdown of this connection. A child of the server's shutdown token.
    graceful_shutdown: CancellationToken,
}

/// Serves HTTP until the connection closes, is shut down, or has no request for `idle_timeout`.
async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    session: Session,
    idle_timeout: Duration,
) {
    let session = Arc::new(session);
    let executor = session.executor.clone();
    let graceful_shutdown = session.graceful_shutdown.clone();
    let service = service_fn(move |request| {
        let session = Arc::clone(&session);
        let guard = session.executor.start_request();
        // Boxed because hyper moves the future several times.
        Box::pin(async move {
            Ok::<_, Infallible>(TrackedBody::wrap(guard, session.handle(request).await))
        })
    });
    let mut builder = auto::Builder::new(executor.clone());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(Some(Duration::from_secs(30)));
    let stream = CoalescingIo::new(stream);
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(stream.clone()), service);
    tokio::pin!(serving);
    let mut has_yielded = false;
    let driver = poll_fn(|context| {
        has_yielded = executor.should_yield() && !has_yielded;
        if has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        stream.poll_corked(serving.as_mut(), context)
    });
    tokio::select! {
        _ = driver => return,
        () = graceful_shutdown.cancelled() => {}
        () = executor.wait_until_idle(idle_timeout) => {}
    }
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        _ = poll_fn(|context| stream.poll_corked(serving.as_mut(), context)) => {}
        // Force-close the connection if the client ignores the graceful shutdown.
        () = executor.wait_until_idle(idle_timeout) => {}
    }
}

impl Session {
    async fn handle(&self, mut request: Request<Incoming>) -> Response<Body> {
        let settings = &self.server.handle.server().options.settings;
        let chance = settings.goaway_chance;
        if chance > 0.0 && request.version() == http::Version::HTTP_2 && rand::random_bool(chance) {
            self.graceful_shutdown.cancel();
        }
        let is_head = request.method() == Method::HEAD;
        let id = audit::ensure_audit_id(request.headers_mut());
        let origin = settings.cors_origins.allowed_origin(request.headers());
        // CORS preflight requests carry no credentials.
        let is_preflight = origin.is_some() && request.method() == Method::OPTIONS;
        let mut response = if is_preflight {
            response::no_content()
        } else {
            self.authenticate_and_dispatch(request).await
        };
        if let Some(origin) = origin {
            cors::add_headers(response.headers_mut(), origin);
        }
        audit::set_audit_id(&mut response, id);
        if let Some(value) = &settings.transport_security {
            response
                .headers_mut()
                .entry(http::header::STRICT_TRANSPORT_SECURITY)
                .or_insert_with(|| value.clone());
        }
        if is_head {
            response::strip_body(&mut response);
        }
        response
    }

    async fn authenticate_and_dispatch(&self, mut request: Request<Incoming>) -> Response<Body> {
        let server = self.server.handle.server();
        let now = Timestamp::now();
        let client = if self.is_identity_invalid.load(Ordering::Relaxed) {
            &UNTRUSTED
        } else {
            &self.client
        };
        if self.client.has_expired(now) {
            // Force a reconnect, so that the client can present a renewed certificate.
            self.graceful_shutdown.cancel();
        }
        let authenticated = server
            .authenticator
            .authenticate(client, request.uri().path(), request.headers(), now)
            .await;
        let is_grpc = grpc::is_grpc(&request);
        let reject = |status: &Status| {
            if is_grpc { grpc::error_response(status) } else { response::status(status) }
        };
        let Authenticated { user, warning, audit_annotations: annotations, credential } =
            match authenticated {
                Ok(authenticated) => authenticated,
                Err(status) => {
                    let info = RequestInfo::parse(request.method(), request.uri());
                    server.record_unauthenticated(
                        &info,
                        request.headers(),
                        self.address.map(|address| address.ip()),
                        &status,
                    );
                    return reject(&status);
                }
            };
        grpc::attach_credentials(&mut request, client);
        let info = (!is_grpc || self.server.component.is_some())
            .then(|| RequestInfo::parse(request.method(), request.uri()));
        let ending = match &info {
            _ if credential == Credential::Connection => None,
            Some(info) => stream_ending(server, info),
            None => grpc::stream_ending(request.uri().path()),
        };
        let lifetime =
            ending.and_then(|_| server.stream_lifetime(request.headers(), &user, credential));
        server.authenticator.clear_headers(request.headers_mut());
        let mut response = match lifetime.zip(ending) {
            None => self.dispatch(user, annotations, info, request).await,
            Some((lifetime, ending)) => {
                request.extensions_mut().insert(lifetime.clone());
                match lifetime
                    .clone()
                    .run(Box::pin(self.dispatch(user, annotations, info, request)))
                    .await
                {
                    Some(response) => response.map(|body| lifetime.limit(body, ending)),
                    None => reject(&streams::invalidated()),
                }
            }
        };
        if let Some(warning) = warning {
            warnings::write(response.headers_mut(), &[warning]);
        }
        response
    }

    /// `info` is `None` for a gRPC call.
    async fn dispatch(
        &self,
        user: Arc<UserInfo>,
        annotations: EarlyAnnotations,
        info: Option<RequestInfo>,
        mut request: Request<Incoming>,
    ) -> Response<Body> {
        let Server { handle, grpc, component } = &self.server;
        let Some(info) = info else {
            request.extensions_mut().insert(annotations);
            if let Some(address) = self.address {
                request.extensions_mut().insert(address);
            }
            return grpc.call(user, request).await;
        };
        if let Some(component) = component {
            return Box::pin(component.handle(handle.server(), &user, &info, request.headers()))
                .await;
        }
        let (head, body) = request.into_parts();
        if info.verb == "list" {
            executor::move_to_own_task().await;
        }
        let mut call = Call::new(user, info, head, self.address.map(|address| address.ip()));
        *call.unread_body.get_mut() = Some(body);
        handle.server().handle(call, annotations).await
    }
}

/// How a REST response ends with its token; `None` if the request has a deadline.
fn stream_ending(server: &ApiServer, info: &RequestInfo) -> Option<Ending> {
    if info.is_session() || server.is_proxied(info) {
        Some(Ending::Abort)
    } else {
        (info.verb == "watch").then_some(Ending::Watch)
    }
}

#[cfg(test)]
mod stream_tests;
#[cfg(test)]
mod tests;

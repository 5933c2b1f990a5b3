//! Serves one connection: TLS, then HTTP/1.1 or HTTP/2, until it is closed, upgraded, or idle for too long.
//!
//! In: the client's requests. Out: their authenticated users, and the responses. Request bodies are left unread for the later
//! stage that admits them.

use std::{convert::Infallible, future::poll_fn, net::SocketAddr, sync::Arc, time::Duration};

use http::{Method, Request, Response};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use jiff::Timestamp;
use kontiki_store::coalescing::CoalescingIo;
use rustls_pki_types::UnixTime;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use crate::{
    audit::{self, EarlyAnnotations},
    auth::{
        Authenticated, Peer, UserInfo,
        certificate::{self, Clients},
    },
    component::Component,
    cors,
    executor::{self, RequestExecutor, TrackedBody},
    grpc::{self, Grpc},
    request::RequestInfo,
    response::{self, Body},
    service::{Call, Handle},
    warnings,
};

/// How long a client may take to complete the TLS handshake.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);
/// How long a client may take to send a request's headers.
const HEADER_DEADLINE: Duration = Duration::from_secs(30);
/// A connection without a request for this long is asked to go, as kube-apiserver does it: clients close theirs by then.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Headers of one request over HTTP/1.1, for which room is made each time. A proxy names each group of a user in one; nobody is in
/// more groups than some thousand.
const HEADERS_MAX: usize = 2000;
/// Bytes of the headers of one request: what kube-apiserver takes.
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// Streams that one HTTP/2 connection may have open. An agent watches each Secret and ConfigMap of its pods over the same one.
const STREAMS_MAX: u32 = 1000;
/// Bytes of bodies that wait in one HTTP/2 connection, as kube-apiserver has it: those of requests whose turn has not come may not
/// hold up the ones whose turn it is.
const WAITING_BYTES_MAX: u32 = 25 << 20;

/// Takes connections, and says who is at their other end.
#[derive(Clone)]
pub(super) struct Acceptor {
    pub tls: Arc<rustls::ServerConfig>,
    pub clients: Clients,
}

/// What a connection leads to.
#[derive(Clone)]
pub(super) struct Server {
    pub handle: Handle,
    pub grpc: Grpc,
    /// Whose port it came in by, if not the API's.
    pub component: Option<Component>,
}

/// Serves a connection that was accepted.
pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: Option<SocketAddr>,
    acceptor: Acceptor,
    server: Server,
    shutdown: CancellationToken,
) {
    let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_DEADLINE, certificate::accept(acceptor.tls, stream)).await else {
        return;
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let client = acceptor.clients.peer(chain, UnixTime::now());
    let (calls, leaving) = (RequestExecutor::default(), shutdown.child_token());
    converse(stream, Session { server, client, address, calls, leaving }, IDLE_TIMEOUT).await;
}

/// What all requests of a connection have in common.
struct Session {
    server: Server,
    client: Peer,
    address: Option<SocketAddr>,
    calls: RequestExecutor,
    /// Cancelled for this connection alone, or with the server.
    leaving: CancellationToken,
}

/// Speaks HTTP, with a client that may be without a request for so long.
async fn converse(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, conversation: Session, idle_timeout: Duration) {
    let conversation = Arc::new(conversation);
    let (calls, leaving) = (conversation.calls.clone(), conversation.leaving.clone());
    let service = service_fn(move |request| {
        let (conversation, turn) = (Arc::clone(&conversation), conversation.calls.begin());
        // Boxed, for hyper moves what it gets several times.
        Box::pin(async move { Ok::<_, Infallible>(TrackedBody::wrap(turn, conversation.answer(request).await)) })
    });
    let mut builder = auto::Builder::new(calls.clone());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_DEADLINE)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_connection_window_size(WAITING_BYTES_MAX)
        .keep_alive_interval(Some(Duration::from_secs(30)));
    let stream = CoalescingIo::new(stream);
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(stream.clone()), service);
    tokio::pin!(serving);
    tokio::select! {
        _ = poll_fn(|context| stream.poll_turn(serving.as_mut(), context)) => return,
        () = leaving.cancelled() => {}
        () = calls.idle(idle_timeout) => {}
    }
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        _ = poll_fn(|context| stream.poll_turn(serving.as_mut(), context)) => {}
        // Who does not go is sent away.
        () = calls.idle(idle_timeout) => {}
    }
}

impl Session {
    async fn answer(&self, mut request: Request<Incoming>) -> Response<Body> {
        let settings = &self.server.handle.server().options.settings;
        let chance = settings.goaway_chance;
        if chance > 0.0 && request.version() == http::Version::HTTP_2 && rand::random_bool(chance) {
            self.leaving.cancel();
        }
        let (is_head, id) = (request.method() == Method::HEAD, audit::identify(request.headers_mut()));
        let origin = settings.origins.of(request.headers());
        // A browser asks what it may send without saying who its user is.
        let is_preflight = origin.is_some() && request.method() == Method::OPTIONS;
        let mut answer = if is_preflight { response::nothing() } else { self.authenticated(request).await };
        if let Some(origin) = origin {
            cors::allow(answer.headers_mut(), origin);
        }
        audit::tell(&mut answer, id);
        if let Some(value) = &settings.transport_security {
            answer.headers_mut().entry(http::header::STRICT_TRANSPORT_SECURITY).or_insert_with(|| value.clone());
        }
        if is_head {
            response::leave_out_contents(&mut answer);
        }
        answer
    }

    async fn authenticated(&self, mut request: Request<Incoming>) -> Response<Body> {
        let server = self.server.handle.server();
        let now = Timestamp::now();
        if self.client.has_ended(now) {
            // It may have another certificate by now, which it shows to the next connection.
            self.leaving.cancel();
        }
        let found = server.authenticator.authenticate(&self.client, request.uri().path(), request.headers(), now).await;
        let Authenticated { user, warning, notes } = match found {
            Ok(found) => found,
            Err(status) => {
                let info = RequestInfo::parse(request.method(), request.uri());
                server.record_stranger(&info, request.headers(), self.address.map(|address| address.ip()));
                return if grpc::is_grpc(&request) { grpc::error_response(&status) } else { response::status(&status) };
            }
        };
        grpc::keep_credentials(&mut request, &self.client);
        server.authenticator.clear_headers(request.headers_mut());
        let mut answer = self.answer_user(user, notes, request).await;
        if let Some(warning) = warning {
            warnings::write(answer.headers_mut(), &[warning]);
        }
        answer
    }

    async fn answer_user(&self, user: Arc<UserInfo>, notes: EarlyAnnotations, mut request: Request<Incoming>) -> Response<Body> {
        let Server { handle, grpc, component } = &self.server;
        if let Some(component) = component {
            let info = RequestInfo::parse(request.method(), request.uri());
            return Box::pin(component.answer(handle.server(), &user, &info, request.headers())).await;
        }
        if grpc::is_grpc(&request) {
            request.extensions_mut().insert(notes);
            if let Some(address) = self.address {
                request.extensions_mut().insert(address);
            }
            return grpc.call(user, request).await;
        }
        let (head, body) = request.into_parts();
        let info = RequestInfo::parse(&head.method, &head.uri);
        if info.verb == "list" {
            executor::move_to_own_task().await;
        }
        let mut call = Call::new(user, info, head, self.address.map(|address| address.ip()));
        *call.coming.get_mut() = Some(body);
        handle.server().handle(call, notes).await
    }
}

#[cfg(test)]
mod tests;

//! The kubelet's API on port 10250: logs, exec, port forwarding, stats and health.
//!
//! API servers and other clients authenticate with a client certificate of the cluster or a token,
//! and the API server authorizes them ([`auth`]). The API serves container and node logs, streaming
//! sessions ([`streams`]), and pod and node stats ([`stats`]). Unauthenticated and unauthorized
//! requests are rejected before any lookup.

mod auth;
mod connection;
mod containers;
mod health;
mod local_volumes;
mod log_query;
mod logs;
mod revocations;
mod stats;
mod streams;
mod system_logs;
mod tls;
mod token_streams;

#[doc(hidden)]
pub use self::streams::spdy::fuzz;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use kontiki_api::{
    version::GIT_VERSION,
    zpages::{self, Component},
};
use kontiki_host::{interruptible::Interruptible, reload};
use kontiki_metrics::process;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::streams::spdy;
pub use self::{logs::last_lines, system_logs::folder as log_folder};
use crate::{
    Error, Options,
    pods::{Pods, config, model},
    runtime::{Container, ContainerState, ExecRequest, RuntimeService, SandboxState},
};

/// Limit on concurrent TLS handshakes.
const HANDSHAKES_MAX: usize = 512;
/// Limit on concurrent connections. Clients with an API server or `system:masters` certificate are
/// exempt.
const UNTRUSTED_CONNECTIONS_MAX: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a `/run` command.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// The paths listed by `/statusz`.
const PATHS: [&str; 9] = [
    "/configz",
    "/flagz",
    "/healthz",
    "/logs",
    "/metrics",
    "/pods",
    "/runningpods",
    "/stats",
    "/statusz",
];

type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// The kubelet's HTTPS server, bound to its port.
pub struct Server {
    listener: std::net::TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    runtime: Arc<dyn RuntimeService>,
    pods: Pods,
    options: Options,
    auth: auth::Authorizer,
    trust: tls::Trust,
    /// Enforces `UNTRUSTED_CONNECTIONS_MAX`.
    untrusted_connections: Semaphore,
    /// CPU usage rates for the Summary API.
    rates: Mutex<stats::Rates>,
    /// The registry for `/metrics`.
    counted: Registry,
    /// The registry for `/metrics/probes`.
    probes: Registry,
    /// When the kubelet was started.
    started: jiff::Timestamp,
}

/// Builds a plain text response.
fn text(status: StatusCode, message: impl Into<String>) -> Response<Body> {
    let body =
        Full::new(Bytes::from(message.into())).map_err(|never| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert("content-type", http::HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// The response to an exec or run request for a container that is not running.
fn no_container(name: &str) -> Response<Body> {
    text(StatusCode::INTERNAL_SERVER_ERROR, format!("container not found ({name:?})"))
}

fn json(value: &serde_json::Value) -> Response<Body> {
    let mut response = text(StatusCode::OK, value.to_string());
    response
        .headers_mut()
        .insert("content-type", http::HeaderValue::from_static("application/json"));
    response
}

impl Server {
    /// Binds the listening socket.
    pub fn bind(options: &Options, pods: Pods) -> Result<Self, Error> {
        let unreadable = |source| Error::Revocations { path: options.revocations.clone(), source };
        let revoked = revocations::read(&options.revocations).map_err(unreadable)?;
        let trust =
            tls::Trust::new(options.client_ca.clone(), Arc::clone(&options.certificate), revoked)?;
        let listen = |source| Error::Listen { address: options.listen, source };
        let listener = std::net::TcpListener::bind(options.listen).map_err(listen)?;
        listener.set_nonblocking(true).map_err(listen)?;
        let auth = auth::Authorizer::new(options.client.clone(), &options.node_name);
        let runtime = Arc::clone(&options.runtime);
        let rates = Mutex::default();
        let mut counted = Registry::default();
        process::register(&mut counted);
        crate::metrics::register(&mut counted);
        kontiki_client::metrics::register(&mut counted);
        let mut probes = Registry::default();
        crate::metrics::register_probes(&mut probes);
        let started = jiff::Timestamp::now();
        let options = options.clone();
        let strangers = Semaphore::new(UNTRUSTED_CONNECTIONS_MAX);
        let shared = Arc::new(Shared {
            runtime,
            pods,
            options,
            auth,
            trust,
            untrusted_connections: strangers,
            rates,
            counted,
            probes,
            started,
        });
        Ok(Self { listener, shared })
    }

    /// Serves requests until `cancel` is triggered.
    pub async fn serve(self, cancel: CancellationToken) {
        let listener = match TcpListener::from_std(self.listener) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "cannot serve the kubelet's API"),
        };
        tokio::spawn(
            cancel.clone().run_until_cancelled_owned(follow_trust(Arc::clone(&self.shared))),
        );
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = cancel.cancelled() => return,
            };
            let Ok((stream, peer)) = accepted else {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            };
            let Ok(handshake) = Arc::clone(&handshakes).acquire_owned().await else { return };
            let shared = Arc::clone(&self.shared);
            tokio::spawn(async move {
                if let Err(error) = connect(shared, stream, handshake).await {
                    tracing::debug!(%peer, error, "a connection ended");
                }
            });
        }
    }
}

/// Keeps the client CAs and the revocations up to date. Never returns.
async fn follow_trust(shared: Arc<Shared>) {
    let Shared { options, trust, .. } = &*shared;
    let save_error = &options.health.revocations_error;
    let mut following = Box::pin(revocations::follow(
        &options.client,
        &options.revocations,
        &trust.revocations,
        save_error,
    ));
    while tokio::time::timeout(reload::POLL, &mut following).await.is_err() {
        trust.refresh();
    }
}

async fn connect(
    shared: Arc<Shared>,
    stream: TcpStream,
    handshake: OwnedSemaphorePermit,
) -> Result<(), String> {
    connection::prepare(&stream).map_err(|error| error.to_string())?;
    let current = shared.trust.refresh();
    let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, current.acceptor.accept(stream)).await;
    drop(handshake);
    let stream =
        shaken.map_err(|_| "TLS handshake timed out")?.map_err(|error| error.to_string())?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let (subject, withdrawn) = shared.trust.identify(chain, current);
    let (token_streams, must_close) = token_streams::TokenStreams::new();
    let stream = Interruptible::new(stream, async move {
        tokio::select! {
            () = withdrawn => {}
            () = must_close => {}
        }
    });
    let has_room = subject.as_ref().is_some_and(auth::Subject::is_exempt_from_connection_limit);
    let _room = if has_room {
        None
    } else {
        Some(
            shared
                .untrusted_connections
                .try_acquire()
                .map_err(|_| "too many untrusted connections")?,
        )
    };
    let answer = |request: Request<Incoming>| {
        let shared = Arc::clone(&shared);
        let subject = subject.clone();
        let token_streams = token_streams.clone();
        async move {
            let is_head = request.method() == Method::HEAD;
            let token = auth::token(request.headers()).filter(|_| subject.is_none());
            let mut answer = shared.handle(request, subject.as_ref()).await;
            if let Some(token) = token {
                answer = token_streams
                    .limit(answer, Box::pin(async move { shared.auth.invalidated(token).await }));
            }
            // hyper strips the body of a HEAD response only for HTTP/1.
            if is_head {
                *answer.body_mut() = Empty::new().map_err(|never| match never {}).boxed_unsync();
            }
            answer
        }
    };
    connection::serve(stream, answer).await
}

/// Query parameters. `get` returns the last value of a name, `all` every value.
struct Query(Vec<(String, String)>);

impl Query {
    fn of(request: &Request<Incoming>) -> Self {
        let query = request.uri().query().unwrap_or_default();
        Self(url::form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn is(&self, names: &[&str]) -> bool {
        names.iter().any(|name| matches!(self.get(name), Some("1" | "true")))
    }

    fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(key, _)| key == name).map(|(_, value)| value.clone()).collect()
    }
}

impl Shared {
    async fn handle(
        &self,
        request: Request<Incoming>,
        subject: Option<&auth::Subject>,
    ) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        if let Err(refusal) =
            self.auth.admit(subject, request.method(), &path, request.headers()).await
        {
            return text(refusal.0, refusal.1);
        }
        let query = Query::of(&request);
        let method =
            if request.method() == Method::HEAD { Method::GET } else { request.method().clone() };
        match (&method, parts.as_slice()) {
            (&Method::GET, ["healthz", below @ ..]) => {
                match health::answer(below, query.get("verbose").is_some()) {
                    Some(answer) => text(StatusCode::OK, answer),
                    None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
                }
            }
            (&Method::GET, ["pods"]) => self.list(),
            (&Method::GET, ["containerLogs", namespace, pod, container]) => {
                match self.container(namespace, pod, container, query.is(&["previous"])).await {
                    Ok(found) => logs::answer(&self.runtime, found, &query),
                    Err(refusal) => refusal,
                }
            }
            (&Method::GET | &Method::POST, ["exec", namespace, pod, container]) => {
                match self.running(namespace, pod, container).await {
                    Some(found) => self.exec(found, &query, request),
                    None => no_container(container),
                }
            }
            (&Method::GET | &Method::POST, ["attach", namespace, pod, container]) => {
                match self.running(namespace, pod, container).await {
                    Some(found) => self.attach(found, &query, request),
                    None => {
                        let message =
                            format!("container {container} not found in pod {pod}_{namespace}");
                        text(StatusCode::INTERNAL_SERVER_ERROR, message)
                    }
                }
            }
            (&Method::POST, ["run", namespace, pod, container]) => {
                match self.running(namespace, pod, container).await {
                    Some(found) => self.run(&found, &query).await,
                    None => no_container(container),
                }
            }
            (&Method::GET | &Method::POST, ["portForward", namespace, pod]) => {
                match self.sandbox(namespace, pod).await {
                    Ok(target) => streams::port_forward::answer(target, &query, request),
                    Err(refusal) => refusal,
                }
            }
            (&Method::GET, ["runningpods"]) => self.list(),
            (&Method::GET | &Method::POST | &Method::DELETE, ["localVolumes", name]) => {
                local_volumes::answer(&self.options, request.method(), name).await
            }
            (&Method::GET, ["logs", ..]) => self.system_logs(&path, &query).await,
            (&Method::GET, ["statusz" | "flagz"]) => self.about(&request),
            (&Method::GET, ["configz"]) => json(&stats::configuration(&self.options)),
            (&Method::GET, ["stats", "summary"]) => {
                json(&stats::summary(&self.options, &self.pods, &self.rates).await)
            }
            (&Method::GET, ["metrics", "resource"]) => {
                stats::text(&stats::resource(&self.options, &self.pods).await)
            }
            (&Method::GET, ["metrics", "cadvisor"]) => {
                stats::text(&stats::cadvisor(&self.options, &self.pods).await)
            }
            (&Method::GET, ["metrics", "slis"]) => stats::text(&health::slis()),
            (&Method::GET, ["metrics", "probes"]) => {
                stats::text(&kontiki_metrics::text(&self.probes).unwrap_or_default())
            }
            (&Method::GET, ["metrics"]) => {
                let counted = kontiki_metrics::text(&self.counted).unwrap_or_default();
                stats::text(&(stats::kubelet(&self.options, &self.pods).await + &counted))
            }
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    /// Serves the node's logs, by path or by service name.
    async fn system_logs(&self, path: &str, query: &Query) -> Response<Body> {
        let directory = system_logs::folder(&self.options.logs);
        let configuration = &self.options.configuration;
        if !configuration.system_logs {
            return text(StatusCode::METHOD_NOT_ALLOWED, "logs endpoint is disabled.\n");
        }
        let answer = if configuration.log_query {
            log_query::answer(directory, path, query).await
        } else {
            None
        };
        match answer {
            Some(answer) => answer,
            None => system_logs::answer(directory, path).await,
        }
    }

    /// Serves `/statusz` and `/flagz`.
    fn about(&self, request: &Request<Incoming>) -> Response<Body> {
        let accept = request
            .headers()
            .get(http::header::ACCEPT)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let version = GIT_VERSION.trim_start_matches('v');
        let component = Component { name: "kubelet", started: self.started, version };
        let page = match request.uri().path().trim_matches('/') {
            "statusz" => zpages::statusz(component, &PATHS, jiff::Timestamp::now(), accept),
            _ => zpages::flagz(component, &self.options.flags, accept),
        };
        let page = match page {
            Ok(page) => page,
            Err(status) => return text(StatusCode::NOT_ACCEPTABLE, status.message),
        };
        let mut response = text(StatusCode::OK, page.body);
        response
            .headers_mut()
            .insert("content-type", http::HeaderValue::from_static(page.media_type));
        response
    }

    fn list(&self) -> Response<Body> {
        let items: Vec<_> = self
            .pods
            .list()
            .iter()
            .filter_map(|pod| serde_json::to_value(pod.as_ref()).ok())
            .collect();
        json(&serde_json::json!({
            "kind": "PodList",
            "apiVersion": "v1",
            "metadata": {},
            "items": items,
        }))
    }

    fn exec(
        &self,
        container: Container,
        query: &Query,
        request: Request<Incoming>,
    ) -> Response<Body> {
        let command = query.all("command");
        if command.is_empty() {
            return text(StatusCode::BAD_REQUEST, "you must specify at least 1 of command");
        }
        let wanted = streams::StreamOptions::of(query);
        let runtime = Arc::clone(&self.runtime);
        let sent_request = ExecRequest { command, stdin: wanted.stdin, tty: wanted.tty };
        let begin = async move { runtime.exec(&container.id, sent_request).await };
        streams::answer(wanted, request, Box::new(|| Box::pin(begin)))
    }

    fn attach(
        &self,
        container: Container,
        query: &Query,
        request: Request<Incoming>,
    ) -> Response<Body> {
        let wanted = streams::StreamOptions::of(query);
        let runtime = Arc::clone(&self.runtime);
        let begin = async move { runtime.attach(&container.id, wanted.stdin, wanted.tty).await };
        streams::answer(wanted, request, Box::new(|| Box::pin(begin)))
    }

    /// Runs a command synchronously and returns only its output.
    async fn run(&self, container: &Container, query: &Query) -> Response<Body> {
        let command = query
            .all("cmd")
            .iter()
            .flat_map(|cmd| cmd.split(' ').map(str::to_owned).collect::<Vec<_>>())
            .collect();
        match self.runtime.exec_sync(&container.id, command, RUN_TIMEOUT).await {
            Ok(result) => {
                let output = [result.stdout, result.stderr].concat();
                text(StatusCode::OK, String::from_utf8_lossy(&output).into_owned())
            }
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        }
    }

    /// The pod's ready sandbox, as a port forwarding target.
    async fn sandbox(
        &self,
        namespace: &str,
        pod: &str,
    ) -> Result<streams::port_forward::Target, Response<Body>> {
        let absent = || {
            text(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("pod not found (\"{pod}_{namespace}\")"),
            )
        };
        let known = self.pods.get(namespace, pod).ok_or_else(absent)?;
        let uid = model::uid(&known).to_owned();
        let sandboxes = self.runtime.list_sandboxes().await.unwrap_or_default();
        let ready = sandboxes
            .into_iter()
            .find(|sandbox| sandbox.pod_uid == uid && sandbox.state == SandboxState::Ready);
        let sandbox = ready.ok_or_else(absent)?;
        let runtime = Arc::clone(&self.runtime);
        Ok(streams::port_forward::Target { runtime, sandbox: sandbox.id, pod: pod.to_owned(), uid })
    }

    /// The named container, if it is running.
    async fn running(&self, namespace: &str, pod: &str, name: &str) -> Option<Container> {
        let found = self.pods.get(namespace, pod)?;
        let containers = self.runtime.list_containers().await.unwrap_or_default();
        containers::choose(&found, name, false, containers)
            .filter(|container| container.state == ContainerState::Running)
    }

    /// The newest or previous container with this name. Error messages match Kubernetes.
    async fn container(
        &self,
        namespace: &str,
        pod: &str,
        name: &str,
        previous: bool,
    ) -> Result<Container, Response<Body>> {
        let Some(found) = self.pods.get(namespace, pod) else {
            return Err(text(StatusCode::NOT_FOUND, format!("pods \"{pod}\" not found")));
        };
        if model::container(&found, name).is_none() {
            return Err(text(
                StatusCode::BAD_REQUEST,
                format!("container {name} is not valid for pod {pod}"),
            ));
        }
        let containers = self.runtime.list_containers().await.unwrap_or_default();
        if let Some(container) = containers::choose(&found, name, previous, containers) {
            return Ok(container);
        }
        if let Some(lost) =
            containers::lost(&found, name, previous, &config::log_directory(&self.options, &found))
            && tokio::fs::try_exists(&lost.log_path).await.unwrap_or(false)
        {
            return Ok(lost);
        }
        let words = if previous {
            format!("previous terminated container \"{name}\" in pod \"{pod}\" not found")
        } else {
            containers::absence(&found, name)
        };
        Err(text(StatusCode::BAD_REQUEST, words))
    }
}

#[cfg(test)]
fn query(pairs: &[(&str, &str)]) -> Query {
    Query(pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
}

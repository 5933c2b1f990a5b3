//! The HTTP proxy on the link, through which agents pull images and servers call webhooks and OIDC
//! issuers.
//!
//! It connects from the host's namespace, so `localhost` is the host and the host's own proxy
//! applies ([`environment`]). Only the nodes' own processes may use it ([`client`]).

mod client;
mod dial;
mod environment;
mod forward;

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use http::StatusCode;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
};

pub use self::environment::ProxyEnvironment;
use self::forward::Forwarder;
use super::{
    destination::Networks,
    limits::Limits,
    link_sockets::{LinkSockets, accept, set_stream_options},
};
use crate::{
    paths::Paths,
    provision,
    spec::{ClusterSpec, EGRESS_PORT, LINK_ADDRESS},
};

/// How long a connection may wait for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Header read timeout for an unauthorized client. It is short so that pods cannot exhaust the
/// proxy's connections.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(500);
const FORBIDDEN: &str = "the proxy serves only the nodes' own processes, not pods";

struct Proxy {
    paths: Paths,
    forwarder: Forwarder,
}

/// Starts serving.
pub async fn start(
    services: &mut JoinSet<()>,
    sockets: &LinkSockets,
    paths: &Paths,
    spec: &ClusterSpec,
    environment: ProxyEnvironment,
    limits: Limits,
) -> Result<()> {
    let address = SocketAddr::from((LINK_ADDRESS, EGRESS_PORT));
    let listener = sockets
        .listen(address)
        .await
        .with_context(|| format!("listen on {address} on the link"))?;
    let forwarder = Forwarder { environment, networks: Networks::from_spec(spec)? };
    let proxy = Arc::new(Proxy { paths: paths.clone(), forwarder });
    let permits = Arc::new(Semaphore::new(limits.proxy_connections));
    services.spawn(async move {
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let (stream, peer) = accept(&listener).await;
            let connection = Arc::clone(&proxy).serve(stream, peer, Arc::new(permit));
            tokio::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::debug!(%peer, "egress proxy: {error:#}");
                }
            });
        }
    });
    Ok(())
}

impl Proxy {
    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        permit: Arc<OwnedSemaphorePermit>,
    ) -> Result<()> {
        set_stream_options(&stream)?;
        let proxy = Arc::clone(&self);
        let local = stream.local_addr()?;
        let check = move || {
            client::authenticate(
                &proxy.paths,
                &provision::read_spec(&proxy.paths)?.nodes(),
                peer,
                local,
            )
        };
        let authentication = tokio::task::spawn_blocking(check).await?;
        let mut builder = http1::Builder::new();
        let stream = TokioIo::new(stream);
        builder.timer(TokioTimer::new());
        if let Err(error) = authentication {
            let reject = service_fn(|_| async {
                Ok::<_, Infallible>(forward::error_response(StatusCode::FORBIDDEN, FORBIDDEN))
            });
            builder
                .header_read_timeout(REJECTION_TIMEOUT)
                .keep_alive(false)
                .serve_connection(stream, reject)
                .await?;
            return Err(error);
        }
        let forward = service_fn(move |request| {
            let proxy = Arc::clone(&self);
            let permit = Arc::clone(&permit);
            async move { Ok::<_, Infallible>(proxy.forwarder.respond(request, permit).await) }
        });
        Ok(builder
            .header_read_timeout(IDLE_TIMEOUT)
            .serve_connection(stream, forward)
            .with_upgrades()
            .await?)
    }
}

//! The listener. Each connection gets a task in which [`connection`] terminates TLS, authenticates,
//! and serves REST and gRPC.

mod connection;
mod identity;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use kontiki_store::{
    Address,
    socket::{Accepted, BindError, Bound, Listener, canonical_address, check_fd_limit},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{connection::Server, identity::TlsSource};
use crate::{
    auth::certificate::ReloadingTls,
    component::Component,
    grpc::Grpc,
    handover::PassedConnection,
    lasting_failures,
    service::{DRAIN_TIMEOUT, Handle},
    tcp,
};

/// Timeout for receiving a connection that is handed over through the Unix socket.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A failure to start listening.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The address is in use or not local.
    #[error("cannot listen on {0}")]
    Listen(SocketAddr, #[source] std::io::Error),
    /// The handover socket cannot be bound.
    #[error("cannot listen on Unix socket {0}")]
    Handover(PathBuf, #[source] BindError),
}

/// The addresses to listen on.
#[derive(Clone, Debug)]
pub struct ListenOptions {
    /// TCP address of the API.
    pub address: SocketAddr,
    /// Path of the Unix socket over which already accepted connections are handed over.
    pub handover: Option<PathBuf>,
    /// Other components in this process that have their own health and metrics ports.
    pub components: Vec<Component>,
}

/// Serves clients until `shutdown` is cancelled.
pub fn serve(
    handle: Handle,
    options: ListenOptions,
    tls: Arc<ReloadingTls>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(accept(handle, options, tls, shutdown))
}

async fn accept(
    handle: Handle,
    options: ListenOptions,
    tls: Arc<ReloadingTls>,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    let ListenOptions { address, handover, components } = options;
    let listener = kontiki_store::socket::listen(address)
        .map_err(|error| ServeError::Listen(address, error))?;
    let handover = match handover {
        Some(path) => Some(listen_on_unix_socket(path).await?),
        None => None,
    };
    let connections = TaskTracker::new();
    let tls = TlsSource::new(tls);
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(poll_ca_files(tls.clone())));
    let grpc = Grpc::new(handle.clone());
    for component in components {
        let server =
            Server { handle: handle.clone(), grpc: grpc.clone(), component: Some(component) };
        connections.spawn(accept_for_component(tls.clone(), server, shutdown.clone()));
    }
    let server = Server { handle, grpc, component: None };
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = listener.accept() => accepted.and_then(|(stream, _)| check_fd_limit(stream)).map(Accepted::Port),
            passed = accept_handover(handover.as_ref()) => passed,
        };
        let tls = tls.subscribe();
        let server = server.clone();
        let shutdown = shutdown.clone();
        match accepted {
            Ok(Accepted::Port(stream)) => {
                tcp::set_socket_options(&stream);
                let address = stream.peer_addr().ok().map(canonical_address);
                connections.spawn(connection::serve(stream, address, tls, server, shutdown));
            }
            Ok(Accepted::File(unix_stream)) => {
                connections.spawn(async move {
                    if let Ok(Ok(passed)) = tokio::time::timeout(
                        HANDOVER_TIMEOUT,
                        PassedConnection::receive(unix_stream),
                    )
                    .await
                    {
                        tcp::set_socket_options(passed.client());
                        let address = passed.client().peer_addr().ok().map(canonical_address);
                        connection::serve(passed, address, tls, server, shutdown).await;
                    }
                });
            }
            Err(error) => {
                lasting_failures::CONNECTIONS.fail("", &error);
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    // Refuse new connections immediately, so that clients fail over instead of waiting while this
    // server drains.
    drop(listener);
    connections.close();
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, connections.wait()).await;
    Ok(())
}

/// Serves a component's health and metrics port. If the port is in use, for example by an external
/// scheduler, logs a warning and returns.
async fn accept_for_component(tls: TlsSource, server: Server, shutdown: CancellationToken) {
    let Some(address) = server.component.as_ref().map(|component| component.address) else {
        return;
    };
    let listener = match kontiki_store::socket::listen(address) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::warn!(
                %address,
                %error,
                "cannot listen on a component's health and metrics port",
            );
        }
    };
    let connections = TaskTracker::new();
    while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, address)) => {
                tcp::set_socket_options(&stream);
                let tls = tls.subscribe();
                let server = server.clone();
                let shutdown = shutdown.clone();
                connections.spawn(connection::serve(
                    stream,
                    Some(canonical_address(address)),
                    tls,
                    server,
                    shutdown,
                ));
            }
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// Reloads the CA files between connections, so that removing a CA also disconnects the clients of
/// an idle server.
async fn poll_ca_files(tls: TlsSource) {
    loop {
        tokio::time::sleep(kontiki_host::reload::RELOAD_POLL_INTERVAL).await;
        tls.refresh();
    }
}

async fn listen_on_unix_socket(path: PathBuf) -> Result<Listener, ServeError> {
    let bound = Bound::bind(&Address::File(path.clone())).await;
    let listening = bound.and_then(|bound| bound.listen().map_err(BindError::File));
    listening.map_err(|error| ServeError::Handover(path, error))
}

async fn accept_handover(listener: Option<&Listener>) -> std::io::Result<Accepted> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

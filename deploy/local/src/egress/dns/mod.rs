//! The nodes' nameserver, on the link's address. The cluster DNS forwards to it, and `hostNetwork`
//! pods query it directly.
//!
//! It resolves as the host does: [`local`] names first, then the host's nameservers ([`upstream`]).

mod host_files;
mod local;
mod resolv_conf;
mod upstream;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use hickory_proto::op::{Message, MessageType, ResponseCode};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{Instant, timeout},
};

pub use self::resolv_conf::ResolvConf;
use self::{
    host_files::CachedFile,
    local::Hosts,
    upstream::{Transport, Upstream, read_message, write_message},
};
use super::{
    limits::Limits,
    link_sockets::{LinkSockets, accept, back_off},
};
use crate::spec::LINK_ADDRESS;

const PORT: u16 = 53;
const QUERY_BYTES_MAX: usize = 4096;
/// How long a TCP client may take to send a query or to read a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A TCP connection is closed after this time even if it is active, so that clients waiting for a
/// connection slot are not starved.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

struct Resolver {
    hosts: CachedFile<Hosts>,
    resolv_conf: CachedFile<ResolvConf>,
    upstream: Upstream,
}

/// Starts serving UDP and TCP.
pub async fn start(
    services: &mut JoinSet<()>,
    sockets: &LinkSockets,
    limits: Limits,
) -> Result<()> {
    let address = SocketAddr::from((LINK_ADDRESS, PORT));
    let socket = sockets
        .bind_udp(address)
        .await
        .with_context(|| format!("bind UDP {address} on the link"))?;
    let listener = sockets
        .listen(address)
        .await
        .with_context(|| format!("listen on {address} on the link"))?;
    let resolver = Arc::new(Resolver {
        hosts: CachedFile::new("/etc/hosts", Hosts::parse),
        resolv_conf: CachedFile::new(resolv_conf::PATH, ResolvConf::parse),
        upstream: Upstream::default(),
    });
    services.spawn(Arc::clone(&resolver).serve_udp(Arc::new(socket), limits.dns_queries));
    services.spawn(resolver.serve_tcp(listener, limits.dns_queries));
    Ok(())
}

impl Resolver {
    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>, queries_max: usize) {
        let permits = Arc::new(Semaphore::new(queries_max));
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            let (query, client) = match socket.recv_from(&mut buffer).await {
                Ok((length, client)) => (buffer[..length].to_vec(), client),
                Err(error) => {
                    back_off("receive a DNS query", &error).await;
                    continue;
                }
            };
            let permit = Arc::clone(&permits).try_acquire_owned().ok().map(Arc::new);
            let resolver = Arc::clone(&self);
            let socket = Arc::clone(&socket);
            tokio::spawn(async move {
                if let Some(response) = resolver.resolve(&query, Transport::Udp, permit).await {
                    // Ignore send errors: the client retries.
                    let _ = socket.send_to(&response, client).await;
                }
            });
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener, connections_max: usize) {
        let permits = Arc::new(Semaphore::new(connections_max));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let (stream, _) = accept(&listener).await;
            // An error only ends the connection.
            tokio::spawn(Arc::clone(&self).serve_connection(stream, Arc::new(permit)));
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        permit: Arc<OwnedSemaphorePermit>,
    ) -> io::Result<()> {
        let deadline = Instant::now() + CONNECTION_LIFETIME;
        while Instant::now() < deadline {
            let query = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await??;
            let Some(response) =
                self.resolve(&query, Transport::Tcp, Some(Arc::clone(&permit))).await
            else {
                break;
            };
            timeout(IDLE_TIMEOUT, write_message(&mut stream, &response)).await??;
        }
        Ok(())
    }

    /// Returns `None` for a message that is not a query. Without a permit, only local names are
    /// resolved.
    async fn resolve(
        &self,
        bytes: &[u8],
        transport: Transport,
        permit: Option<Arc<OwnedSemaphorePermit>>,
    ) -> Option<Vec<u8>> {
        let query = Message::from_vec(bytes)
            .ok()
            .filter(|message| message.metadata.message_type == MessageType::Query)?;
        if let Some(response) = self.hosts.current().respond(&query) {
            let encoded = response.to_vec().ok()?;
            let fits =
                transport == Transport::Tcp || encoded.len() <= usize::from(query.max_payload());
            return if fits { Some(encoded) } else { response.truncate().to_vec().ok() };
        }
        if let Some(permit) = permit
            && let Some(response) = self
                .upstream
                .forward(&self.resolv_conf.current().nameservers, bytes, transport, permit)
                .await
        {
            return Some(response);
        }
        local::response(&query, ResponseCode::ServFail).to_vec().ok()
    }
}

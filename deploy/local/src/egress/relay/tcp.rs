//! Relays TCP connections.
//!
//! The client's handshake completes only after the server has accepted the connection, so the
//! client gets a reset from a closed port and a timeout from an unresponsive address. The link's
//! rules drop each outbound SYN, and a packet socket captures it. The relay connects from the host,
//! then resends the SYN through the loopback interface with a mark that makes the rules accept or
//! reset it.

use std::{
    collections::{HashMap, HashSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use nix::libc::{ETH_P_IP, ETH_P_IPV6, IPPROTO_RAW};
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{Semaphore, oneshot},
    task::JoinSet,
    time::timeout,
};

use super::{
    copy,
    rules::{ACCEPT_MARK, RESET_MARK},
    syn::{self, Endpoints, PACKET_BYTES_MAX, Syn},
};
use crate::egress::{
    destination::{Destination, Networks, is_on_link},
    host,
    link_sockets::{LinkSockets, accept, back_off},
};

/// Timeout for connecting to the server. On expiry nothing is sent to the client, and its next SYN
/// retransmission starts a new attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the relay waits for the client to complete its handshake after connecting to the
/// server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Holds a burst of several thousand SYNs.
const CAPTURE_BUFFER_BYTES: usize = 4 << 20;

struct Relay {
    networks: Networks,
    permits: Arc<Semaphore>,
    /// Raw sockets that set [`ACCEPT_MARK`] and [`RESET_MARK`].
    accept_socket: Socket,
    reset_socket: Socket,
    /// Endpoints and initial sequence number of each connection that has a task.
    connections: Mutex<HashSet<(Endpoints, u32)>>,
    /// Tasks that are connected to the server and wait for the client's connection.
    handshakes: Mutex<HashMap<Endpoints, oneshot::Sender<TcpStream>>>,
}

/// Starts the relay for the IP family of `address` and returns the address it listens on.
pub async fn start(
    services: &mut JoinSet<()>,
    sockets: &LinkSockets,
    address: SocketAddr,
    networks: Networks,
    permits: Arc<Semaphore>,
) -> io::Result<SocketAddr> {
    let listener = sockets.listen(address).await?;
    let address = listener.local_addr()?;
    let ethertype = (if address.is_ipv4() { ETH_P_IP } else { ETH_P_IPV6 }) as u16;
    let capture = sockets
        .socket(Domain::PACKET, Type::DGRAM, Some(i32::from(ethertype.to_be()).into()))
        .await?;
    capture.attach_filter(&syn::filter(address.is_ipv4()))?;
    super::set_receive_buffer(&capture, CAPTURE_BUFFER_BYTES)?;
    let raw = || sockets.socket(Domain::for_address(address), Type::RAW, Some(IPPROTO_RAW.into()));
    let accept_socket = raw().await?;
    let reset_socket = raw().await?;
    accept_socket.set_mark(ACCEPT_MARK)?;
    reset_socket.set_mark(RESET_MARK)?;

    let relay = Arc::new(Relay {
        networks,
        permits,
        accept_socket,
        reset_socket,
        connections: Mutex::default(),
        handshakes: Mutex::default(),
    });
    // `UdpSocket::recv` works on any datagram socket.
    services.spawn(Arc::clone(&relay).capture(UdpSocket::from_std(capture.into())?));
    services.spawn(relay.accept(listener));
    Ok(address)
}

impl Relay {
    async fn capture(self: Arc<Self>, socket: UdpSocket) {
        let mut packet = vec![0; PACKET_BYTES_MAX];
        loop {
            match socket.recv(&mut packet).await {
                Ok(length) => {
                    Syn::parse(&packet[..length]).into_iter().for_each(|syn| self.open(syn));
                }
                Err(error) => back_off("capture a SYN", &error).await,
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let (stream, client) = accept(&listener).await;
            let Ok(server) = stream.local_addr() else { continue };
            if let Some(handshake) = self.handshakes.lock().remove(&Endpoints { client, server }) {
                drop(handshake.send(stream));
            }
        }
    }

    fn open(self: &Arc<Self>, syn: Syn) {
        let Endpoints { client, server } = syn.endpoints;
        let Some(destination) =
            self.networks.destination(server.ip()).filter(|_| is_on_link(client.ip()))
        else {
            return;
        };
        let key = (syn.endpoints, syn.sequence);
        if self.connections.lock().contains(&key) {
            if self.handshakes.lock().contains_key(&syn.endpoints) {
                resend(&self.accept_socket, &syn);
            }
            return;
        }
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            tracing::debug!(%client, %server, "egress: too many TCP connections");
            return resend(&self.reset_socket, &syn);
        };
        self.connections.lock().insert(key);
        let relay = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(error) = relay.relay(&syn, destination).await {
                tracing::debug!(%client, %server, "egress: {error}");
            }
            relay.connections.lock().remove(&key);
            drop(permit);
        });
    }

    async fn relay(&self, syn: &Syn, destination: Destination) -> io::Result<()> {
        let connect = async {
            match destination {
                Destination::Host => host::connect(syn.endpoints.server.port()).await,
                Destination::External => TcpStream::connect(syn.endpoints.server).await,
            }
        };
        let server = timeout(CONNECT_TIMEOUT, connect)
            .await?
            .inspect_err(|_| resend(&self.reset_socket, syn))?;
        let (sender, accepted) = oneshot::channel();
        self.handshakes.lock().insert(syn.endpoints, sender);
        resend(&self.accept_socket, syn);
        let Ok(Ok(client)) = timeout(HANDSHAKE_TIMEOUT, accepted).await else {
            // Remove only entries whose receiver is gone: a newer connection between the same ports
            // may have replaced this connection's entry.
            self.handshakes.lock().retain(|_, handshake| !handshake.is_closed());
            return Err(io::Error::other("the client did not complete the handshake"));
        };
        copy::bidirectional(&client, &server).await
    }
}

/// Reinjects a SYN through a marking raw socket. A failure is only logged, because the client
/// retransmits.
fn resend(socket: &Socket, syn: &Syn) {
    if let Err(error) =
        socket.send_to(&syn.packet, &SocketAddr::new(syn.endpoints.server.ip(), 0).into())
    {
        tracing::debug!(server = %syn.endpoints.server, "egress: resend a SYN: {error}");
    }
}

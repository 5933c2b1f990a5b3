//! Relays UDP. Each pair of client and server addresses is a flow with two sockets: a host socket
//! that talks to the server, and a link socket that is bound to the server's address and sends
//! replies to the client.

use std::{
    collections::HashMap,
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsRawFd,
    sync::Arc,
    time::Duration,
};

use nix::{
    libc,
    sys::socket::{
        ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, recvmsg, setsockopt, sockopt,
    },
};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::{io::Interest, net::UdpSocket, task::JoinSet, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::syn::Endpoints;
use crate::egress::{
    destination::{Destination, Networks, is_on_link},
    host,
    link_sockets::{LinkSockets, back_off},
};

/// A flow expires after this time without a datagram in either direction. Matches conntrack's
/// timeout for UDP streams.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Size of the listener's receive buffer, which all flows share.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// Starts the relay for the IP family of `address` and returns the address it listens on.
pub async fn start(
    services: &mut JoinSet<()>,
    sockets: &LinkSockets,
    address: SocketAddr,
    networks: Networks,
    flows_max: usize,
) -> io::Result<SocketAddr> {
    let listener = sockets.bind_udp(address).await?;
    super::set_receive_buffer(&listener, RECEIVE_BUFFER_BYTES)?;
    if address.is_ipv4() {
        setsockopt(&listener, sockopt::Ipv4OrigDstAddr, &true)?;
    } else {
        setsockopt(&listener, sockopt::Ipv6OrigDstAddr, &true)?;
    }
    let address = listener.local_addr()?;
    services.spawn(
        Relay { sockets: sockets.clone(), networks, flows: HashMap::new(), flows_max }
            .serve(listener),
    );
    Ok(address)
}

struct Relay {
    sockets: LinkSockets,
    networks: Networks,
    flows: HashMap<Endpoints, (Arc<Flow>, AbortOnDropHandle<()>)>,
    flows_max: usize,
}

impl Relay {
    async fn serve(mut self, listener: UdpSocket) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        loop {
            tokio::select! {
                _ = expiry.tick() => self.expire(Instant::now()),
                received = listener.async_io(Interest::READABLE, || receive(&listener, &mut buffer)) => match received {
                    Ok((endpoints, length)) => {
                        if let Err(error) = self.send(endpoints, &buffer[..length]).await {
                            tracing::debug!(?endpoints, "egress: relay a datagram: {error}");
                        }
                    }
                    Err(error) => back_off("receive a datagram", &error).await,
                },
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn expire(&mut self, now: Instant) {
        self.flows.retain(|_, (flow, _)| now.duration_since(*flow.last_used.lock()) < IDLE_TIMEOUT);
    }

    async fn send(&mut self, endpoints: Endpoints, datagram: &[u8]) -> io::Result<()> {
        if let Some((flow, _)) = self.flows.get(&endpoints) {
            return flow.send(datagram);
        }
        let target = match self
            .networks
            .destination(endpoints.server.ip())
            .filter(|_| is_on_link(endpoints.client.ip()))
        {
            Some(Destination::Host) => host::udp_target(endpoints.server.port()).await?,
            Some(Destination::External) => endpoints.server,
            None => return Ok(()),
        };
        let flow =
            Flow::open(self.sockets.bind_udp(endpoints.server).await?, endpoints.client, target)
                .await?;
        self.insert(endpoints, flow).send(datagram)
    }

    /// Evicts the least recently used flow if the table is full.
    fn insert(&mut self, endpoints: Endpoints, flow: Flow) -> Arc<Flow> {
        if self.flows.len() >= self.flows_max {
            let oldest = self
                .flows
                .iter()
                .min_by_key(|(_, (flow, _))| *flow.last_used.lock())
                .map(|(endpoints, _)| *endpoints);
            if let Some(oldest) = oldest {
                self.flows.remove(&oldest);
            }
        }
        let flow = Arc::new(flow);
        let replies = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&flow).relay_replies()));
        self.flows.insert(endpoints, (Arc::clone(&flow), replies));
        flow
    }
}

struct Flow {
    /// Used only to send replies, because the link's rules deliver every client datagram to the
    /// listener.
    link_socket: UdpSocket,
    client: SocketAddr,
    host_socket: UdpSocket,
    target: SocketAddr,
    last_used: Mutex<Instant>,
}

impl Flow {
    async fn open(
        link_socket: UdpSocket,
        client: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<Self> {
        let source: IpAddr = match target.ip() {
            host::FALLBACK_ADDRESS => host::FALLBACK_ADDRESS,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let host_socket = UdpSocket::bind((source, 0)).await?;
        Ok(Self { link_socket, client, host_socket, target, last_used: Mutex::new(Instant::now()) })
    }

    /// Drops the datagram if the socket's buffer is full, so that one slow flow does not delay the
    /// others.
    fn send(&self, datagram: &[u8]) -> io::Result<()> {
        *self.last_used.lock() = Instant::now();
        SockRef::from(&self.host_socket).send_to(datagram, &self.target.into()).map(drop)
    }

    fn is_target(&self, source: SocketAddr) -> bool {
        // For a reply sent to any loopback address, the kernel uses 127.0.0.1 as the source
        // address.
        let is_fallback_reply =
            self.target.ip() == host::FALLBACK_ADDRESS && source.ip().is_loopback();
        source.port() == self.target.port()
            && (source.ip() == self.target.ip() || is_fallback_reply)
    }

    async fn relay_replies(self: Arc<Self>) {
        while self.host_socket.readable().await.is_ok() {
            let mut reply = Vec::with_capacity(DATAGRAM_BYTES_MAX);
            if self
                .host_socket
                .try_recv_buf_from(&mut reply)
                .is_ok_and(|(_, source)| self.is_target(source))
            {
                *self.last_used.lock() = Instant::now();
                // Ignore send errors, which are equivalent to packet loss.
                let _ = self.link_socket.send_to(&reply, self.client).await;
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// Receives a datagram with the address it was sent to. The caller must be the socket's only
/// reader.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(Endpoints, usize)> {
    let client = SockRef::from(socket).peek_sender()?.as_socket();
    let mut buffers = [IoSliceMut::new(buffer)];
    let mut control = nix::cmsg_space!(libc::sockaddr_in6);
    let message =
        recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())?;
    let server = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4OrigDstAddr(address) => {
            Some(SocketAddr::from(SockaddrIn::from(address)))
        }
        ControlMessageOwned::Ipv6OrigDstAddr(address) => {
            Some(SocketAddr::from(SockaddrIn6::from(address)))
        }
        _ => None,
    });
    let (client, server) = client
        .zip(server)
        .ok_or_else(|| io::Error::other("the datagram has no original destination"))?;
    Ok((Endpoints { client, server }, message.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ClusterSpec;

    #[tokio::test(start_paused = true)]
    async fn flows_are_bounded_and_expire() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = server.local_addr().unwrap();
        let endpoints =
            |port: u16| Endpoints { client: (Ipv4Addr::LOCALHOST, port).into(), server };
        // The `LinkSockets` thread is unused, because the test creates each flow's sockets itself.
        let sockets = LinkSockets::new("/proc/self/ns/net".as_ref()).unwrap();
        let networks = Networks::from_spec(&ClusterSpec::new("c", 1, 0, 1)).unwrap();
        let mut relay = Relay { sockets, networks, flows: HashMap::new(), flows_max: 2 };
        for port in [1, 2, 3] {
            let flow = Flow::open(
                UdpSocket::bind("127.0.0.1:0").await.unwrap(),
                endpoints(port).client,
                server,
            )
            .await
            .unwrap();
            relay.insert(endpoints(port), flow);
            tokio::time::advance(Duration::from_secs(1)).await;
            relay.send(endpoints(1), b"keeps the first flow in use").await.unwrap();
        }
        let present =
            |relay: &Relay| [1, 2, 3].map(|port| relay.flows.contains_key(&endpoints(port)));
        assert_eq!(present(&relay), [true, false, true]);
        relay.expire(Instant::now() + IDLE_TIMEOUT - Duration::from_secs(1));
        assert_eq!(present(&relay), [true, false, false]);
    }
}
